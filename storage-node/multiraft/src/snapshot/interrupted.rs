//! Snapshots whose stream broke. They are kept for a while, so that the sender can resume them.
//!
//! Each one keeps its slot of the limited number of transfers; a new transfer takes the slot of the oldest interrupted
//! one.

use super::StagedSnapshot;
use super::stage::Staging;
use parking_lot::Mutex;
use rangedb_host::{blocking, boxed};
use rangedb_types::NodeId;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep};

/// The chunks that arrived so far, and the contents of the header.
pub(super) struct InterruptedTransfer {
    pub staging: Staging,
    pub metadata: StagedSnapshot,
    pub slot: OwnedSemaphorePermit,
}

impl InterruptedTransfer {
    /// True if a new stream resumes this transfer: its header describes the same snapshot, and `first_chunk` is the
    /// first chunk that is not staged yet.
    pub fn is_continued_by(&self, header: &StagedSnapshot, first_chunk: u64) -> bool {
        let known = &self.metadata;
        self.staging.chunks_count() == first_chunk
            && known.to_replica == header.to_replica
            && known.from_replica == header.from_replica
            && known.position == header.position
            && known.descriptor == header.descriptor
    }
}

/// Sender and transfer id.
type Key = (NodeId, u64);

/// All interrupted transfers, and the transfers that are being received.
pub(super) struct InterruptedTransfers {
    limit: Duration,
    transfers: Mutex<HashMap<Key, (Instant, InterruptedTransfer)>>,
    active_streams: Mutex<HashMap<Key, usize>>,
}

/// Marks a transfer as being received until it is dropped.
pub(super) struct ActiveStream {
    interrupted: Arc<InterruptedTransfers>,
    key: Key,
}

impl Drop for ActiveStream {
    fn drop(&mut self) {
        let mut active_streams = self.interrupted.active_streams.lock();
        if let Some(streams) = active_streams.get_mut(&self.key) {
            *streams -= 1;
            if *streams == 0 {
                active_streams.remove(&self.key);
            }
        }
    }
}

impl InterruptedTransfers {
    pub fn new(limit: Duration) -> Arc<Self> {
        Arc::new(Self { limit, transfers: Mutex::default(), active_streams: Mutex::default() })
    }

    /// Marks a transfer as being received. If its stream breaks, [`Self::add`] must be called before the mark is
    /// dropped.
    pub fn begin_stream(self: &Arc<Self>, from: NodeId, transfer_id: u64) -> ActiveStream {
        let key = (from, transfer_id);
        *self.active_streams.lock().entry(key).or_default() += 1;
        ActiveStream { interrupted: Arc::clone(self), key }
    }

    /// The number of chunks that are kept of a transfer, and whether it is being received.
    pub fn progress(&self, from: NodeId, transfer_id: u64) -> (u64, bool) {
        let key = (from, transfer_id);
        let is_arriving = self.active_streams.lock().contains_key(&key);
        let transfer = self.transfers.lock();
        (transfer.get(&key).map_or(0, |(_, it)| it.staging.chunks_count()), is_arriving)
    }

    pub fn take(&self, from: NodeId, transfer_id: u64) -> Option<InterruptedTransfer> {
        self.transfers.lock().remove(&(from, transfer_id)).map(|(_, transfer)| transfer)
    }

    /// Keeps a transfer until it is resumed, at most for `limit`.
    pub fn add(self: &Arc<Self>, transfer_id: u64, transfer: InterruptedTransfer) {
        let (key, since) = ((transfer.metadata.from_node, transfer_id), Instant::now());
        let replaced = self.transfers.lock().insert(key, (since, transfer));
        let this = Arc::clone(self);
        tokio::spawn(boxed(async move {
            drop_blocking(replaced.map(|(_, transfer)| transfer));
            sleep(this.limit).await;
            let mut all = this.transfers.lock();
            let is_same = all.get(&key).is_some_and(|(at, _)| *at == since);
            let old = if is_same { all.remove(&key) } else { None };
            drop(all);
            drop_blocking(old.map(|(_, transfer)| transfer));
        }));
    }

    /// Drops the oldest interrupted transfer to free its slot.
    pub fn drop_oldest(&self) {
        let mut all = self.transfers.lock();
        let oldest = all.iter().min_by_key(|(_, (since, _))| *since).map(|(key, _)| *key);
        let old = oldest.and_then(|key| all.remove(&key));
        drop(all);
        if let Some((_, InterruptedTransfer { staging, slot, .. })) = old {
            drop(slot);
            drop(blocking(move || drop(staging)));
        }
    }
}

/// Drops a transfer on a blocking thread, because its folder is deleted with it.
fn drop_blocking(transfer: Option<InterruptedTransfer>) {
    if let Some(transfer) = transfer {
        drop(blocking(move || drop(transfer)));
    }
}
