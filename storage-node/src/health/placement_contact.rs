//! Gives the ranges of this node to other leaders while it cannot call placement's leader and they can. Without
//! timestamps a leader keeps its lease, but accepts no write (`docs/internals/broken-links.md`).
//!
//! Invariant: while no other node reaches placement either, no leadership moves, so reads continue undisturbed.

use rangedb_host::Periodic;
use rangedb_multiraft::store::Store;
use rangedb_multiraft::transport::Outbox;
use rangedb_placement_client::{PlacementClient, TimestampClient};
use std::sync::Arc;
use std::time::Duration;

pub const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long other nodes must have reached placement while this one has not. Nodes notice the loss and the return of a
/// leader up to a second apart.
const YIELD_AFTER: Duration = Duration::from_millis(1500);
/// Pause between two rounds of transfers, each of which visits every range.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(1);

pub struct PlacementContact {
    store: Store,
    outbox: Arc<Outbox>,
    placement: Arc<PlacementClient>,
    timestamps: Arc<TimestampClient>,
    /// Counted in checks, so that a pause of the process does not count.
    until_transfer: Duration,
    is_yielding: bool,
}

impl PlacementContact {
    pub const fn new(
        store: Store,
        outbox: Arc<Outbox>,
        placement: Arc<PlacementClient>,
        timestamps: Arc<TimestampClient>,
    ) -> Self {
        Self {
            store,
            outbox,
            placement,
            timestamps,
            until_transfer: YIELD_AFTER,
            is_yielding: false,
        }
    }
}

impl Periodic for PlacementContact {
    async fn round(&mut self) {
        let reaches = self.placement.reaches_leader(&self.timestamps);
        self.outbox.set_reaches_placement(reaches);
        let others = if reaches { Vec::new() } else { self.store.nodes_reaching_placement() };
        if others.is_empty() {
            (self.until_transfer, self.is_yielding) = (YIELD_AFTER, false);
            return;
        }
        self.until_transfer = self.until_transfer.saturating_sub(CHECK_INTERVAL);
        if self.until_transfer.is_zero() {
            self.until_transfer = TRANSFER_INTERVAL;
            if !std::mem::replace(&mut self.is_yielding, true) {
                tracing::info!(
                    "cannot call placement's leader; nodes that can take over the ranges"
                );
            }
            self.store.transfer_leaders_to(&others);
        }
    }
}
