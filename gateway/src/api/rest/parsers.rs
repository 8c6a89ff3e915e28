//! All parsers of the interface behind one function, for fuzzing and property tests.

use super::auth::{CreateApiKeyJson, LoginJson, PutRoleJson, PutUserJson};
use super::batch::batch_call;
use super::body::decode;
use super::call::Call;
use super::entries::Cursor;
use super::problem::Problem;
use super::query::Query;
use super::share::SharedListJson;
use super::transactions::{BeginJson, CommitJson, RollbackJson};
use super::{etag, idempotency, list, watch};
use axum::body::Body;
use axum::http::{HeaderValue, Request};
use rangedb_gateway_core::errors::Failure;
use rangedb_json::QueryJson;

/// Parses the input as the body of each route, as a query, a key in a path, a cursor, and as the value of each header,
/// such as the id of an event. Returns the problem documents of the parsers that refuse it; each has less than 4 KiB.
pub fn parse_rest_input(input: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(input);
    let results = [
        decode(input).and_then(batch_call).map(drop),
        decode(input).and_then(CommitJson::into_request).map(drop),
        decode(input).and_then(RollbackJson::into_request).map(drop),
        decode::<BeginJson>(input).map(drop),
        decode::<SharedListJson>(input).map(drop),
        decode::<QueryJson>(input).map(drop),
        decode::<LoginJson>(input).map(drop),
        decode::<PutUserJson>(input).map(drop),
        decode::<PutRoleJson>(input).map(drop),
        decode::<CreateApiKeyJson>(input).map(drop),
        Cursor::decode(&text).map(drop),
        Query::default().path_key(&text).map(drop),
        Query::parse(&text, &list::LIST).and_then(|query| list::range_request(&query)).map(drop),
    ];
    let failures = results.into_iter().chain(parse_head(input, &text)).filter_map(Result::err);
    failures
        .map(|failure| serde_json::json!(Problem::from(failure).document()).to_string())
        .collect()
}

/// The parsers that need a request. The HTTP server refuses what no header can contain.
fn parse_head(input: &[u8], text: &str) -> Vec<Result<(), Failure>> {
    let call_with = |name: &'static str| {
        let value = HeaderValue::from_bytes(input).ok()?;
        let request = Request::get("/keys/a").header(name, value).body(Body::empty()).ok()?;
        Call::new(request, &[]).ok().map(|(call, _)| call)
    };
    let watch = call_with("accept").map(|mut call| {
        call.query = Query::parse(text, &watch::PARAMETERS)?;
        watch::watch_request(&call).map(drop)
    });
    let results = [
        watch,
        call_with("last-event-id").map(|call| watch::watch_request(&call).map(drop)),
        call_with("if-match").map(|call| etag::write_condition(&call).map(drop)),
        call_with("if-match").map(|call| etag::check_match(&call, 1)),
        call_with("if-none-match").map(|call| etag::is_known(&call, 1).map(drop)),
        call_with("idempotency-key").map(|call| idempotency::request_id(&call).map(drop)),
    ];
    results.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests;
