//! Writes the changes of a watch as server-sent events (WHATWG HTML, section 9.2).
//!
//! Invariants: an event has an `id` only if it completes a version, so that a client that goes on after the last `id`
//! misses nothing; memory for the text of a response is reserved before it is made.

use super::json::{change_json, change_kind};
use super::problem::{Document, Problem};
use super::{accept, answer};
use crate::api::grpc::CLUSTER_ID_METADATA;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderName, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use rangedb_json::schema::reference;
use rangedb_json::{ChangeJson, VersionJson, string_bytes_max};
use rangedb_proto::v1::{Change, WatchResponse};
use rangedb_service::calls::{CallMemory, ResponseReservation};
use serde::Serialize;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Status};
use utoipa::ToSchema;

const EVENTS_TYPE: &str = "text/event-stream";
/// Some proxies collect a response before they pass it on, unless this header forbids it.
const BUFFERING: &str = "x-accel-buffering";
/// Without events, a comment is sent at this interval: proxies close connections that are silent for longer.
const COMMENT_INTERVAL: Duration = Duration::from_secs(15);
const COMMENT: &[u8] = b":\n\n";
/// Minimum pause of a browser before it connects again. It keeps the last one for all later connections.
const RECONNECT_MS_MIN: u32 = 1000;
/// Maximum length of an event beside its keys and values.
const EVENT_BYTES: usize = 256;

/// The changes that the service returns.
pub struct Changes {
    pub responses: BoxStream<'static, Result<WatchResponse, Status>>,
    /// The memory of the responses that have arrived.
    pub received: ResponseReservation,
    pub memory: CallMemory,
    /// Puts were requested without their values.
    pub keys_only: bool,
}

/// The data of an event: a change, the version of `progress`, or the problem of `error`.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
#[schema(as = EventOrData)]
pub enum EventJson<'a> {
    Change(&'a ChangeJson<'a>),
    Progress(VersionJson),
    Error(&'a Document),
}

/// Adds the events around their data to the derived schemas.
pub fn refine(schemas: &mut Value) {
    schemas["EventData"] = schemas["EventOrData"].take();
    let data = reference("EventData");
    schemas["Event"] = json!({
        "type": "object",
        "required": ["event", "data"],
        "properties": {
            "event": { "enum": ["put", "delete", "expire", "delete_range", "progress", "error"] },
            "id": reference("VersionNumber"),
            "data": { "type": "string", "contentMediaType": "application/json", "contentSchema": data },
        },
    });
    let description = "OpenAPI 3.1 leaves open whether the schema of a stream is that of an event or of its data, and \
                       tools differ.";
    schemas["EventOrData"] =
        json!({ "description": description, "anyOf": [data, reference("Event")] });
}

impl Changes {
    /// The answer with all events. A later error is the last event.
    pub async fn into_events(mut self) -> Result<Response, Problem> {
        let sent = ResponseReservation::of_stream();
        let first = self.next_events(&sent).await?;
        let state = first.is_some().then(|| (self, sent.clone()));
        let later = stream::unfold(state, |state| async move {
            let (mut changes, sent) = state?;
            match changes.next_events(&sent).await {
                Ok(Some(events)) => Some((events, Some((changes, sent)))),
                Ok(None) => None,
                Err(problem) => Some((error_event(Vec::new(), &problem), None)),
            }
        });
        let events = stream::iter(first).chain(later).map(Ok::<Bytes, Infallible>);
        let mut response = stream_response(Body::from_stream(events));
        response.extensions_mut().insert(sent);
        Ok(response)
    }

    /// The next events, or a comment if there are none for some time; `None` after the last one.
    async fn next_events(&mut self, sent: &ResponseReservation) -> Result<Option<Bytes>, Problem> {
        let response = match timeout(COMMENT_INTERVAL, self.responses.next()).await {
            Err(_) => return Ok(Some(Bytes::from_static(COMMENT))),
            // The client has chosen when the watch ends.
            Ok(Some(Err(status))) if status.code() == Code::DeadlineExceeded => return Ok(None),
            Ok(response) => response.transpose()?,
        };
        let Some(response) = response else { return Ok(None) };
        let length = text_bytes_max(&response);
        let reservation = answer::reserve(&self.memory, length).await?;
        let mut text = Vec::with_capacity(length);
        write_events(&mut text, &response, self.keys_only);
        drop((response, self.received.take()));
        sent.add(reservation);
        Ok(Some(text.into()))
    }
}

fn stream_response(events: Body) -> Response {
    let headers = [(header::CONTENT_TYPE, EVENTS_TYPE), (HeaderName::from_static(BUFFERING), "no")];
    (headers, events).into_response()
}

/// Sends a temporary refusal of a watch as a stream with one event, if the client has asked for a stream. An
/// `EventSource` connects again after the end of a stream, but never after another status than 200.
pub async fn keep_reconnecting(request: Request, next: Next) -> Response {
    let wants_events =
        request.uri().path() == "/watch" && accept::weight(request.headers(), EVENTS_TYPE) > 0.0;
    let response = next.run(request).await;
    // No `EventSource` can name a cluster, and a client that has named one needs the header of the refusal.
    let wants_events = wants_events && !response.headers().contains_key(CLUSTER_ID_METADATA);
    let Some(problem) = response.extensions().get::<Problem>().filter(|_| wants_events) else {
        return response;
    };
    let pause_ms = problem.retry_after_ms().max(RECONNECT_MS_MIN);
    stream_response(error_event(format!("retry: {pause_ms}\n").into(), problem).into())
}

/// The last event of a stream, after the fields in `text`.
fn error_event(mut text: Vec<u8>, problem: &Problem) -> Bytes {
    write_event(&mut text, 0, "error", &EventJson::Error(problem.document()));
    text.into()
}

/// Appends the events of a response.
pub fn write_events(text: &mut Vec<u8>, response: &WatchResponse, keys_only: bool) {
    if response.changes.is_empty() {
        let data = EventJson::Progress(VersionJson::new(response.version));
        write_event(text, response.version, "progress", &data);
    }
    for (index, change) in response.changes.iter().enumerate() {
        let id = completed_version(response, index);
        let data = change_json(change, keys_only);
        write_event(text, id, change_kind(change.kind()).name(), &EventJson::Change(&data));
    }
}

/// The version up to which everything is delivered with this change; 0 if others of its transaction follow.
fn completed_version(response: &WatchResponse, index: usize) -> u64 {
    let version = response.changes[index].version;
    match response.changes.get(index + 1) {
        None => response.version,
        // Changes are in the order of versions.
        Some(next) if next.version > version => version,
        Some(_) => 0,
    }
}

/// `id` 0: none.
fn write_event(text: &mut Vec<u8>, id: u64, name: &str, data: &EventJson<'_>) {
    if id > 0 {
        text.extend_from_slice(format!("id: {id}\n").as_bytes());
    }
    text.extend_from_slice(format!("event: {name}\ndata: ").as_bytes());
    // JSON text has no line breaks, which would end the data.
    answer::write(text, data);
    text.extend_from_slice(b"\n\n");
}

fn text_bytes_max(response: &WatchResponse) -> usize {
    let change = |change: &Change| {
        let previous = change.previous.as_ref().map_or(0, |it| string_bytes_max(&it.value));
        let bounds = string_bytes_max(&change.key) + string_bytes_max(&change.end);
        EVENT_BYTES + bounds + string_bytes_max(&change.value) + previous
    };
    // An event of progress has no change.
    EVENT_BYTES + response.changes.iter().map(change).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::to_bytes;
    use futures::Stream;
    use rangedb_gateway_core::errors::Failure;
    use rangedb_proto::v1::{ChangeKind, PreviousValue};
    use rangedb_service::{MemoryLimit, MemoryUsage};
    use tokio::time::Instant;

    fn change(kind: ChangeKind, key: &'static str, version: u64) -> Change {
        Change { kind: kind.into(), key: key.into(), version, ..Change::default() }
    }

    fn text(changes: Vec<Change>, version: u64) -> String {
        let mut text = Vec::new();
        write_events(&mut text, &WatchResponse { changes, version }, false);
        String::from_utf8(text).unwrap()
    }

    /// The id of each event; empty if it has none.
    fn ids(changes: Vec<Change>, version: u64) -> Vec<String> {
        let text = text(changes, version);
        let events = text.split_terminator("\n\n").map(|event| event.lines().next().unwrap());
        events.map(|line| line.strip_prefix("id: ").unwrap_or_default().to_owned()).collect()
    }

    #[test]
    fn only_the_last_change_of_a_version_has_an_id() {
        let put = |version| change(ChangeKind::Put, "k", version);
        assert_eq!(ids(vec![], 9), ["9"]);
        assert_eq!(ids(vec![put(5), put(6), put(6)], 9), ["5", "", "9"]);
        // The next response continues version 6.
        assert_eq!(ids(vec![put(5), put(6), put(6)], 0), ["5", "", ""]);
    }

    #[test]
    fn events_have_one_line_of_data() {
        let put = Change {
            value: "1\r\n2".into(),
            ttl_ms: 30_000,
            previous: Some(PreviousValue { value: vec![0xff].into(), version: 4 }),
            ..change(ChangeKind::Put, "k", 5)
        };
        let members = r#""kind":"put","key":"k","value":"1\r\n2","version":"5","ttl_ms":30000"#;
        let previous = r#""previous":{"value_base64":"/w==","version":"4"}"#;
        let event = format!("id: 7\nevent: put\ndata: {{{members},{previous}}}\n\n");
        assert_eq!(text(vec![put], 7), event);
        let deletion = Change { end: "b".into(), ..change(ChangeKind::DeleteRange, "a", 6) };
        let data = r#"{"kind":"delete_range","key":"a","end":"b","version":"6"}"#;
        assert_eq!(text(vec![deletion], 0), format!("event: delete_range\ndata: {data}\n\n"));
        assert_eq!(text(vec![], 9), "id: 9\nevent: progress\ndata: {\"version\":\"9\"}\n\n");
    }

    #[test]
    fn the_length_of_events_is_not_underestimated() {
        let binary = || Bytes::from_static(b"\xff");
        for kind in [ChangeKind::Put, ChangeKind::Expire, ChangeKind::DeleteRange] {
            let change = Change {
                key: binary(),
                value: binary(),
                end: binary(),
                previous: Some(PreviousValue { value: binary(), version: u64::MAX }),
                ttl_ms: u64::MAX,
                ..change(kind, "", u64::MAX)
            };
            let response = WatchResponse { changes: vec![change], version: u64::MAX };
            let mut text = Vec::new();
            write_events(&mut text, &response, false);
            // The other part of the estimate is for an event of progress.
            assert!(text.len() + EVENT_BYTES <= text_bytes_max(&response), "{}", text.len());
        }
    }

    fn progress() -> Result<WatchResponse, Status> {
        Ok(WatchResponse { changes: Vec::new(), version: 9 })
    }

    fn watch(
        responses: impl Stream<Item = Result<WatchResponse, Status>> + Send + 'static,
    ) -> Changes {
        let limit = MemoryLimit::resolve(Some(rangedb_service::Bytes(1 << 30)), 1).unwrap();
        Changes {
            responses: responses.boxed(),
            received: ResponseReservation::of_stream(),
            memory: CallMemory::new(limit, MemoryUsage::new(limit)),
            keys_only: false,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_watch_sends_comments() {
        let responses = stream::iter([progress()]).chain(stream::pending());
        let response = watch(responses).into_events().await.unwrap();
        let mut parts = response.into_body().into_data_stream();
        assert!(parts.next().await.unwrap().unwrap().starts_with(b"id: 9\n"));
        let began = Instant::now();
        for _ in 0..4 {
            assert_eq!(parts.next().await.unwrap().unwrap(), COMMENT);
        }
        assert!(began.elapsed() <= Duration::from_secs(61), "{:?}", began.elapsed());
    }

    #[tokio::test]
    async fn an_error_is_the_answer_or_the_last_event() {
        let fail = || Err(Status::from(Failure::WatchTooSlow));
        let problem = watch(stream::iter([fail()])).into_events().await.unwrap_err();
        assert_eq!(problem.into_response().status(), 503);

        let sent = async |end| {
            let response = watch(stream::iter([progress(), end])).into_events().await.unwrap();
            let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
            String::from_utf8(body.into()).unwrap()
        };
        let failed = sent(fail()).await;
        let (_, last) = failed.split_once("\n\n").unwrap();
        let data = last.strip_prefix("event: error\ndata: ").unwrap();
        let problem: serde_json::Value = serde_json::from_str(data).unwrap();
        assert_eq!(problem["code"], "watch_too_slow");
        assert_eq!(problem["retry"], "safe");
        // The timeout that the client has chosen is no error.
        let ended = sent(Err(Status::deadline_exceeded("the deadline of the watch"))).await;
        assert_eq!(ended, text(Vec::new(), 9));
    }
}
