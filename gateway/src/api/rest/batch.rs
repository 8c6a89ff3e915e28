//! `/batch`: several writes at once, with or without conditions.

use super::call::Call;
use super::json::{found_json, invalid_member};
use super::problem::Problem;
use super::{Rest, answer, body, idempotency};
use axum::extract::{Request, State};
use axum::response::Response;
use rangedb_gateway_core::errors::Failure;
use rangedb_json::{
    Batch, BatchJson, ConditionalJson, ENTRY_BYTES, VersionJson, VersionNumber, string_bytes_max,
};
use rangedb_proto::internal::gateway::key_value_server::KeyValue as _;
use rangedb_proto::v1::conditional_operation::Operation;
use rangedb_proto::v1::{ConditionalOperation, ConditionalResponse, GetResponse};
use rangedb_service::calls::ResponseReservation;
use serde::Serialize;
use std::iter::once;
use std::sync::Arc;
use utoipa::ToSchema;

/// The version of the writes, or with conditions their result.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
#[schema(as = BatchResult)]
enum ResultJson<'a> {
    Plain(VersionJson),
    Conditional(ConditionalJson<'a>),
}

pub fn batch_call(batch: BatchJson) -> Result<Batch, Failure> {
    batch.into_batch().map_err(invalid_member)
}

/// Applies all writes of a batch or none, with or without conditions.
#[utoipa::path(post, path = "/batch", operation_id = "batch", request_body = BatchJson,
    responses(
        (status = 200, description = "The batch was executed", body = ResultJson),
        (status = 409, description = "A conflict with a transaction, or an increment is refused (`not_a_number`, `overflow`)"),
    ))]
pub async fn apply(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, body) = Call::new(request, &[])?;
    let advice = "a batch cannot be repeated under a key. Use POST /transactions and POST /transactions/commit: \
                  a commit that is repeated with the same body is applied once";
    idempotency::refuse(&call, advice)?;
    let batch: BatchJson = body::receive_json(&call, body, &rest.memory).await?;
    let message = match batch_call(batch)? {
        Batch::Plain(message) => {
            let written = rest.key_value.batch(call.request(message)).await?.into_inner();
            return Ok(answer::short(&ResultJson::Plain(VersionJson::new(written.version))));
        }
        Batch::Conditional(message) => message,
    };
    let writes = |branch: &[ConditionalOperation]| {
        branch.iter().any(|it| matches!(it.operation, Some(Operation::Write(_))))
    };
    let (then_writes, otherwise_writes) = (writes(&message.then), writes(&message.otherwise));
    let mut response = rest.key_value.conditional(call.request(message)).await?;
    let values_memory = response.extensions_mut().remove::<ResponseReservation>();
    let done = response.into_inner();
    let json = ResultJson::Conditional(conditional_json(&done));
    let bytes_max = ENTRY_BYTES + values_bytes_max(done.current.iter().chain(&done.values));
    let has_written = if done.succeeded { then_writes } else { otherwise_writes };
    let answered = answer::document(&json, bytes_max, &rest.memory).await;
    drop(json);
    match answered {
        // A refusal would tell the client that nothing was written.
        Err(_) if has_written => {
            let parts = parts(done).inspect(move |_| {
                let _until_sent = &values_memory;
            });
            let sent = ResponseReservation::of_stream();
            Ok(answer::stream("application/json", futures::stream::iter(parts), sent))
        }
        answered => answered,
    }
}

pub fn conditional_json(done: &ConditionalResponse) -> ConditionalJson<'_> {
    ConditionalJson {
        succeeded: done.succeeded,
        version: VersionNumber(done.version),
        current: done.current.iter().map(found_json).collect(),
        values: done.values.iter().map(found_json).collect(),
    }
}

/// The maximum length of the values as entries.
pub fn values_bytes_max<'a>(values: impl IntoIterator<Item = &'a GetResponse>) -> usize {
    values.into_iter().map(|it| ENTRY_BYTES + string_bytes_max(&it.value)).sum()
}

/// The text of a [`ConditionalJson`], of which only that of one value is in memory at a time.
pub fn parts(done: ConditionalResponse) -> impl Iterator<Item = Vec<u8>> + Send {
    let list = |name: &'static str, values: Vec<GetResponse>| {
        let entries = values.into_iter().enumerate().map(|(index, value)| {
            let mut text = if index == 0 { Vec::new() } else { vec![b','] };
            answer::write(&mut text, &found_json(&value));
            text
        });
        once(format!(r#","{name}":["#).into_bytes()).chain(entries).chain([vec![b']']])
    };
    let mut head = format!(r#"{{"succeeded":{},"version":"#, done.succeeded).into_bytes();
    answer::write(&mut head, &VersionNumber(done.version));
    let lists = list("current", done.current).chain(list("values", done.values));
    once(head).chain(lists).chain([vec![b'}']])
}
