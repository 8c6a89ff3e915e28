//! Keeps the logs of one process out of each other's read cache.
//!
//! raft-engine caches the last block that a thread has read, by its file number, offset and size, but not by its engine.
//! The nodes of `dev` write similar logs and share a pool of threads, so one would get the entries of another.
//! Invariant: a thread reads for one log only. A process with one log never starts a thread here.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

static NEXT_ID: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// The log whose blocks this thread may have cached.
    static OWNER: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Identifies an open log.
pub(super) struct CacheOwner(u64);

impl CacheOwner {
    pub(super) fn new() -> Self {
        Self(NEXT_ID.fetch_add(1, Ordering::Relaxed))
    }

    /// Runs calls that read entries: on this thread, unless it has read for another log.
    pub(super) fn run<T: Send>(&self, read: impl FnOnce() -> T + Send) -> T {
        if OWNER.get().is_none_or(|owner| owner == self.0) {
            OWNER.set(Some(self.0));
            return read();
        }
        std::thread::scope(|scope| scope.spawn(read).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

#[cfg(test)]
mod tests {
    use crate::{EngineLog, LogChange, LogWrite, RaftLog as _, RaftLogSettings};
    use raft::eraftpb::Entry;
    use rangedb_types::ReplicaId;

    #[test]
    fn a_thread_that_reads_two_logs_gets_the_entries_of_each() {
        for data in [b"first", b"other"] {
            let (folder, replica_id) = (tempfile::tempdir().unwrap(), ReplicaId(1));
            let log = EngineLog::open(folder.path(), &RaftLogSettings::default()).unwrap();
            let mut entry = Entry::default();
            (entry.index, entry.term, entry.data) = (1, 1, data.to_vec().into());
            let changes = vec![LogChange::Append { replica_id, entries: vec![entry.clone()] }];
            log.write(LogWrite { changes }, true).unwrap();
            assert_eq!(log.entries(replica_id, 1, 2, u64::MAX).unwrap(), [entry]);
        }
    }
}
