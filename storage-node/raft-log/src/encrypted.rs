//! Encrypts the payloads of entries (`docs/operate/encryption.md`).
//!
//! The cipher is not in raft-engine's file system: its files are recycled and filled with zeros, which would reuse a key
//! stream and put it on disk. Invariant: a payload decrypts only in the replica, index and term that it was written for.
//! Terms, votes, indexes and the contexts of entries hold no data of users, and stay readable.

use super::{LogChange, LogError, LogState, LogWrite, RaftLog};
use delegate::delegate;
use raft::eraftpb::Entry;
use rangedb_encryption::Keyring;
use rangedb_types::ReplicaId;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A [`RaftLog`] that stores encrypted entries in another one.
pub struct EncryptedLog {
    log: Arc<dyn RaftLog>,
    keyring: Keyring,
    failed_decryptions: AtomicU64,
}

impl EncryptedLog {
    pub const fn new(log: Arc<dyn RaftLog>, keyring: Keyring) -> Self {
        Self { log, keyring, failed_decryptions: AtomicU64::new(0) }
    }
}

fn context(replica_id: ReplicaId, entry: &Entry) -> [[u8; 8]; 3] {
    [replica_id.get(), entry.index, entry.term].map(u64::to_be_bytes)
}

impl RaftLog for EncryptedLog {
    fn write(&self, mut batch: LogWrite, sync: bool) -> Result<(), LogError> {
        for change in &mut batch.changes {
            let LogChange::Append { replica_id, entries } = change else { continue };
            for entry in entries {
                let context = context(*replica_id, entry);
                entry.data = self.keyring.seal(context.as_flattened(), &entry.data).into();
            }
        }
        self.log.write(batch, sync)
    }

    /// `bytes_max` counts the entries with their envelopes.
    fn entries(
        &self,
        replica_id: ReplicaId,
        low: u64,
        high: u64,
        bytes_max: u64,
    ) -> Result<Vec<Entry>, LogError> {
        let mut entries = self.log.entries(replica_id, low, high, bytes_max)?;
        for entry in &mut entries {
            match self.keyring.open(context(replica_id, entry).as_flattened(), &entry.data) {
                Ok(data) => entry.data = data.into(),
                Err(error) => {
                    self.failed_decryptions.fetch_add(1, Ordering::Relaxed);
                    let detail = format!("entry {}: {error}", entry.index);
                    return Err(LogError::Damaged { replica_id, detail });
                }
            }
        }
        Ok(entries)
    }

    fn checksum_errors(&self) -> u64 {
        self.log.checksum_errors() + self.failed_decryptions.load(Ordering::Relaxed)
    }

    delegate! {
        to self.log {
            fn take_mean_sync_time(&self) -> Option<Duration>;
            fn load(&self, replica_id: ReplicaId) -> Result<Option<LogState>, LogError>;
            fn replicas(&self) -> Vec<ReplicaId>;
            fn purge(&self) -> Result<Vec<ReplicaId>, LogError>;
            fn size_bytes(&self) -> u64;
            fn reserve_space(&self, bytes: u64);
            fn is_waiting_for_space(&self) -> bool;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EngineLog, RaftLogSettings};

    fn append(log: &dyn RaftLog, replica_id: ReplicaId, entries: Vec<Entry>) {
        let changes = vec![LogChange::Append { replica_id, entries }];
        log.write(LogWrite { changes }, true).unwrap();
    }

    #[test]
    fn entries_are_stored_encrypted_and_bound_to_their_replica() {
        let folder = tempfile::tempdir().unwrap();
        let stored: Arc<dyn RaftLog> =
            Arc::new(EngineLog::open(folder.path(), &RaftLogSettings::default()).unwrap());
        let log = EncryptedLog::new(Arc::clone(&stored), Keyring::random());
        let entry = |index, data: &[u8]| {
            let mut entry = Entry::default();
            (entry.index, entry.term, entry.data) = (index, 1, data.to_vec().into());
            entry
        };
        let entries = vec![entry(1, b""), entry(2, b"ann smith")];
        append(&log, ReplicaId(1), entries.clone());
        assert_eq!(log.entries(ReplicaId(1), 1, 3, u64::MAX).unwrap(), entries);

        let sealed = stored.entries(ReplicaId(1), 1, 3, u64::MAX).unwrap();
        assert!(!sealed[1].data.starts_with(b"ann smith"));
        append(&*stored, ReplicaId(2), sealed);
        let moved = log.entries(ReplicaId(2), 1, 3, u64::MAX);
        assert!(matches!(moved, Err(LogError::Damaged { .. })), "{moved:?}");
        assert_eq!(log.checksum_errors(), 1);
    }
}
