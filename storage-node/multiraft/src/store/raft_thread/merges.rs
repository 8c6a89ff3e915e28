//! Merges, as far as they concern a Raft thread: finds replicas whose ranges were merged away, and requests a snapshot
//! where a merge cannot be applied.

use super::RaftThread;
use super::replica_driver::ReplicaDriver;
use rangedb_types::{Epoch, RangeId, Span};

impl RaftThread {
    /// Handles the bounds of a range from a message or a snapshot: older ranges on this node that start inside them
    /// must have been merged away while this node was down. They become removal candidates. Once placement has
    /// confirmed their removal, the message or snapshot is accepted when it is sent again.
    ///
    /// A range keeps its first key for its whole life. So a range that is not the newest one to contain its first key
    /// no longer exists, whatever happened to its other keys since.
    pub(super) fn add_merged_away_candidates(&self, range_id: RangeId, span: &Span, epoch: Epoch) {
        let may_merge = |driver: &ReplicaDriver| {
            let core = &driver.core;
            core.is_initialised() && (core.is_halted() || !core.is_all_applied())
        };
        if self.replicas.get(&range_id).is_some_and(may_merge) {
            // The older replicas must stay: this node's replica of `range_id` may have unapplied merges that take over
            // their data. Even a halted replica may still apply those merges, after an upgrade.
            return;
        }
        self.add_older_candidates(range_id, span, epoch);
    }

    /// Makes removal candidates of all older ranges that start inside `span`. Unlike
    /// [`Self::add_merged_away_candidates`], it does so even if `range_id` has merges left to apply.
    pub(super) fn add_older_candidates(&self, range_id: RangeId, span: &Span, epoch: Epoch) {
        let stale: Vec<_> = self
            .shared
            .registry
            .read()
            .overlapping(span)
            .map(|handle| handle.descriptor())
            .filter(|range| {
                range.range_id != range_id
                    && span.contains(&range.span.start)
                    && range.epoch.version < epoch.version
            })
            .map(|range| range.range_id)
            .collect();
        for stale in stale {
            tracing::debug!(range_id = %stale, into = %range_id, "the range may have been merged away");
            self.shared.removal_candidates.add(stale);
        }
    }

    /// Requests a snapshot for a range whose next entry is a merge that it can never apply.
    pub(super) fn request_snapshot(&mut self, range_id: RangeId) {
        if let Some(driver) = self.replicas.get_mut(&range_id) {
            tracing::info!(%range_id, "requesting a snapshot: the range to merge no longer exists on this node");
            driver.core.request_snapshot();
            self.check_ready.insert(range_id);
        }
    }
}
