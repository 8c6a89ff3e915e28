//! `/increment/{key}`: adds to the number in a key.

use super::call::Call;
use super::keys::ttl_ms;
use super::parameters::{By, Encoding, FirstTtl, IdempotencyKey, Key, SeenVersion};
use super::problem::Problem;
use super::{Rest, answer, body};
use axum::extract::{Request, State};
use axum::response::Response;
use rangedb_gateway_core::errors::Failure;
use rangedb_json::IncrementJson;
use rangedb_proto::internal::gateway::key_value_server::KeyValue as _;
use rangedb_proto::v1::IncrementRequest;
use std::sync::Arc;

/// Adds to the decimal number in the key, atomically, and returns the sum. A key that does not exist counts as 0.
#[utoipa::path(post, path = "/increment/{key}",
    params(Key, Encoding, By, FirstTtl, IdempotencyKey, SeenVersion),
    responses(
        (status = 200, description = "The sum, and the version of the write", body = IncrementJson),
        (status = 409, description = "The value is no signed 64-bit integer (`not_a_number`), or the sum is none (`overflow`)"),
    ))]
pub async fn increment(
    State(rest): State<Arc<Rest>>,
    request: Request,
) -> Result<Response, Problem> {
    let (call, body) = Call::new(request, &["by", "ttl"])?;
    let (key, ttl_ms) = (call.key()?, ttl_ms(&call.query)?.unwrap_or_default());
    let delta = call.query.parse_value::<i64>("by").map_err(|_| {
        Failure::invalid("by", "send a signed 64-bit integer, such as `by=5` or `by=-1`")
    })?;
    if !body::is_empty(body).await? {
        let message = "send no body; the number to add is the parameter `by`, as in `?by=5`";
        return Err(Failure::invalid("body", message).into());
    }
    let context = rest.write_context(&call).await?;
    let message = IncrementRequest { key, delta, context, ttl_ms };
    let sum = rest.key_value.increment(call.request(message)).await?.into_inner();
    Ok(answer::short(&IncrementJson::new(sum.value, sum.version)))
}
