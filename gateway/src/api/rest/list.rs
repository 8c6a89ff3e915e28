//! `/keys`: many keys at once.
//!
//! Invariants: a cursor and `after` only narrow the bounds that are sent with them; nothing is deleted without bounds.

use super::call::Call;
use super::entries::{Cursor, LINES_TYPE, LineJson, ListJson, Pages};
use super::parameters::{
    After, At, Count, Delimiter, Encoding, End, IdempotencyKey, KeysOnly, Limit, MaxAgeMs,
    PageCursor, Prefix, Reverse, SeenVersion, Start,
};
use super::problem::Problem;
use super::query::Query;
use super::{Rest, accept, answer};
use crate::api::cursors::Cursors;
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use rangedb_gateway_core::errors::Failure;
use rangedb_json::VersionJson;
use rangedb_proto::internal::gateway::key_value_server::KeyValue as _;
use rangedb_proto::v1::{DeleteRangeRequest, RangeRequest, RangeResponse, RequestContext};
use rangedb_service::calls::ResponseReservation;
use rangedb_types::key::{next_key, prefix_end};
use rangedb_types::{Span, is_before_end};
use std::sync::Arc;

pub const BOUNDS: [&str; 3] = ["prefix", "start", "end"];
pub const LIST: [&str; 12] = [
    "prefix",
    "start",
    "end",
    "after",
    "delimiter",
    "limit",
    "reverse",
    "keys_only",
    "cursor",
    "count",
    "at",
    "max_age_ms",
];
/// The number of entries of a page, and its maximum. A stream has no limit.
const ENTRIES: usize = 1_000;
const ENTRIES_MAX: usize = 10_000;

/// Lists keys, as a page with a cursor or a stream of lines, or only counts them.
#[utoipa::path(get, path = "/keys",
    params(Prefix, Start, End, After, Delimiter, Limit, Reverse, KeysOnly, Count, PageCursor, At, MaxAgeMs, Encoding),
    responses((status = 200, description = "A page or a count; with `Accept: application/x-ndjson` a stream of lines",
        content((ListJson = "application/json"), (LineJson = "application/x-ndjson")))))]
pub async fn list(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, _) = Call::new(request, &LIST)?;
    let limit: Option<usize> = call.query.parse_value("limit")?;
    if limit == Some(0) {
        return Err(Failure::invalid("limit", "the limit must be at least 1").into());
    }
    let is_stream = accepts_lines(&call.headers);
    let entries_max = limit.unwrap_or(ENTRIES).min(ENTRIES_MAX);
    let wanted = if is_stream { limit.unwrap_or(0) } else { entries_max + 1 };
    let mut range = range_request(&call.query)?;
    let cursors = Cursors { scope: cursor_scope(&range), ..rest.key_value.cursors() };
    if let Some(sealed) = call.query.parse_value::<String>("cursor")? {
        continue_at(&mut range, Cursor::decode(&cursors.open(&sealed).await?)?)?;
    }
    let is_count = range.count_only;
    range.limit = if is_count { 0 } else { i64::try_from(wanted).unwrap_or(i64::MAX) };
    let span = Span { start: range.start.to_vec(), end: range.end.to_vec() };
    let left = span.after(&call.query.key("after")?.unwrap_or_default(), range.reverse);
    let is_past_end = left.is_none();
    range = match left {
        Some(Span { start, end }) => RangeRequest { start: start.into(), end: end.into(), ..range },
        // The service refuses empty bounds, but an empty page still needs a permission and a version.
        None => RangeRequest { limit: 1, keys_only: true, count_only: false, ..range },
    };
    let mut response = rest.key_value.range(call.request(range.clone())).await?;
    let received = response.extensions_mut().remove::<ResponseReservation>().unwrap_or_default();
    let (mut pages, memory) = (response.into_inner(), rest.memory.clone());
    if is_past_end {
        pages = pages
            .map_ok(|page| RangeResponse { version: page.version, ..Default::default() })
            .boxed();
    }
    let pages = Pages { range, pages, received, memory };
    match (is_count, is_stream) {
        (true, _) => pages.into_count().await,
        (false, true) => Ok(pages.into_lines()),
        (false, false) => pages.into_page(entries_max, &cursors).await,
    }
}

/// True if the request asks for a stream of lines.
pub fn accepts_lines(headers: &HeaderMap) -> bool {
    let lines = accept::weight(headers, LINES_TYPE);
    lines > 0.0 && lines >= accept::weight(headers, "application/json")
}

/// The read of the first page.
pub fn range_request(query: &Query) -> Result<RangeRequest, Failure> {
    let range = RangeRequest {
        reverse: query.flag("reverse")?,
        keys_only: query.flag("keys_only")?,
        count_only: query.flag("count")?,
        context: super::keys::read_context(query)?,
        ..keys_to_read(query)?
    };
    let cursor: Option<String> = query.parse_value("cursor")?;
    let limit: Option<u64> = query.parse_value("limit")?;
    if range.count_only && (cursor.is_some() || limit.is_some()) {
        let message = "all keys are counted; leave `limit` and `cursor` out";
        return Err(Failure::invalid("count", message));
    }
    Ok(range)
}

/// The bounds and the delimiter. With a delimiter, `prefix` names a directory, and `start` and `end` may narrow it.
fn keys_to_read(query: &Query) -> Result<RangeRequest, Failure> {
    let Some(delimiter) = query.key("delimiter")?.filter(|it| !it.is_empty()) else {
        let (start, end) = bounds(query)?;
        return Ok(RangeRequest { start, end, ..RangeRequest::default() });
    };
    let prefix = query.key("prefix")?.unwrap_or_default();
    let start = query.key("start")?.unwrap_or_else(|| prefix.clone());
    let end = query.key("end")?.unwrap_or_else(|| prefix_end(&prefix).into());
    Ok(RangeRequest { start, end, prefix, delimiter, ..RangeRequest::default() })
}

/// The bounds, the direction and the delimiter. A page without one of them would otherwise continue with other keys.
fn cursor_scope(range: &RangeRequest) -> Vec<u8> {
    let RangeRequest { start, end, reverse, prefix, delimiter, .. } = range;
    let mut scope = vec![u8::from(*reverse)];
    for part in [start, prefix, delimiter] {
        scope.extend((part.len() as u64).to_be_bytes());
        scope.extend_from_slice(part);
    }
    scope.extend_from_slice(end);
    scope
}

/// Narrows a read to what follows the cursor.
pub fn continue_at(range: &mut RangeRequest, cursor: Cursor) -> Result<(), Failure> {
    let Cursor { version, last_key } = cursor;
    let is_inside = last_key >= range.start && is_before_end(&last_key, &range.end);
    let at_version = range.context.as_ref().map_or(0, |context| context.at_version);
    if !is_inside || (at_version != 0 && at_version != version) {
        let message = "the cursor belongs to another list; repeat the parameters of the first page";
        return Err(Failure::invalid("cursor", message));
    }
    if range.reverse {
        range.end = last_key;
    } else {
        range.start = next_key(&last_key).into();
    }
    // The first page may have been a stale read, which chose the version. Any replica has it by now, or the leader.
    range.context = Some(RequestContext { at_version: version, ..RequestContext::default() });
    Ok(())
}

/// The start and the end of the keys, each empty if unbounded.
pub fn bounds(query: &Query) -> Result<(Bytes, Bytes), Failure> {
    let (start, end) = (query.key("start")?, query.key("end")?);
    let Some(prefix) = query.key("prefix")? else {
        return Ok((start.unwrap_or_default(), end.unwrap_or_default()));
    };
    if start.is_some() || end.is_some() {
        return Err(Failure::invalid("prefix", "use either `prefix`, or `start` and `end`"));
    }
    let end = prefix_end(&prefix).into();
    Ok((prefix, end))
}

/// Deletes all keys with a `prefix`, or from `start` to `end`. One of the two is required, and no bound may be empty.
#[utoipa::path(delete, path = "/keys", operation_id = "deleteRange",
    params(Prefix, Start, End, Encoding, IdempotencyKey, SeenVersion),
    responses((status = 200, description = "The version of the deletion", body = VersionJson)))]
pub async fn delete(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, _) = Call::new(request, &BOUNDS)?;
    let (start, end) = bounds(&call.query)?;
    // The keys of a prefix that ends in 0xff may have no upper bound.
    let is_bounded = !start.is_empty() && (!end.is_empty() || call.query.key("prefix")?.is_some());
    if !is_bounded {
        let message = "name what to delete: `prefix`, or `start` and `end`, none of them empty";
        return Err(Failure::invalid("start", message).into());
    }
    let context = rest.write_context(&call).await?;
    let message = DeleteRangeRequest { start, end, context, ..Default::default() };
    let deleted = rest.key_value.delete_range(call.request(message)).await?.into_inner();
    Ok(answer::short(&VersionJson::new(deleted.version)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(text: &str) -> Query {
        Query::parse(text, &LIST).unwrap()
    }

    fn span(text: &str) -> (Vec<u8>, Vec<u8>) {
        let range = range_request(&query(text)).unwrap();
        (range.start.into(), range.end.into())
    }

    /// The query of the page after this key.
    fn after(text: &str, last_key: &'static str) -> Result<RangeRequest, Failure> {
        let mut range = range_request(&query(&format!("{text}&cursor=any")))?;
        continue_at(&mut range, Cursor { version: 7, last_key: last_key.into() }).map(|()| range)
    }

    #[test]
    fn a_prefix_is_a_span() {
        assert_eq!(span(""), (vec![], vec![]));
        assert_eq!(span("prefix=a%2F"), (b"a/".to_vec(), b"a0".to_vec()));
        assert_eq!(span("prefix=%ff"), (b"\xff".to_vec(), vec![]));
        assert_eq!(span("start=a&end=b"), (b"a".to_vec(), b"b".to_vec()));
        assert!(bounds(&query("prefix=a&end=b")).is_err());
    }

    #[test]
    fn bounds_narrow_a_directory_and_its_cursor_fits_no_other_list() {
        assert_eq!(span("prefix=a%2F&delimiter=%2F"), (b"a/".to_vec(), b"a0".to_vec()));
        assert_eq!(span("prefix=a&delimiter=%2F&start=ab"), (b"ab".to_vec(), b"b".to_vec()));
        let scope = |text| cursor_scope(&range_request(&query(text)).unwrap());
        for other in ["prefix=a", "prefix=a&delimiter=-", "start=a&end=b&delimiter=."] {
            assert_ne!(scope("prefix=a&delimiter=."), scope(other));
        }
    }

    #[test]
    fn all_keys_are_counted() {
        assert!(range_request(&query("prefix=a&count")).unwrap().count_only);
        assert!(!range_request(&query("prefix=a&count=false&limit=5")).unwrap().count_only);
        assert!(range_request(&query("prefix=a&count&limit=5")).is_err());
        assert!(after("prefix=a&count", "ab").is_err());
    }

    #[test]
    fn a_cursor_narrows_the_bounds() {
        let next = after("prefix=a", "ab").unwrap();
        assert_eq!((&next.start[..], &next.end[..]), (&b"ab\0"[..], &b"b"[..]));
        assert_eq!(next.context.unwrap().at_version, 7);
        let next = after("prefix=a&reverse", "ab").unwrap();
        assert_eq!((&next.start[..], &next.end[..]), (&b"a"[..], &b"ab"[..]));
        for (text, key) in [("prefix=a", "b"), ("start=b&end=c", "ab"), ("prefix=a&at=8", "ab")] {
            assert!(after(text, key).is_err(), "{text}");
        }
    }
}
