//! Waits until the write guards that placement stores are in force on the storage nodes.
//!
//! A node checks a write after it has fetched its timestamp. So once all nodes have confirmed a guard, every write that
//! passed without it has a timestamp in the past, and ends as a version or as an intent.

use crate::backoff::Backoff;
use crate::dispatch::Dispatcher;
use crate::errors::Failure;
use crate::transaction::range_batches::for_each_range;
use bytes::Bytes;
use rangedb_placement_client::PlacementClient;
use rangedb_proto::internal::v1::placement_backups_client::PlacementBackupsClient;
use rangedb_proto::internal::v1::transaction_step::{CheckIntents, Kind};
use rangedb_proto::internal::v1::{CheckWriteGuardsRequest, CheckWriteGuardsResponse};
use rangedb_service::Budget;
use rangedb_types::{NodeId, RangeId, Span, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long nodes may take to confirm the write guards, including the time to reach a new leader of placement.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE_FIRST: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Waits until all connected nodes enforce the write guards that placement stores now. Returns the nodes, connected or
/// not, that have not confirmed the guards.
pub async fn await_guards(
    placement: &PlacementClient,
    deadline: Instant,
) -> Result<Vec<NodeId>, Failure> {
    unconfirmed_nodes(placement, false, deadline).await
}

/// Waits until nothing can change a span for which placement stores a read-only guard. Returns a version above which
/// only its link and expiry change the span.
/// Fails if a node does not confirm the guard, or a transaction is still committing at the deadline.
pub async fn final_version(
    dispatcher: &Arc<Dispatcher>,
    placement: &PlacementClient,
    span: &Span,
    deadline: Instant,
) -> Result<Timestamp, Failure> {
    if let Some(node) = unconfirmed_nodes(placement, true, deadline).await?.first() {
        let message = format!(
            "node {node} has not confirmed that the keys are read-only; start it, or remove it with `rangedb-cli admin nodes remove {node}`"
        );
        return Err(Failure::ChangeRefused { code: tonic::Code::Unavailable, message });
    }
    await_earlier_writes(dispatcher, span, deadline).await?;
    // Fetch a new timestamp, because the awaited transactions may have committed above the one at which the wait began.
    dispatcher.timestamp(deadline).await
}

/// Waits until the writes of a span that have their timestamps are applied, and its prewritten transactions have ended.
/// Fails with `KeyLocked` if one is still committing at the deadline.
pub async fn await_earlier_writes(
    dispatcher: &Dispatcher,
    span: &Span,
    deadline: Instant,
) -> Result<(), Failure> {
    let version = dispatcher.timestamp(deadline).await?.0;
    let step = |start: &Bytes, end: &Bytes| {
        Kind::CheckIntents(CheckIntents { start: start.clone(), end: end.clone(), version })
    };
    let spans = [Span::<Bytes>::from(span.clone())];
    let checked = Box::pin(for_each_range(dispatcher, &spans, deadline.into(), &step)).await;
    checked.map_err(|failure| match failure {
        // `CheckIntents` writes nothing, so a missing answer only means that the range is unavailable.
        Failure::Unknown(_) => Failure::RangeUnavailable {
            range_id: RangeId(0),
            why: "its open transactions could not be checked".to_owned(),
        },
        failure => failure,
    })
}

/// Polls placement until the nodes have confirmed the write guards, or the time is up. Returns the nodes that have not
/// confirmed. With `needs_all`, it also waits for disconnected nodes.
async fn unconfirmed_nodes(
    placement: &PlacementClient,
    needs_all: bool,
    deadline: Instant,
) -> Result<Vec<NodeId>, Failure> {
    let until = Budget::from(deadline).waits_end.min(Instant::now() + CONFIRMATION_TIMEOUT);
    let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
    loop {
        let attempt = |channel| async move {
            let mut rpc = PlacementBackupsClient::new(channel);
            rpc.check_write_guards(CheckWriteGuardsRequest {}).await
        };
        let checked = placement.call_channel(attempt, deadline).await;
        let CheckWriteGuardsResponse { unconfirmed_node_ids: nodes, any_connected, .. } =
            checked.map_err(|error| Failure::PlacementUnavailable { why: error.to_string() })?;
        if nodes.is_empty() || !(needs_all || any_connected) || Instant::now() >= until {
            return Ok(nodes.into_iter().map(NodeId).collect());
        }
        sleep(backoff.pause()).await;
    }
}
