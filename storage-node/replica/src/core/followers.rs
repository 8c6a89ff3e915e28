//! The leader's view of its followers.

use super::Replica;
use rangedb_types::{MonotonicTime, ReplicaId};

/// A follower that lacks at most this many entries counts as caught up.
const CAUGHT_UP_LAG_MAX: u64 = 1000;

impl Replica {
    /// The followers that have (nearly) the whole log. Empty unless this replica leads.
    ///
    /// The decision is based on acknowledged entries, not on raft-rs' replication state: a follower that has received a
    /// snapshot up to the end of the log stays in the probing state until the next entry, which may never come.
    #[must_use]
    pub fn caught_up(&self) -> Vec<ReplicaId> {
        self.followers(|_, progress, last| {
            progress.state != raft::ProgressState::Snapshot
                && progress.pending_request_snapshot == raft::INVALID_INDEX
                && progress.matched > 0
                && progress.matched + CAUGHT_UP_LAG_MAX >= last
        })
    }

    /// The followers that have not sent a message for a long time. Empty unless this replica leads.
    #[must_use]
    pub fn down(&self, now: MonotonicTime) -> Vec<ReplicaId> {
        self.followers(|id, _, _| {
            let contact = self.leadership.last_contact.get(&id).copied();
            let contact = contact.unwrap_or(self.elections.started);
            now.since(contact) > self.options.peer_down_after
        })
    }

    fn followers(&self, filter: impl Fn(u64, &raft::Progress, u64) -> bool) -> Vec<ReplicaId> {
        if !self.is_leader() {
            return Vec::new();
        }
        let last = self.last_index();
        let progress = self.node.raft.prs().iter();
        let mut ids: Vec<_> = progress
            .filter(|(id, _)| **id != self.replica_id.get())
            .filter(|(id, progress)| filter(**id, progress, last))
            .map(|(id, _)| ReplicaId(*id))
            .collect();
        ids.sort_unstable();
        ids
    }

    /// The number of entries that the slowest follower lacks; 0 unless this replica leads.
    #[must_use]
    pub fn follower_lag(&self) -> u64 {
        let matched = self.min_matched();
        matched.map_or(0, |matched| self.last_index().saturating_sub(matched))
    }

    /// The highest index that all followers have; 0 unless this replica leads a frozen range.
    #[must_use]
    pub fn min_match_index(&self) -> u64 {
        if self.frozen { self.min_matched().unwrap_or_default() } else { 0 }
    }

    /// The highest index that all followers have. `None` unless this replica leads.
    pub(super) fn min_matched(&self) -> Option<u64> {
        if !self.is_leader() {
            return None;
        }
        self.node.raft.prs().iter().map(|(_, progress)| progress.matched).min()
    }
}
