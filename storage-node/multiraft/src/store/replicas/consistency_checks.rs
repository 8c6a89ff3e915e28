//! Checksums of a replica's contents, which consistency checks compare between replicas.

use parking_lot::Mutex;
use rangedb_types::{RangeDescriptor, ReplicaId};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Maximum number of checks and of checksums that are kept.
const RESULTS_MAX: usize = 8;
/// Maximum number of checksums of a node that wait to be compared.
pub(crate) const UNCOMPARED_MAX: usize = 1024;

/// The checksum of one replica's contents at one log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChecksumResult {
    pub applied_index: u64,
    pub checksum: u64,
    pub entries: u64,
}

/// A checksum that a replica of this node has computed.
#[derive(Clone, Debug)]
pub struct ComputedChecksum {
    pub check_id: u64,
    pub replica_id: ReplicaId,
    /// The range's descriptor at the log index of the check.
    pub range: Arc<RangeDescriptor>,
    pub result: ChecksumResult,
}

/// The consistency checks that one replica has applied.
#[derive(Default)]
pub struct ConsistencyChecks {
    /// Ids and log indexes of the checks that this replica has applied.
    begun: Mutex<VecDeque<(u64, u64)>>,
    results: Mutex<VecDeque<(u64, ChecksumResult)>>,
    added: Notify,
}

impl ConsistencyChecks {
    /// Registers a check that the replica has applied.
    pub fn begin(&self, check_id: u64, index: u64) {
        let mut begun = self.begun.lock();
        if begun.len() >= RESULTS_MAX {
            begun.pop_front();
        }
        begun.push_back((check_id, index));
    }

    /// The log index of a check that this replica has applied.
    pub fn index_of(&self, check_id: u64) -> Option<u64> {
        let begun = self.begun.lock();
        begun.iter().find(|(id, _)| *id == check_id).map(|(_, index)| *index)
    }

    pub fn add(&self, check_id: u64, result: ChecksumResult) {
        let mut results = self.results.lock();
        if results.len() >= RESULTS_MAX {
            results.pop_front();
        }
        results.push_back((check_id, result));
        drop(results);
        self.added.notify_waiters();
    }

    fn find(&self, check_id: u64) -> Option<ChecksumResult> {
        let results = self.results.lock();
        results.iter().find(|(id, _)| *id == check_id).map(|(_, result)| *result)
    }

    pub async fn wait(&self, check_id: u64, limit: Duration) -> Option<ChecksumResult> {
        let deadline = tokio::time::Instant::now() + limit;
        loop {
            let added = self.added.notified();
            if let Some(result) = self.find(check_id) {
                return Some(result);
            }
            if tokio::time::timeout_at(deadline, added).await.is_err() {
                return self.find(check_id);
            }
        }
    }
}
