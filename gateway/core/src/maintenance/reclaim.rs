//! Removes old versions of all keys with a prefix immediately, instead of waiting for garbage collection.
//!
//! It gets the oldest version that is still needed from placement, removes older ones at the ranges' leaders, and
//! compacts the replicas. Invariant: every step is idempotent, so a failed call can be repeated.

use crate::dispatch::{
    AttemptResult, Dispatcher, Execution, Operation, Retry, RetryReason, interpret,
};
use crate::errors::Failure;
use crate::nodes::RequestOutcome;
use crate::routing::Route;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use rangedb_placement_client::{AdminRpc, PlacementClient};
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::node_client::NodeClient;
use rangedb_proto::internal::v1::{
    CompactRequest, ReclaimRequest, ReclaimResponse, ReclaimVersionRequest,
};
use rangedb_proto::v1 as public;
use rangedb_types::limits::KEY_BYTES_MAX;
use rangedb_types::{NodeId, RangeDescriptor, Span, reaches};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Time limit of the call to placement and of each range, however late the deadline of the whole call is.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
/// Time limit of the compaction on each node. A node that takes longer frees its space after the call has returned.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(3600);

/// Reclaims the space of a prefix; an empty prefix means all keys.
pub fn reclaim<'a>(
    placement: &'a PlacementClient,
    dispatcher: &'a Dispatcher,
    prefix: &'a [u8],
    deadline: Instant,
) -> BoxFuture<'a, Result<public::ReclaimResponse, Failure>> {
    Box::pin(async move {
        if prefix.len() > KEY_BYTES_MAX {
            let message =
                format!("the prefix is longer than a key, which has {KEY_BYTES_MAX} bytes at most");
            return Err(Failure::invalid("prefix", message));
        }
        let request = &ReclaimVersionRequest { prefix: Bytes::copy_from_slice(prefix) };
        let ask = |mut rpc: AdminRpc| async move { rpc.reclaim_version(request.clone()).await };
        let within = |time: Duration| deadline.min(Instant::now() + time);
        let oldest = placement.call_admin(ask, within(STEP_TIMEOUT)).await;
        let oldest =
            oldest.map_err(|error| Failure::PlacementUnavailable { why: error.to_string() })?;
        let span = Span::of_prefix(prefix);
        let mut answer = public::ReclaimResponse {
            version: oldest.version,
            holds: oldest.holds,
            ..public::ReclaimResponse::default()
        };
        let mut rest = span.clone();
        let mut compactions = BTreeMap::<NodeId, CompactRequest>::new();
        loop {
            let removed = remove(dispatcher, &rest, oldest.version, within(STEP_TIMEOUT)).await;
            let (range, removed) = removed?;
            answer.ranges += 1;
            answer.versions += removed.versions;
            answer.bytes += removed.bytes;
            for replica in &range.replicas {
                let indexes = &mut compactions.entry(replica.node_id).or_default().applied_indexes;
                indexes.insert(range.range_id.get(), removed.applied_index);
            }
            let end = range.span.end;
            if reaches(&end, &span.end) {
                break;
            }
            rest.start = end;
        }
        let compacting = compactions.into_iter().map(|(node_id, request)| {
            let (start, end) = (span.start.clone().into(), span.end.clone().into());
            compact(
                dispatcher,
                node_id,
                CompactRequest { start, end, ..request },
                within(COMPACTION_TIMEOUT),
            )
        });
        answer.unreachable_node_ids =
            join_all(compacting).await.into_iter().flatten().map(NodeId::get).collect();
        Ok(answer)
    })
}

/// Removes old versions in the range in which the span `rest` begins. Returns that range's descriptor at the time of
/// the removal, and the leader's response.
async fn remove(
    dispatcher: &Dispatcher,
    rest: &Span,
    version: u64,
    deadline: Instant,
) -> Result<(RangeDescriptor, ReclaimResponse), Failure> {
    let mut execution = Execution::new(Instant::now(), deadline, false);
    let operation = Operation::get(vec![Bytes::copy_from_slice(&rest.start)]);
    loop {
        let found = dispatcher.routes.find(&operation.position(), deadline).await;
        let route =
            found.map_err(|error| Failure::PlacementUnavailable { why: error.to_string() })?;
        let retry =
            match remove_once(dispatcher, &route, &operation, (rest, version), deadline).await {
                Ok(removed) => return Ok(removed),
                Err(AttemptResult::Failed(error)) => return Err(error.into()),
                Err(AttemptResult::Retry(retry)) => retry,
                Err(
                    AttemptResult::Done(_)
                    | AttemptResult::KeyLocked(_)
                    | AttemptResult::AnswerTooLarge(_),
                ) => {
                    return Err(Failure::unexpected_answer());
                }
            };
        dispatcher.prepare_retry(&operation, &mut execution, retry).await?;
    }
}

async fn remove_once(
    dispatcher: &Dispatcher,
    route: &Arc<Route>,
    operation: &Operation,
    (rest, version): (&Span, u64),
    deadline: Instant,
) -> Result<(RangeDescriptor, ReclaimResponse), AttemptResult> {
    let range_id = route.descriptor.range_id;
    let Some(node_id) = route.target() else {
        return Err(AttemptResult::Retry(Retry::new(RetryReason::NoRoute, range_id)));
    };
    let result_of = |outcome| interpret(&dispatcher.routes, route, node_id, operation, outcome);
    let Some(node) = dispatcher.nodes.get(node_id) else {
        return Err(result_of(RequestOutcome::NotSent));
    };
    let request = ReclaimRequest {
        range_id: range_id.get(),
        start: rest.start.clone().into(),
        end: rest.end.clone().into(),
        version,
    };
    let mut rpc = NodeClient::new(node.channel());
    // A large range may take until the deadline; there is no limit per attempt.
    match timeout_at(deadline, rpc.reclaim(request)).await {
        Ok(Ok(response)) => {
            let mut response = response.into_inner();
            if let Some(error) = response.error.take() {
                return Err(result_of(RequestOutcome::Answered(Some(Answer::Error(error)))));
            }
            match response.range.as_ref().map(RangeDescriptor::try_from) {
                Some(Ok(range)) => Ok((range, response)),
                _ => Err(AttemptResult::Failed(Failure::unexpected_answer().into())),
            }
        }
        Ok(Err(_)) => Err(result_of(RequestOutcome::Lost)),
        Err(_) => Err(result_of(RequestOutcome::TimedOut)),
    }
}

/// Compacts a span on a node. Returns `None` on success, and the node's id after any failure, for example if the node
/// is unreachable or its replicas lag.
async fn compact(
    dispatcher: &Dispatcher,
    node_id: NodeId,
    request: CompactRequest,
    deadline: Instant,
) -> Option<NodeId> {
    let Some(node) = dispatcher.nodes.get(node_id) else { return Some(node_id) };
    let mut rpc = NodeClient::new(node.channel());
    let done = timeout_at(deadline, rpc.compact(request)).await;
    (!matches!(done, Ok(Ok(_)))).then_some(node_id)
}
