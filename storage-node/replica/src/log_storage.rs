//! The storage interface of raft-rs: the replica's log, its hard state, and snapshots for its peers.

use parking_lot::Mutex;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot as RaftSnapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use rangedb_engine::Snapshot;
use rangedb_raft_log::{LogError, LogPosition, LogState, RaftLog};
use rangedb_types::{RangeDescriptor, ReplicaId};
use std::sync::Arc;

/// The data of a range at one position of its log, for a peer that needs a snapshot.
pub struct SnapshotData {
    pub position: LogPosition,
    pub descriptor: Arc<RangeDescriptor>,
    pub data: Arc<dyn Snapshot>,
}

/// Takes snapshots of the applied state. It must not block.
pub trait SnapshotSource: Send {
    /// `None` if a snapshot is temporarily unavailable.
    ///
    /// Fails if the data engine cannot be read. raft-rs panics on this error, which ends the process.
    fn take(&self) -> Result<Option<SnapshotData>, String>;
}

/// The storage of one replica as raft-rs sees it.
pub struct LogStorage {
    replica_id: ReplicaId,
    log: Arc<dyn RaftLog>,
    source: Box<dyn SnapshotSource>,
    pub(crate) hard_state: HardState,
    pub(crate) conf_state: ConfState,
    /// The bounds of the log. The core moves them after the log store was changed.
    pub(crate) truncated: LogPosition,
    pub(crate) last: LogPosition,
    /// The newest snapshot that Raft has requested. The host takes it when it sends the MsgSnapshot.
    prepared: Mutex<Option<SnapshotData>>,
}

impl LogStorage {
    /// `conf_state` is the configuration as of the applied index.
    pub fn new(
        replica_id: ReplicaId,
        log: Arc<dyn RaftLog>,
        source: Box<dyn SnapshotSource>,
        state: LogState,
        conf_state: ConfState,
    ) -> Result<Self, LogError> {
        let mut storage = Self {
            replica_id,
            log,
            source,
            hard_state: state.hard_state,
            conf_state,
            truncated: state.truncated,
            last: state.truncated,
            prepared: Mutex::new(None),
        };
        if state.last_index > state.truncated.index {
            let term = storage.read_term(state.last_index)?;
            storage.last = LogPosition { index: state.last_index, term };
        }
        Ok(storage)
    }

    /// Takes the snapshot for the MsgSnapshot with this index.
    pub fn take_snapshot(&self, index: u64) -> Option<SnapshotData> {
        self.prepared.lock().take_if(|snapshot| snapshot.position.index == index)
    }

    fn read_term(&self, index: u64) -> Result<u64, LogError> {
        let entries = self.log.entries(self.replica_id, index, index + 1, u64::MAX)?;
        entries.first().map(|entry| entry.term).ok_or_else(|| LogError::Damaged {
            replica_id: self.replica_id,
            detail: format!("entry {index} is missing"),
        })
    }
}

impl Storage for LogStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.truncated.index {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last.index + 1 {
            return Err(StorageError::Unavailable.into());
        }
        if low >= high {
            return Ok(Vec::new());
        }
        let bytes_max = max_size.into().unwrap_or(u64::MAX);
        match self.log.entries(self.replica_id, low, high, bytes_max) {
            // `can_async` identifies a read for a follower. Reporting damaged entries as compacted makes raft-rs send
            // that follower a snapshot instead.
            Err(LogError::Damaged { .. }) if context.can_async() => {
                Err(StorageError::Compacted.into())
            }
            entries => entries.map_err(storage_error),
        }
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.truncated.index {
            return Ok(self.truncated.term);
        }
        if index == self.last.index {
            return Ok(self.last.term);
        }
        if index < self.truncated.index {
            return Err(StorageError::Compacted.into());
        }
        if index > self.last.index {
            return Err(StorageError::Unavailable.into());
        }
        match self.read_term(index) {
            // A damaged entry below the commit index is reported as compacted. raft-rs copes with that, because the log
            // may be truncated there at any time.
            Err(LogError::Damaged { .. }) if index < self.hard_state.commit => {
                Err(StorageError::Compacted.into())
            }
            term => term.map_err(storage_error),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.truncated.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last.index)
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<RaftSnapshot> {
        let data = self.source.take().map_err(|text| StorageError::Other(text.into()))?;
        let data = data
            .filter(|data| data.position.index >= request_index.max(self.truncated.index))
            .ok_or(StorageError::SnapshotTemporarilyUnavailable)?;
        let mut snapshot = RaftSnapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = data.position.index;
        metadata.term = data.position.term;
        metadata.set_conf_state(super::membership::conf_state(&data.descriptor.replicas));
        *self.prepared.lock() = Some(data);
        Ok(snapshot)
    }
}

fn storage_error(error: LogError) -> raft::Error {
    match error {
        LogError::Truncated { .. } => StorageError::Compacted.into(),
        other => raft::Error::Store(StorageError::Other(Box::new(other))),
    }
}
