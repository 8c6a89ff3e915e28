//! Log compaction: decides up to which index the replica's log may be truncated.

use super::Replica;
use crate::log_sizer::LogSizer;
use raft::Storage as _;
use rangedb_raft_log::{LogChange, LogPosition};
use rangedb_types::ReplicaId;
use std::collections::HashMap;

/// A log of at least this size is truncated before a purge. A smaller log is cheap for the purge to rewrite.
const LARGE_LOG_BYTES: u64 = 128 << 10;

/// What determines how much of the log is kept.
///
/// Invariant: the log after the position of a snapshot is kept until the snapshot is sent.
pub(super) struct LogRetention {
    pub sizer: LogSizer,
    /// The snapshots that are being sent: the index of each, by the id of the receiving replica.
    pub snapshots_sending: HashMap<u64, u64>,
    /// The index after which some member may lack entries, as this or another leader has last announced it.
    pub announced: u64,
    /// The target of the last forced truncation that lagging followers have held back. It stays due until the log
    /// begins there: the purge may copy the entries and not ask again, and `sizer` misses those from before the start.
    deferred_cut: u64,
}

impl LogRetention {
    /// A replica that starts does not know what the others lack, and keeps its whole log until a leader does.
    pub fn keeping_after(truncated: u64) -> Self {
        Self {
            sizer: LogSizer::default(),
            snapshots_sending: HashMap::new(),
            announced: truncated,
            deferred_cut: 0,
        }
    }
}

impl Replica {
    /// Records that a snapshot with this index is being sent to a peer.
    pub fn snapshot_sending(&mut self, to: ReplicaId, index: u64) {
        self.log_retention.snapshots_sending.insert(to.get(), index);
    }

    /// The truncation to write, if it is worthwhile. `durable` is an applied index that is on disk in the data
    /// engine. With `force`, everything that is not needed is truncated. With `keep_for_lagging`, entries that
    /// lagging followers still need are kept, and later calls complete a forced truncation.
    pub fn compaction(
        &mut self,
        durable: u64,
        force: bool,
        keep_for_lagging: bool,
    ) -> Option<LogChange> {
        if self.is_busy() || !self.is_initialised() {
            return None;
        }
        let truncated = self.node.store().truncated;
        let mut limit = durable.min(self.apply.applied.index);
        if let Some(index) = self.log_retention.snapshots_sending.values().min() {
            limit = limit.min(*index);
        }
        let wanted = if force {
            limit
        } else {
            let by_budget = self.log_retention.sizer.truncation_target(
                truncated.index,
                self.min_matched(),
                limit,
                self.options.log_budget,
            );
            by_budget.unwrap_or_default().max(self.log_retention.deferred_cut.min(limit))
        };
        let needed = self.needed_after().filter(|_| keep_for_lagging);
        let target = wanted.min(needed.unwrap_or(u64::MAX));
        if force && target < wanted {
            self.log_retention.deferred_cut = self.log_retention.deferred_cut.max(wanted);
        }
        if target <= truncated.index {
            return None;
        }
        let term = self.node.store().term(target).ok()?;
        let position = LogPosition { index: target, term };
        Some(LogChange::Truncate { replica_id: self.replica_id, position })
    }

    /// The truncation to write before the log store purges its old files, so that the purge need not copy a large log.
    /// A leader keeps the entries that any follower lacks; other replicas do so only with `keep_for_lagging`.
    pub fn compaction_before_purge(
        &mut self,
        durable: u64,
        keep_for_lagging: bool,
    ) -> Option<LogChange> {
        self.large_log_bytes()?;
        self.compaction(durable.min(self.min_matched().unwrap_or(u64::MAX)), true, keep_for_lagging)
    }

    /// The size of the log, if it is at least `LARGE_LOG_BYTES`.
    pub fn large_log_bytes(&self) -> Option<u64> {
        let bytes = self.log_retention.sizer.bytes_after(self.node.store().truncated.index);
        (bytes >= LARGE_LOG_BYTES).then_some(bytes)
    }

    /// True if log compaction should visit this replica again even if `durable` does not grow, for example because a
    /// follower or a snapshot still needs old entries.
    pub fn may_truncate_later(&self, durable: u64) -> bool {
        self.is_busy()
            || self.apply.applied.index < durable
            || self.large_log_bytes().is_some()
            || self.has_deferred_cut()
            || !self.log_retention.snapshots_sending.is_empty()
            || self
                .min_matched()
                .or_else(|| self.needed_after())
                .is_some_and(|index| index < durable)
    }

    /// True if this replica may keep entries up to `durable` for another member. That can end without any entry being
    /// applied. A busy replica counts, because it can neither truncate nor repeat its commit notices.
    pub fn may_keep_log_for_others(&self, durable: u64) -> bool {
        self.is_busy()
            || self.has_deferred_cut()
            || !self.log_retention.snapshots_sending.is_empty()
            || self.needed_after().is_some_and(|index| index < durable)
    }

    fn has_deferred_cut(&self) -> bool {
        self.log_retention.deferred_cut > self.node.store().truncated.index
    }

    /// Call after the change that `compaction` returned was written.
    pub fn log_compacted(&mut self, position: LogPosition) {
        debug_assert!(
            position.index <= self.apply.applied.index,
            "only applied entries are truncated"
        );
        self.log_retention.sizer.record_truncation(position.index);
        self.node.mut_store().truncated = position;
    }

    /// The size of the log that is only needed by lagging followers.
    pub fn bytes_for_lagging_followers(&self) -> u64 {
        let needed = self.needed_after().filter(|needed| *needed < self.last_index());
        needed.map_or(0, |needed| self.log_retention.sizer.bytes_after(needed))
    }

    /// The same as a number of entries. Unlike the size, it includes those from before the start of the process.
    pub fn entries_for_lagging_followers(&self) -> u64 {
        self.needed_after().map_or(0, |needed| self.last_index().saturating_sub(needed))
    }
}
