//! `/keys/{key}`: one key, with its value as the body.

use super::call::Call;
use super::parameters::{
    At, Encoding, IdempotencyKey, IfAbsent, IfMatch, IfMatchAny, IfNoneMatch, Key, MaxAgeMs,
    NewTtl, SeenVersion, Ttl,
};
use super::problem::Problem;
use super::query::Query;
use super::{Rest, answer, body, etag};
use crate::api::validation;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use rangedb_gateway_core::errors::Failure;
use rangedb_json::VersionJson;
use rangedb_proto::error::detail_of;
use rangedb_proto::internal::gateway::key_value_server::KeyValue as _;
use rangedb_proto::v1::consistency::{Level, Stale};
use rangedb_proto::v1::error_detail::Kind;
use rangedb_proto::v1::{Consistency, DeleteRequest, GetRequest, PutRequest, RequestContext};
use rangedb_service::Period;
use rangedb_service::calls::ResponseReservation;
use rangedb_types::limits::{TTL_MS_NEVER, VALUE_BYTES_MAX};
use std::sync::Arc;
use tonic::Status;

/// The time until a key expires, in milliseconds. Missing if it does not.
const EXPIRES_HEADER: &str = "expires-in-ms";

/// Returns the value, or only its headers for HEAD.
#[utoipa::path(get, path = "/keys/{key}",
    params(Key, Encoding, At, MaxAgeMs, IfMatchAny, IfNoneMatch),
    responses(
        (status = 200, description = "The value", content_type = "application/octet-stream", headers(
            ("ETag" = String, description = "The version in quotes"),
            ("Expires-In-Ms" = u64, description = "The time until the key expires; missing if it does not"),
        )),
        (status = 304, description = "The client has this version"),
        (status = 404, description = "The key does not exist"),
        (status = 412, description = "The condition does not hold"),
    ))]
pub async fn get(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, _) = Call::new(request, &["at", "max_age_ms"])?;
    let message = GetRequest { key: call.key()?, context: read_context(&call.query)? };
    let mut response = rest.key_value.get(call.request(message)).await?;
    let reservation = response.extensions_mut().remove::<ResponseReservation>();
    let found = response.into_inner();
    if !found.found {
        return Err(absent().into());
    }
    etag::check_match(&call, found.version)?;
    let mut response = if etag::is_known(&call, found.version)? {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        let mut response = Response::new(Body::from(found.value));
        let content = HeaderValue::from_static("application/octet-stream");
        response.headers_mut().insert(header::CONTENT_TYPE, content);
        if let Some(reservation) = reservation {
            response.extensions_mut().insert(reservation);
        }
        response
    };
    response.headers_mut().insert(header::ETAG, etag::tag(found.version));
    if found.ttl_ms > 0 {
        let name = HeaderName::from_static(EXPIRES_HEADER);
        response.headers_mut().insert(name, found.ttl_ms.into());
    }
    Ok(response)
}

fn absent() -> Failure {
    Failure::NotFound("the key does not exist".to_owned())
}

/// The context of a read: the latest version, an old one, or one that any replica can answer.
pub fn read_context(query: &Query) -> Result<Option<RequestContext>, Failure> {
    Ok(context_at(query.parse_value("at")?, query.parse_value("max_age_ms")?))
}

pub fn context_at(at_version: Option<u64>, max_age_ms: Option<u64>) -> Option<RequestContext> {
    let stale = max_age_ms.map(|max_age_ms| Level::Stale(Stale { max_age_ms }));
    (at_version.is_some() || stale.is_some()).then(|| RequestContext {
        at_version: at_version.unwrap_or_default(),
        consistency: stale.map(|level| Consistency { level: Some(level) }),
        ..RequestContext::default()
    })
}

/// Writes the body as the value.
#[utoipa::path(put, path = "/keys/{key}",
    params(Key, Encoding, Ttl, IfMatch, IfAbsent, IdempotencyKey, SeenVersion),
    request_body(content_type = "application/octet-stream", description = "At most 8 MiB, of any type"),
    responses(
        (status = 200, description = "The version of the write", body = VersionJson,
            headers(("ETag" = String, description = "The version in quotes"))),
        (status = 412, description = "The condition does not hold"),
    ))]
pub async fn put(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, body) = Call::new(request, &["ttl"])?;
    let (key, condition) = (call.key()?, etag::write_condition(&call)?);
    let ttl_ms = ttl_ms(&call.query)?.unwrap_or_default();
    // The service checks the key, too, but only after the upload.
    validation::key("key", &key).inspect_err(|it| call.record_if_reserved("Put", it))?;
    body::check_encoding(&call)?;
    if call.headers.contains_key(header::CONTENT_RANGE) {
        let message = "a value is written as a whole; send it without Content-Range";
        return Err(Failure::invalid("Content-Range", message).into());
    }
    let value = body::receive(body, VALUE_BYTES_MAX).await?;
    let context = rest.write_context(&call).await?;
    let message = PutRequest { key, value, condition, context, ttl_ms, keep_value: false };
    let written = rest.key_value.put(call.request(message)).await?.into_inner();
    Ok(written_response(written.version))
}

/// Changes when the key expires, and keeps its value. The key gets a new version.
#[utoipa::path(patch, path = "/keys/{key}", operation_id = "renew",
    params(Key, Encoding, NewTtl, IfMatch, IdempotencyKey, SeenVersion),
    responses(
        (status = 200, description = "The version of the write", body = VersionJson,
            headers(("ETag" = String, description = "The version in quotes"))),
        (status = 404, description = "The key does not exist"),
        (status = 412, description = "The condition does not hold"),
    ))]
pub async fn patch(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, body) = Call::new(request, &["ttl"])?;
    let (key, condition) = (call.key()?, etag::write_condition(&call)?);
    let ttl_ms = ttl_ms(&call.query)?.ok_or_else(|| {
        Failure::invalid("ttl", "send `ttl`, such as `ttl=30s`: only the time to live is changed")
    })?;
    if !body::is_empty(body).await? {
        let message = "the value is kept: send no body, or write another value with PUT";
        return Err(Failure::invalid("body", message).into());
    }
    let (is_conditional, context) = (condition.is_some(), rest.write_context(&call).await?);
    let message =
        PutRequest { key, condition, context, ttl_ms, keep_value: true, ..PutRequest::default() };
    match rest.key_value.put(call.request(message)).await {
        // The service treats a missing key like a condition that does not hold.
        Err(status) if !is_conditional && is_failed_condition(&status) => Err(absent().into()),
        written => Ok(written_response(written?.into_inner().version)),
    }
}

fn is_failed_condition(status: &Status) -> bool {
    matches!(detail_of(status).and_then(|detail| detail.kind), Some(Kind::ConditionFailed(_)))
}

/// The time to live in the query; 0: none, or the default of the key space.
pub fn ttl_ms(query: &Query) -> Result<Option<u64>, Failure> {
    let Some(text) = query.parse_value::<String>("ttl")? else { return Ok(None) };
    if text == "none" {
        return Ok(Some(0));
    }
    if text == "never" {
        return Ok(Some(TTL_MS_NEVER));
    }
    let ttl_ms = text.parse::<Period>().map_or(0, |ttl| ttl.get().as_millis());
    if ttl_ms == 0 {
        let message = "send a time of at least 1 ms with its unit, such as `30s`, or `none`";
        return Err(Failure::invalid("ttl", message));
    }
    validation::ttl_ms("ttl", u64::try_from(ttl_ms).unwrap_or(u64::MAX)).map(Some)
}

/// Deletes the key. Deleting an absent key succeeds.
#[utoipa::path(delete, path = "/keys/{key}",
    params(Key, Encoding, IfMatch, IfAbsent, IdempotencyKey, SeenVersion),
    responses(
        (status = 200, description = "The version of the deletion", body = VersionJson),
        (status = 412, description = "The condition does not hold"),
    ))]
pub async fn delete(State(rest): State<Arc<Rest>>, call: Call) -> Result<Response, Problem> {
    let (key, condition) = (call.key()?, etag::write_condition(&call)?);
    let context = rest.write_context(&call).await?;
    let message = DeleteRequest { key, condition, context };
    let deleted = rest.key_value.delete(call.request(message)).await?.into_inner();
    Ok(answer::short(&VersionJson::new(deleted.version)))
}

fn written_response(version: u64) -> Response {
    let tag = [(header::ETAG, etag::tag(version))];
    (tag, answer::short(&VersionJson::new(version))).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_to_live_has_a_unit() {
        let parse = |text: &str| ttl_ms(&Query::parse(text, &["ttl"]).unwrap());
        for (text, expected) in [
            ("", None),
            ("ttl=none", Some(0)),
            ("ttl=never", Some(TTL_MS_NEVER)),
            ("ttl=250ms", Some(250)),
            ("ttl=30s", Some(30_000)),
            ("ttl=1h", Some(3_600_000)),
        ] {
            assert_eq!(parse(text).unwrap(), expected, "{text}");
        }
        for refused in ["ttl", "ttl=30", "ttl=0s", "ttl=10us", "ttl=-1s", "ttl=100years"] {
            assert!(parse(refused).is_err(), "{refused}");
        }
    }
}
