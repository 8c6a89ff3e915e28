//! `/batch`: several writes at once, with or without conditions.
//!
//! Owns: which of the two calls a batch is. Must not know: how writes are committed.

use super::call::Call;
use super::json::{
    ConditionJson, ENTRY_BYTES, EntryJson, OperationJson, VersionJson, convert_all,
    string_bytes_max,
};
use super::problem::Problem;
use super::{Rest, answer, body, idempotency};
use crate::errors::Failure;
use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use rangedb_proto::v1::key_value_server::KeyValue as _;
use rangedb_proto::v1::{BatchRequest, ConditionalRequest, GetResponse};
use rangedb_service::calls::ResponseReservation;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Either `writes`, or the other members.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchJson {
    writes: Option<Vec<OperationJson>>,
    conditions: Option<Vec<ConditionJson>>,
    then: Option<Vec<OperationJson>>,
    otherwise: Option<Vec<OperationJson>>,
}

/// The call that a batch is.
pub enum BatchCall {
    Plain(BatchRequest),
    Conditional(ConditionalRequest),
}

impl BatchJson {
    /// # Errors
    /// `Invalid` with the member.
    pub fn into_request(self) -> Result<BatchCall, Failure> {
        let Self { writes, conditions, then, otherwise } = self;
        if conditions.is_none() && then.is_none() && otherwise.is_none() {
            let writes = convert_all(writes, OperationJson::into_write)?;
            return Ok(BatchCall::Plain(BatchRequest { writes }));
        }
        if writes.is_some() {
            let message = "with conditions, the writes belong to `then` or `otherwise`";
            return Err(Failure::invalid("writes", message));
        }
        Ok(BatchCall::Conditional(ConditionalRequest {
            conditions: convert_all(conditions, ConditionJson::into_condition)?,
            then: convert_all(then, OperationJson::into_operation)?,
            otherwise: convert_all(otherwise, OperationJson::into_operation)?,
        }))
    }
}

/// The answer to a batch with conditions. A key that does not exist is null.
#[derive(Serialize)]
struct ConditionalJson<'a> {
    succeeded: bool,
    version: String,
    /// What the conditions were evaluated on, in their order.
    current: Vec<Option<EntryJson<'a>>>,
    /// The results of each `get`, in their order.
    values: Vec<Option<EntryJson<'a>>>,
}

/// Applies all writes of a batch, or none.
pub async fn apply(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, body) = Call::new(request, &[])?;
    idempotency::refuse(&call)?;
    let batch: BatchJson = body::receive_json(&call, body, &rest.memory).await?;
    let message = match batch.into_request()? {
        BatchCall::Plain(message) => {
            let written = rest.key_value.batch(call.request(message)).await?.into_inner();
            return Ok(Json(VersionJson::new(written.version)).into_response());
        }
        BatchCall::Conditional(message) => message,
    };
    let mut response = rest.key_value.conditional(call.request(message)).await?;
    let _until_written = response.extensions_mut().remove::<ResponseReservation>();
    let done = response.into_inner();
    let json = ConditionalJson {
        succeeded: done.succeeded,
        version: done.version.to_string(),
        current: done.current.iter().map(entry_json).collect(),
        values: done.values.iter().map(entry_json).collect(),
    };
    let values = done.current.iter().chain(&done.values);
    let length: usize = values.map(|it| ENTRY_BYTES + string_bytes_max(&it.value)).sum();
    answer::document(&json, ENTRY_BYTES + length, &rest.memory).await
}

fn entry_json(found: &GetResponse) -> Option<EntryJson<'_>> {
    found.found.then(|| EntryJson {
        key: None,
        value: Some(&found.value),
        version: found.version,
        expires_in_ms: found.ttl_ms,
    })
}
