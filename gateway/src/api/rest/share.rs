//! `/share`: several calls in one request, whose results are lines of JSON.
//!
//! Invariants: the request as a whole is refused only before any operation is executed; memory for the text of a line
//! is reserved before it is made; a write that was applied is never reported as refused.

mod list;

pub use list::{SharedListJson, refine};

use super::call::Call;
use super::entries::{LINES_TYPE, text_bytes_max};
use super::json::{entry_json, found_json};
use super::problem::{Document, Problem};
use super::transactions::BegunJson;
use super::{Rest, answer, batch, body, idempotency};
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use futures::stream::{self, BoxStream, StreamExt as _};
use rangedb_json::{ConditionalJson, ENTRY_BYTES, EntryJson, VersionNumber};
use rangedb_proto::error::{QUEUED_METADATA, status_with_detail};
use rangedb_proto::internal::gateway::key_value_server::KeyValue as _;
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_proto::v1::pipeline_result::{Alone, Result as Outcome};
use rangedb_proto::v1::{
    PipelineError, PipelineOperation, PipelineRequest, PipelineResponse, PipelineResult,
};
use rangedb_service::calls::{CallMemory, ResponseReservation};
use serde::Serialize;
use std::iter::once;
use std::sync::Arc;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use utoipa::ToSchema;

const BODY_BYTES_MAX: usize = 1 << 20;
/// The operations continue the trace of their request.
const TRACE_HEADER: &str = "traceparent";
/// Length of a problem document beside its message and its retry token.
const PROBLEM_BYTES: usize = 512;
/// A get of a longer value is sent back. Its own route returns the plain bytes, which take up to six times as much in JSON.
const VALUE_BYTES_MAX: usize = 256 << 10;

/// Some results. A line with `error` is the last one: writes without a result may have been applied.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
#[schema(as = SharedLine)]
enum LineJson<'a> {
    Results { results: Vec<ResultJson<'a>> },
    Error { error: &'a Document },
}

/// The result of one operation.
#[derive(Default, Serialize, ToSchema)]
#[schema(as = SharedResult)]
struct ResultJson<'a> {
    /// The position of the operation in the list, from 0.
    index: u64,
    /// The transaction of `begin`, also if its first read has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    begun: Option<BegunJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<Box<Document>>,
    /// The operation was not executed. Send it by its own route.
    #[serde(skip_serializing_if = "Option::is_none")]
    alone: Option<bool>,
    /// Of `get` and `get_many`: an entry for each key, or null.
    #[serde(skip_serializing_if = "Option::is_none")]
    values: Option<Vec<Option<EntryJson<'a>>>>,
    /// Of `range`.
    #[serde(skip_serializing_if = "Option::is_none")]
    entries: Option<Vec<EntryJson<'a>>>,
    /// The range may have further entries. Read on after the last key, at `version`.
    #[serde(skip_serializing_if = "Option::is_none")]
    more: Option<bool>,
    /// Of `increment`: the sum.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    /// Of a write or a range.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<VersionNumber>,
    /// Of a batch with conditions.
    #[serde(skip_serializing_if = "Option::is_none")]
    conditional: Option<ConditionalJson<'a>>,
}

/// Executes each operation as a call of its own, and returns the results in the order in which they finish.
#[utoipa::path(post, path = "/share", request_body = SharedListJson,
    responses((status = 200, description = "Lines with one result for each operation",
        content((LineJson = "application/x-ndjson")))))]
pub async fn share(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, body) = Call::new(request, &[])?;
    idempotency::refuse(&call, "each write of a list has its own key, in its member `id`")?;
    let SharedListJson { operations } =
        body::receive_json_within(&call, body, BODY_BYTES_MAX, &rest.memory).await?;
    let (open, keys_only) = (operations.len(), operations.iter().map(is_keys_only).collect());
    let mut request = call.request(PipelineRequest { operations });
    if let Some(trace) = call.headers.get(TRACE_HEADER) {
        request.metadata_mut().as_mut().insert(TRACE_HEADER, trace.clone());
    }
    let mut response = rest.key_value.share(request).await?;
    let received = response.extensions_mut().remove::<ResponseReservation>().unwrap_or_default();
    let (sent, memory) = (ResponseReservation::of_stream(), rest.memory.clone());
    let mut lines =
        Lines { messages: response.into_inner(), open, keys_only, received, sent, memory };

    // The head waits for the first line, and an answer that is complete with it has a length: both save a write.
    let first = lines.next().await.unwrap_or(Text::Whole(Vec::new()));
    let sent = lines.sent.clone();
    match first {
        Text::Whole(text) if lines.open == 0 => {
            let mut response = ([(header::CONTENT_TYPE, LINES_TYPE)], text).into_response();
            response.extensions_mut().insert(ResponseReservation::new(sent.take()));
            Ok(response)
        }
        first => {
            let later = stream::unfold(lines, async |mut it| Some((it.next().await?, it)));
            let texts = stream::iter([first]).chain(later);
            Ok(answer::stream(LINES_TYPE, texts.flat_map(|text| stream::iter(text.parts())), sent))
        }
    }
}

fn is_keys_only(operation: &PipelineOperation) -> bool {
    matches!(&operation.operation, Some(Operation::Range(range)) if range.keys_only)
}

type Parts = Box<dyn Iterator<Item = Vec<u8>> + Send>;

/// The text of one message.
enum Text {
    Whole(Vec<u8>),
    /// Each part is made when the one before is sent.
    InParts(Parts),
}

impl Text {
    fn parts(self) -> Parts {
        match self {
            Self::Whole(text) => Box::new(once(text)),
            Self::InParts(parts) => parts,
        }
    }
}

/// The messages that the service returns.
struct Lines {
    messages: BoxStream<'static, Result<PipelineResponse, Status>>,
    /// The number of results that are still to come.
    open: usize,
    /// For each operation.
    keys_only: Vec<bool>,
    /// The memory of the message that has arrived.
    received: ResponseReservation,
    /// The memory of its text.
    sent: ResponseReservation,
    memory: CallMemory,
}

impl Lines {
    /// `None` after the last result.
    async fn next(&mut self) -> Option<Text> {
        if self.open == 0 {
            return None;
        }
        let results: Vec<_> = match self.messages.next().await? {
            Ok(message) => message.results.into_iter().map(without_long_value).collect(),
            Err(status) => {
                self.open = 0;
                let (problem, mut text) = (Problem::from(status), Vec::new());
                answer::write_line(&mut text, &LineJson::Error { error: problem.document() });
                return Some(Text::Whole(text));
            }
        };
        let held = self.received.take();
        self.open = self.open.saturating_sub(results.len());
        if self.open == 0 {
            // A call whose end is not read counts as cancelled.
            self.messages.next().await;
        }
        let length = results.iter().map(bytes_max).sum();
        match answer::reserve(&self.memory, length).await {
            Ok(reservation) => {
                let results = results.iter().map(|it| result_json(it, &self.keys_only)).collect();
                let text = line(results, length);
                self.sent.add(reservation);
                Some(Text::Whole(text))
            }
            Err(refusal) => {
                let parts = results.into_iter().flat_map(move |result| {
                    let _until_sent = &held;
                    without_memory(result, &refusal)
                });
                Some(Text::InParts(Box::new(parts)))
            }
        }
    }
}

/// The first read of a transaction stays, because its client would have to begin again.
fn without_long_value(result: PipelineResult) -> PipelineResult {
    match &result.result {
        Some(Outcome::Get(read))
            if read.value.len() > VALUE_BYTES_MAX && result.begun.is_none() =>
        {
            PipelineResult { result: Some(Outcome::Alone(Alone {})), ..result }
        }
        _ => result,
    }
}

fn line(results: Vec<ResultJson<'_>>, length: usize) -> Vec<u8> {
    let mut text = Vec::with_capacity(length);
    answer::write_line(&mut text, &LineJson::Results { results });
    text
}

/// A line for one result of a message whose text does not fit into memory. A read is refused. A batch with conditions may
/// have written, so its values are sent one by one.
fn without_memory(result: PipelineResult, refusal: &Problem) -> Parts {
    let index = result.tag;
    let json = match result.result {
        Some(Outcome::Conditional(done)) => {
            let head = format!(r#"{{"results":[{{"index":{index},"conditional":"#).into_bytes();
            return Box::new(once(head).chain(batch::parts(done)).chain([b"}]}\n".to_vec()]));
        }
        Some(Outcome::Get(_) | Outcome::BatchGet(_) | Outcome::Range(_)) => ResultJson {
            index,
            begun: result.begun.as_ref().map(BegunJson::from),
            error: Some(refusal.clone().into_document()),
            ..ResultJson::default()
        },
        _ => result_json(&result, &[]),
    };
    Box::new(once(line(vec![json], 0)))
}

fn result_json<'a>(result: &'a PipelineResult, keys_only: &[bool]) -> ResultJson<'a> {
    let begun = result.begun.as_ref().map(BegunJson::from);
    let mut json = ResultJson { index: result.tag, begun, ..ResultJson::default() };
    match &result.result {
        None => {}
        Some(Outcome::Error(error)) => json.error = Some(problem_of(error).into_document()),
        Some(Outcome::Alone(_)) => json.alone = Some(true),
        Some(Outcome::Get(read)) => json.values = Some(vec![found_json(read)]),
        Some(Outcome::BatchGet(read)) => {
            json.values = Some(read.values.iter().map(found_json).collect());
        }
        Some(Outcome::Range(page)) => {
            let keys_only = keys_only.get(result.tag as usize).is_some_and(|it| *it);
            json.entries = Some(page.entries.iter().map(|it| entry_json(it, keys_only)).collect());
            json.version = Some(VersionNumber(page.version));
            json.more = result.more.then_some(true);
        }
        Some(Outcome::Put(done)) => json.version = Some(VersionNumber(done.version)),
        Some(Outcome::Delete(done)) => json.version = Some(VersionNumber(done.version)),
        Some(Outcome::Batch(done)) => json.version = Some(VersionNumber(done.version)),
        Some(Outcome::Commit(done)) => json.version = Some(VersionNumber(done.version)),
        Some(Outcome::Increment(sum)) => {
            json.value = Some(sum.value.to_string());
            json.version = Some(VersionNumber(sum.version));
        }
        Some(Outcome::Conditional(done)) => json.conditional = Some(batch::conditional_json(done)),
    }
    json
}

fn bytes_max(result: &PipelineResult) -> usize {
    let content = match &result.result {
        Some(Outcome::Get(read)) => batch::values_bytes_max([read]),
        Some(Outcome::BatchGet(read)) => batch::values_bytes_max(&read.values),
        Some(Outcome::Range(page)) => text_bytes_max(&page.entries),
        Some(Outcome::Conditional(done)) => {
            batch::values_bytes_max(done.current.iter().chain(&done.values))
        }
        Some(Outcome::Error(error)) => {
            let token = error.detail.as_ref().map_or(0, |it| it.retry_token.len());
            PROBLEM_BYTES + rangedb_json::string_bytes_max(error.message.as_bytes()) + 2 * token
        }
        _ => 0,
    };
    let begun = result.begun.as_ref().map_or(0, |it| ENTRY_BYTES + 2 * it.token.len());
    ENTRY_BYTES + begun + content
}

/// The problem that the operation's own route would answer with.
fn problem_of(error: &PipelineError) -> Problem {
    let code = Code::from(error.code);
    let mut status = match &error.detail {
        Some(detail) => status_with_detail(code, &error.message, detail),
        None => Status::new(code, &error.message),
    };
    if error.queued {
        status.metadata_mut().insert(QUEUED_METADATA, MetadataValue::from_static("true"));
    }
    status.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_gateway_core::errors::Failure;
    use rangedb_proto::v1::{ConditionalResponse, GetResponse, PutResponse};
    use serde_json::{Value, json};

    #[test]
    fn a_lack_of_memory_refuses_only_reads() {
        let found = || GetResponse { found: true, value: "v".into(), version: 7, ttl_ms: 0 };
        let result_of = |outcome: Outcome| {
            let result = PipelineResult { tag: 3, result: Some(outcome), ..Default::default() };
            let refusal = Problem::from(Failure::Overloaded);
            let text: Vec<u8> = without_memory(result, &refusal).flatten().collect();
            assert!(text.ends_with(b"\n"));
            serde_json::from_slice::<Value>(&text).unwrap()["results"][0].take()
        };
        assert_eq!(result_of(Outcome::Get(found()))["error"]["code"], "overloaded");
        let written = result_of(Outcome::Put(PutResponse { version: 9 }));
        assert_eq!(written, json!({ "index": 3, "version": "9" }));
        let done = ConditionalResponse {
            succeeded: true,
            version: 9,
            current: vec![],
            values: vec![found()],
        };
        let expected = json!({ "index": 3, "conditional": batch::conditional_json(&done) });
        assert_eq!(result_of(Outcome::Conditional(done)), expected);
    }
}
