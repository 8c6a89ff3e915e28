//! Work on the replicas of ranges that administrators ask for.

mod reclaim;
mod verify_range;

pub use reclaim::reclaim;
pub use verify_range::verify_range;

use crate::dispatch::{
    AttemptResult, Dispatcher, Execution, Operation, Retry, RetryReason, interpret,
};
use crate::errors::Failure;
use crate::nodes::{NodeChannel, RequestOutcome};
use crate::routing::Route;
use bytes::Bytes;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::node_client::NodeClient;
use rangedb_proto::internal::v1::{self as wire, NodeError};
use rangedb_types::RangeDescriptor;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// The error or the range in a leader's response, and what else the caller needs of it.
type LeaderAnswer<T> = (Option<NodeError>, Option<wire::RangeDescriptor>, T);

/// Makes one attempt of a call that may be repeated, until `limit`, at the leader of the range of `key`. Returns the
/// range as the leader has it, or `None` when the next attempt is due.
async fn call_leader<T, F: Future<Output = Result<LeaderAnswer<T>, Status>>>(
    dispatcher: &Dispatcher,
    (route, key): (&Arc<Route>, &[u8]),
    execution: &mut Execution,
    limit: Instant,
    call: impl FnOnce(NodeClient<NodeChannel>) -> F,
) -> Result<Option<(RangeDescriptor, T)>, Failure> {
    let operation = Operation::get(vec![Bytes::copy_from_slice(key)]);
    let mut retry = Retry::new(RetryReason::NoRoute, route.descriptor.range_id);
    if let Some(node_id) = route.target() {
        let outcome = match dispatcher.nodes.get(node_id).map(|it| NodeClient::new(it.channel())) {
            None => RequestOutcome::NotSent,
            Some(rpc) => match timeout_at(limit, call(rpc)).await {
                Ok(Ok((Some(error), ..))) => RequestOutcome::Answered(Some(Answer::Error(error))),
                Ok(Ok((None, range, rest))) => {
                    let range = range.and_then(|it| RangeDescriptor::try_from(&it).ok());
                    return Ok(Some((range.ok_or_else(Failure::unexpected_answer)?, rest)));
                }
                Ok(Err(_)) => RequestOutcome::Lost,
                Err(_) => RequestOutcome::TimedOut,
            },
        };
        retry = match interpret(&dispatcher.routes, route, node_id, &operation, outcome) {
            AttemptResult::Retry(retry) => retry,
            AttemptResult::Failed(error) => return Err(error.into()),
            _ => return Err(Failure::unexpected_answer()),
        };
    }
    dispatcher.prepare_retry(&operation, execution, retry).await?;
    Ok(None)
}
