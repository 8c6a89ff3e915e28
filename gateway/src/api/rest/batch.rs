//! `/batch`: several writes at once, with or without conditions.
//!
//! Owns: which of the two calls a batch is. Must not know: how writes are committed.

use super::call::Call;
use super::json::{found_json, wire_condition, wire_operation, wire_write};
use super::problem::Problem;
use super::{Rest, answer, body, idempotency};
use crate::errors::Failure;
use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use rangedb_json::{
    Batch, BatchJson, ConditionalJson, ENTRY_BYTES, VersionJson, VersionNumber, string_bytes_max,
};
use rangedb_proto::v1::conditional_operation::Operation;
use rangedb_proto::v1::key_value_server::KeyValue as _;
use rangedb_proto::v1::{BatchRequest, ConditionalOperation, ConditionalRequest};
use rangedb_service::calls::ResponseReservation;
use serde::Serialize;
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

/// The call that a batch is.
pub enum BatchCall {
    Plain(BatchRequest),
    Conditional(ConditionalRequest),
}

/// # Errors
/// `Invalid` with the member.
pub fn batch_call(batch: BatchJson) -> Result<BatchCall, Failure> {
    Ok(match batch.into_batch()? {
        Batch::Plain(writes) => {
            BatchCall::Plain(BatchRequest { writes: writes.into_iter().map(wire_write).collect() })
        }
        Batch::Conditional { conditions, then, otherwise } => {
            BatchCall::Conditional(ConditionalRequest {
                conditions: conditions.into_iter().map(wire_condition).collect(),
                then: then.into_iter().map(wire_operation).collect(),
                otherwise: otherwise.into_iter().map(wire_operation).collect(),
            })
        }
    })
}

/// Applies all writes of a batch or none, with or without conditions.
#[utoipa::path(post, path = "/batch", operation_id = "batch", request_body = BatchJson,
    responses((status = 200, description = "The batch was executed", body = ResultJson)))]
pub async fn apply(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, body) = Call::new(request, &[])?;
    idempotency::refuse(&call)?;
    let batch: BatchJson = body::receive_json(&call, body, &rest.memory).await?;
    let message = match batch_call(batch)? {
        BatchCall::Plain(message) => {
            let written = rest.key_value.batch(call.request(message)).await?.into_inner();
            return Ok(Json(ResultJson::Plain(VersionJson::new(written.version))).into_response());
        }
        BatchCall::Conditional(message) => message,
    };
    let writes = |branch: &[ConditionalOperation]| {
        branch.iter().any(|it| matches!(it.operation, Some(Operation::Write(_))))
    };
    let (then_writes, otherwise_writes) = (writes(&message.then), writes(&message.otherwise));
    let mut response = rest.key_value.conditional(call.request(message)).await?;
    let _until_written = response.extensions_mut().remove::<ResponseReservation>();
    let done = response.into_inner();
    let json = ConditionalJson {
        succeeded: done.succeeded,
        version: VersionNumber(done.version),
        current: done.current.iter().map(found_json).collect(),
        values: done.values.iter().map(found_json).collect(),
    };
    let values = done.current.iter().chain(&done.values);
    let length: usize = values.map(|it| ENTRY_BYTES + string_bytes_max(&it.value)).sum();
    let (json, bytes_max) = (ResultJson::Conditional(json), ENTRY_BYTES + length);
    let has_written = if done.succeeded { then_writes } else { otherwise_writes };
    if has_written {
        return Ok(answer::document_of_write(&json, bytes_max, &rest.memory).await);
    }
    answer::document(&json, bytes_max, &rest.memory).await
}
