//! What the recovery of a range without a majority needs from a replica. See docs/internals/recovery.md.

use super::Replica;
use rangedb_raft_log::LogPosition;
use rangedb_types::MonotonicTime;

impl Replica {
    /// Ends this replica's part in its group: its log never changes again, and it neither leads nor votes. It still
    /// applies the entries that it knows to be committed. Must not be called while `is_busy`.
    pub fn seal(&mut self, now: MonotonicTime) {
        self.wake(now);
        self.renounce_binding();
        let term = self.term();
        self.node.raft.become_follower(term, raft::INVALID_ID);
        self.sealed = true;
    }

    pub const fn is_sealed(&self) -> bool {
        self.sealed
    }

    /// The position of the last log entry.
    pub fn last_position(&self) -> LogPosition {
        LogPosition { index: self.last_index(), term: self.node.raft.raft_log.last_term() }
    }

    /// True if nothing more is applied unless the commit index grows. Unlike `is_all_applied`, this includes entries
    /// that the next `ready` would hand over.
    pub fn has_applied_commit_index(&self) -> bool {
        self.is_apply_blocked() || self.apply.applied.index >= self.node.raft.raft_log.committed
    }

    /// Commits the log up to an index that this replica had applied before a restart.
    pub fn restore_commit_index(&mut self, index: u64) {
        let log = &mut self.node.raft.raft_log;
        if index <= log.persisted {
            log.commit_to(index);
        }
    }
}
