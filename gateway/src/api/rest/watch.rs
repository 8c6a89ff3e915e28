//! `GET /watch`: the changes of keys, as they are committed.

use super::Rest;
use super::call::Call;
use super::events::{Changes, EventJson};
use super::json::change_kind;
use super::list::{BOUNDS, bounds};
use super::parameters::{
    ClusterId, Encoding, End, FromVersion, KeysOnly, Kinds, LastEventId, Prefix, Previous,
    RequirePlacement, Start, WatchedKey,
};
use super::problem::Problem;
use super::query::Query;
use crate::api::grpc::{CLUSTER_ID_METADATA, REQUIRE_PLACEMENT_METADATA, flag_of};
use crate::api::validation;
use axum::extract::{Request, State};
use axum::http::{HeaderName, HeaderValue};
use axum::response::Response;
use bytes::Bytes;
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::internal::gateway::key_value_server::KeyValue as _;
use rangedb_proto::v1::{ChangeKind, WatchRequest};
use rangedb_service::calls::ResponseReservation;
use rangedb_types::key::next_key;
use rangedb_types::text::excerpt;
use std::sync::Arc;
use tonic::metadata::MetadataValue;

pub const PARAMETERS: [&str; 8] =
    ["key", "prefix", "start", "end", "from", "previous", "keys_only", "kinds"];
/// The `id` of the last event that a client has received. Browsers send it when they connect again.
const LAST_ID_HEADER: &str = "last-event-id";
/// Names the cluster of a watch in its answer, and in the requests that continue it.
const CLUSTER_HEADER: &str = "cluster-id";
const KINDS: [ChangeKind; 4] =
    [ChangeKind::Put, ChangeKind::Delete, ChangeKind::Expire, ChangeKind::DeleteRange];

/// Sends changes until the client leaves, its timeout is over, or the gateway stops.
///
/// Each change once, in the order of versions. `event` is its kind. The changes of a transaction follow each other, and
/// only the last of them has an `id`, after which the client goes on. An event `progress` only moves the `id` on. After
/// an error, the last event is `error`. With `timeout_ms` the stream lasts at most an hour; without, it has no end.
#[utoipa::path(get, path = "/watch",
    params(WatchedKey, Prefix, Start, End, FromVersion, LastEventId, ClusterId, Previous, KeysOnly, Kinds, Encoding,
        RequirePlacement),
    responses(
        (status = 200, description = "Server-sent events", body = EventJson, content_type = "text/event-stream",
            headers(("Cluster-Id" = String, description = "For the requests that continue this watch"))),
        (status = 410, description = "The changes after this version are no longer kept"),
    ))]
pub async fn watch(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, _) = Call::new(request, &PARAMETERS)?;
    let message = watch_request(&call)?;
    let keys_only = message.keys_only;
    let mut request = call.request(message);
    let named = call.header(HeaderName::from_static(CLUSTER_HEADER), "Cluster-Id")?;
    if let Some(id) = named.and_then(|id| id.parse().ok()) {
        request.metadata_mut().insert(CLUSTER_ID_METADATA, id);
    }
    let required =
        call.header(HeaderName::from_static("require-placement"), "Require-Placement")?;
    if flag_of(required, "Require-Placement")? {
        request
            .metadata_mut()
            .insert(REQUIRE_PLACEMENT_METADATA, MetadataValue::from_static("true"));
    }
    let mut response = rest.key_value.watch(request).await?;
    let cluster_id = response.metadata().get(CLUSTER_ID_METADATA);
    let cluster_id = cluster_id.and_then(|id| HeaderValue::from_bytes(id.as_bytes()).ok());
    let received = response.extensions_mut().remove::<ResponseReservation>().unwrap_or_default();
    let (responses, memory) = (response.into_inner(), rest.memory.clone());
    let mut events = Changes { responses, received, memory, keys_only }.into_events().await?;
    if let Some(id) = cluster_id {
        events.headers_mut().insert(HeaderName::from_static(CLUSTER_HEADER), id);
    }
    Ok(events)
}

pub fn watch_request(call: &Call) -> Result<WatchRequest, Failure> {
    let (start, end) = span(&call.query).inspect_err(|it| call.record_if_reserved("Watch", it))?;
    Ok(WatchRequest {
        start,
        end,
        after_version: after_version(call)?,
        previous_values: call.query.flag("previous")?,
        kinds: kinds(&call.query)?,
        keys_only: call.query.flag("keys_only")?,
    })
}

/// The start and the end of the keys, each empty if unbounded.
fn span(query: &Query) -> Result<(Bytes, Bytes), Failure> {
    let Some(key) = query.key("key")? else { return bounds(query) };
    for name in BOUNDS {
        if query.key(name)?.is_some() {
            return Err(Failure::invalid("key", "use either `key`, or bounds"));
        }
    }
    validation::key("key", &key)?;
    let end = next_key(&key).into();
    Ok((key, end))
}

/// The version after which the watch begins; 0: now. A browser that connects again repeats its first URL, so the header
/// replaces the parameter.
fn after_version(call: &Call) -> Result<u64, Failure> {
    const FIELD: &str = "Last-Event-ID";
    let from: Option<u64> = call.query.parse_value("from")?;
    let last_id = call.header(HeaderName::from_static(LAST_ID_HEADER), FIELD)?;
    let Some(last_id) = last_id.filter(|id| !id.is_empty()) else {
        return Ok(from.unwrap_or_default());
    };
    last_id.parse().map_err(|_| Failure::invalid(FIELD, "send the `id` of the last event"))
}

/// The kinds in a list with commas; none: all.
fn kinds(query: &Query) -> Result<Vec<i32>, Failure> {
    let Some(names) = query.parse_value::<String>("kinds")? else { return Ok(Vec::new()) };
    let kind_name = |kind| change_kind(kind).name();
    let kind = |name: &str| {
        let kind = KINDS.into_iter().find(|kind| kind_name(*kind) == name);
        kind.map(i32::from).ok_or_else(|| {
            let message = format!(
                "`{}` is no kind of change; there are `{}`",
                excerpt(name.as_bytes()),
                KINDS.map(kind_name).join("`, `")
            );
            Failure::invalid("kinds", message)
        })
    };
    names.split(',').map(kind).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;

    fn parse(query: &str, last_id: Option<&str>) -> Result<WatchRequest, Failure> {
        let mut request = axum::http::Request::get(format!("/watch?{query}"));
        if let Some(id) = last_id {
            request = request.header(LAST_ID_HEADER, id);
        }
        let (call, _) = Call::new(request.body(Body::empty()).unwrap(), &PARAMETERS).unwrap();
        watch_request(&call)
    }

    #[test]
    fn a_request_names_keys_and_kinds() {
        let all = parse("", None).unwrap();
        assert_eq!(all, WatchRequest::default());
        let some = parse("prefix=a/&kinds=put,delete_range&previous&keys_only", None).unwrap();
        assert_eq!((&some.start[..], &some.end[..]), (&b"a/"[..], &b"a0"[..]));
        let kinds: Vec<_> = some.kinds().collect();
        assert_eq!(kinds, [ChangeKind::Put, ChangeKind::DeleteRange]);
        assert!(some.previous_values && some.keys_only);
        let one = parse("key=a", None).unwrap();
        assert_eq!((&one.start[..], &one.end[..]), (&b"a"[..], &b"a\0"[..]));
        for refused in ["key=a&prefix=a", "key=a&end=b", "key=", "kinds=puts", "kinds=", "from=x"] {
            assert!(parse(refused, None).is_err(), "{refused}");
        }
    }

    #[test]
    fn a_browser_goes_on_after_its_last_event() {
        for (query, last_id, after) in [
            ("from=5", None, 5),
            ("from=5", Some("9"), 9),
            ("", Some("9"), 9),
            ("from=5", Some(""), 5),
        ] {
            let request = parse(query, last_id).unwrap();
            assert_eq!(request.after_version, after, "{query} {last_id:?}");
        }
        assert!(parse("", Some("x")).is_err());
    }
}
