//! Removes old versions of all keys with a prefix immediately, instead of waiting for garbage collection.
//!
//! It gets the oldest version that is still needed from placement, removes older ones at the ranges' leaders, and
//! compacts the replicas. A prefix that has no version left is marked as erased.
//!
//! Invariant: every step is idempotent, so a failed call can be repeated.

use super::call_leader;
use crate::dispatch::{Dispatcher, Execution};
use crate::errors::Failure;
use crate::nodes::NodeChannel;
use crate::routing::KeyPosition;
use crate::unordered::unordered;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use rangedb_placement_client::AdminRpc;
use rangedb_proto::internal::v1::node_client::NodeClient;
use rangedb_proto::internal::v1::{
    CompactRequest, ReclaimRequest, ReclaimResponse, ReclaimVersionRequest, ReclaimVersionResponse,
};
use rangedb_proto::v1 as public;
use rangedb_types::limits::KEY_BYTES_MAX;
use rangedb_types::{NodeId, RangeDescriptor, Span, reaches};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Time limit of the call to placement and of each range, however late the deadline of the whole call is.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
/// Time limit of the compaction on each node. A node that takes longer frees its space after the call has returned.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(3600);

/// Reclaims the space of a prefix; an empty prefix means all keys.
pub fn reclaim<'a>(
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
        let within = |time: Duration| deadline.min(Instant::now() + time);
        let oldest = ask_placement(dispatcher, prefix, false, within(STEP_TIMEOUT)).await?;
        let span = Span::of_prefix(prefix);
        let mut answer = public::ReclaimResponse {
            version: oldest.version,
            holds: oldest.holds,
            ..public::ReclaimResponse::default()
        };
        let (version, has_history) = (oldest.version, oldest.has_history);
        let request = ReclaimRequest { version, has_history, ..ReclaimRequest::default() };
        let mut compactions = BTreeMap::<NodeId, CompactRequest>::new();
        let is_empty = send_to_ranges(dispatcher, &span, &request, deadline, |range, removed| {
            answer.ranges += 1;
            answer.versions += removed.versions;
            answer.bytes += removed.bytes;
            for replica in &range.replicas {
                let indexes = &mut compactions.entry(replica.node_id).or_default().applied_indexes;
                indexes.insert(range.range_id.get(), removed.applied_index);
            }
        })
        .await?;
        // A second round, because no range may mark its part while another one has keys.
        if is_empty && oldest.may_erase {
            let request = ReclaimRequest { erase: true, ..request };
            answer.erased =
                send_to_ranges(dispatcher, &span, &request, deadline, |_, _| ()).await?;
        }
        if answer.erased {
            ask_placement(dispatcher, prefix, true, within(STEP_TIMEOUT)).await?;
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
        let mut compacted = unordered(compacting, usize::MAX);
        while let Some(unreachable) = compacted.next().await {
            answer.unreachable_node_ids.extend(unreachable.map(NodeId::get));
        }
        answer.unreachable_node_ids.sort_unstable();
        Ok(answer)
    })
}

async fn ask_placement(
    dispatcher: &Dispatcher,
    prefix: &[u8],
    is_erased: bool,
    deadline: Instant,
) -> Result<ReclaimVersionResponse, Failure> {
    let request = &ReclaimVersionRequest { prefix: Bytes::copy_from_slice(prefix), is_erased };
    let ask = |mut rpc: AdminRpc| async move { rpc.reclaim_version(request.clone()).await };
    let answer = dispatcher.cluster.placement.call_admin(ask, deadline).await;
    answer.map_err(|error| Failure::PlacementUnavailable { why: error.to_string() })
}

/// Sends a request to one range of the span after the other. True if all have found their parts empty.
async fn send_to_ranges(
    dispatcher: &Dispatcher,
    span: &Span,
    request: &ReclaimRequest,
    deadline: Instant,
    mut record: impl FnMut(&RangeDescriptor, &ReclaimResponse) + Send,
) -> Result<bool, Failure> {
    let (mut rest, mut is_empty) = (span.clone(), true);
    loop {
        let limit = deadline.min(Instant::now() + STEP_TIMEOUT);
        let (range, removed) = remove(dispatcher, &rest, request, limit).await?;
        record(&range, &removed);
        is_empty &= removed.is_empty && range.span.contains(&rest.start);
        if reaches(&range.span.end, &span.end) {
            return Ok(is_empty);
        }
        rest.start = range.span.end;
    }
}

/// Removes old versions in the range in which the span `rest` begins. Returns that range's descriptor at the time of
/// the removal, and the leader's response.
async fn remove(
    dispatcher: &Dispatcher,
    rest: &Span,
    request: &ReclaimRequest,
    deadline: Instant,
) -> Result<(RangeDescriptor, ReclaimResponse), Failure> {
    let mut execution = Execution::new(Instant::now(), deadline, false);
    let (start, end) = (Bytes::from(rest.start.clone()), Bytes::from(rest.end.clone()));
    loop {
        let found = dispatcher.routes.find(&KeyPosition::At(start.clone()), deadline).await;
        let route =
            found.map_err(|error| Failure::PlacementUnavailable { why: error.to_string() })?;
        let range_id = route.descriptor.range_id.get();
        let request =
            ReclaimRequest { range_id, start: start.clone(), end: end.clone(), ..request.clone() };
        let call = |mut rpc: NodeClient<NodeChannel>| async move {
            let mut response = rpc.reclaim(request).await?.into_inner();
            Ok((response.error.take(), response.range.take(), response))
        };
        // A large range may take until the deadline; there is no limit per attempt.
        let attempt = call_leader(dispatcher, (&route, &start), &mut execution, deadline, call);
        if let Some(removed) = attempt.await? {
            return Ok(removed);
        }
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
