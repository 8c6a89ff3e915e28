//! What the frames of other nodes show about them: liveness, disk state, and contact with placement.

use parking_lot::RwLock;
use rangedb_service::disk::SharedDiskState;
use rangedb_types::{DiskState, MonotonicTime, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

#[derive(Default)]
struct PeerRecord {
    last_frame_micros: AtomicU64,
    /// The last election timeout, different from this node's, that the node reported; 0 if there was none.
    timeout_ms: AtomicU64,
    disk: SharedDiskState,
    reaches_placement: AtomicBool,
}

/// The last reported state of every node of this cluster that has sent a frame, and this node's own disk state.
#[derive(Default)]
pub struct PeerStates {
    peers: RwLock<BTreeMap<NodeId, PeerRecord>>,
    own_disk: Arc<SharedDiskState>,
    /// The disk of some other node is full. Kept as a flag because every write checks it.
    any_full: AtomicBool,
}

impl PeerStates {
    /// Records that a frame of a node arrived.
    pub fn record_frame(&self, node_id: NodeId, now: MonotonicTime) {
        if let Some(peer) = self.peers.read().get(&node_id) {
            peer.last_frame_micros.fetch_max(micros(now), Ordering::Relaxed);
            return;
        }
        let mut peers = self.peers.write();
        peers
            .entry(node_id)
            .or_default()
            .last_frame_micros
            .fetch_max(micros(now), Ordering::Relaxed);
    }

    /// Stores the disk state that a node reported.
    pub fn set_disk_state(&self, node_id: NodeId, state: DiskState) {
        let peers = self.peers.read();
        let Some(peer) = peers.get(&node_id).filter(|peer| peer.disk.state() != state) else {
            return;
        };
        peer.disk.set(state, false);
        let any = peers.values().any(|peer| peer.disk.state() >= DiskState::Full);
        self.any_full.store(any, Ordering::Relaxed);
    }

    /// Stores whether a node reported that it reaches placement's leader.
    pub fn set_reaches_placement(&self, node_id: NodeId, reaches: bool) {
        if let Some(peer) = self.peers.read().get(&node_id) {
            peer.reaches_placement.store(reaches, Ordering::Relaxed);
        }
    }

    /// The nodes whose last frame reported that they reach placement's leader.
    pub fn reaching_placement(&self) -> Vec<NodeId> {
        self.nodes_with(|peer| peer.reaches_placement.load(Ordering::Relaxed))
    }

    /// The disk state of this node.
    pub const fn own_disk(&self) -> &Arc<SharedDiskState> {
        &self.own_disk
    }

    pub fn is_any_disk_full(&self) -> bool {
        self.any_full.load(Ordering::Relaxed) || self.own_disk.state() >= DiskState::Full
    }

    /// The last known disk state of another node.
    pub fn disk_of(&self, node_id: NodeId) -> DiskState {
        self.peers.read().get(&node_id).map(|peer| peer.disk.state()).unwrap_or_default()
    }

    /// Stores an election timeout, different from this node's, that a node reported. True if it is not the one the
    /// node reported before.
    pub fn is_new_election_timeout(&self, node_id: NodeId, timeout_ms: u64) -> bool {
        let peers = self.peers.read();
        let last = peers.get(&node_id).map(|it| it.timeout_ms.swap(timeout_ms, Ordering::Relaxed));
        last.is_some_and(|last| last != timeout_ms)
    }

    /// The nodes whose last frame arrived at a time that `is_recent` accepts. Frames that report a stall do not count.
    pub fn last_heard(&self, is_recent: impl Fn(MonotonicTime) -> bool) -> Vec<NodeId> {
        self.nodes_with(|peer| {
            let micros = peer.last_frame_micros.load(Ordering::Relaxed);
            is_recent(MonotonicTime(Duration::from_micros(micros)))
        })
    }

    fn nodes_with(&self, holds: impl Fn(&PeerRecord) -> bool) -> Vec<NodeId> {
        self.peers.read().iter().filter(|(_, peer)| holds(peer)).map(|(id, _)| *id).collect()
    }
}

fn micros(time: MonotonicTime) -> u64 {
    u64::try_from(time.0.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_full_until_it_has_space() {
        let (peers, node) = (PeerStates::default(), NodeId(3));
        peers.set_disk_state(node, DiskState::Full);
        assert!(!peers.is_any_disk_full(), "the node has sent no frame");
        peers.record_frame(node, MonotonicTime::default());
        peers.set_disk_state(node, DiskState::Full);
        assert!(peers.is_any_disk_full() && peers.disk_of(node) == DiskState::Full);
        peers.set_disk_state(node, DiskState::Tight);
        assert!(!peers.is_any_disk_full());
        peers.own_disk().set(DiskState::Critical, true);
        assert!(peers.is_any_disk_full());
    }

    #[test]
    fn a_different_election_timeout_is_new_once() {
        let (peers, node) = (PeerStates::default(), NodeId(3));
        assert!(!peers.is_new_election_timeout(node, 200), "the node has sent no frame");
        peers.record_frame(node, MonotonicTime::default());
        let is_new = [200, 200, 500, 500].map(|ms| peers.is_new_election_timeout(node, ms));
        assert_eq!(is_new, [true, false, true, false]);
    }
}
