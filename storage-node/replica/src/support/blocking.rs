//! For how long the Raft threads of this node and of the others have been blocked recently, usually by their disks
//! (`docs/internals/slow-disks.md`). No promise and no lease depends on these times.

use super::{Peer, SupportTable};
use rangedb_types::slow_disk::{is_clearly_slower, time_of_fastest, tolerated_stall};
use rangedb_types::{MonotonicTime, NodeId};
use std::time::Duration;

/// At least this many other nodes must be faster before this node gives up its leaderships: a range with three replicas
/// needs two other nodes to work without this one.
const SUCCESSORS_MIN: usize = 2;

impl SupportTable {
    /// Sets for how long this node's Raft threads were recently blocked. Every outgoing frame reports that time.
    pub fn set_blocked_time(&self, time: Duration) {
        self.state.lock().blocked = time;
    }

    /// How long this node may wait for its disk before it counts as clearly slower than most nodes in contact.
    pub fn tolerated_stall(&self, now: MonotonicTime) -> Duration {
        let state = self.state.lock();
        let times: Vec<_> = state.peers.values().filter_map(|it| self.blocked(it, now)).collect();
        let count = SUCCESSORS_MIN.max(times.len() / 2 + 1);
        tolerated_stall(times, count)
    }

    /// True if some node in contact is about as slow as a node that was blocked for `time`, or slower.
    pub fn has_peer_as_slow(&self, time: Duration, now: MonotonicTime) -> bool {
        let state = self.state.lock();
        let mut times = state.peers.values().filter_map(|peer| self.blocked(peer, now));
        times.any(|other| !is_clearly_slower(time, other))
    }

    /// Estimates how long slow disks delay a majority that consists of this node and the `count` fastest of `others`:
    /// the longest time for which a Raft thread of one of those nodes was recently blocked.
    pub(crate) fn blocked_time_with(
        &self,
        others: impl Iterator<Item = NodeId> + Clone,
        count: usize,
        now: MonotonicTime,
    ) -> Duration {
        let state = self.state.lock();
        let times = others.filter_map(|node_id| self.blocked(state.peers.get(&node_id)?, now));
        // Usually no other node is blocked, and the allocation below can be avoided.
        if times.clone().all(|time| time.is_zero()) {
            return state.blocked;
        }
        time_of_fastest(times.collect(), count).unwrap_or_default().max(state.blocked)
    }

    /// The blocked time that a peer last reported; `None` if that report is an election timeout old.
    fn blocked(&self, peer: &Peer, now: MonotonicTime) -> Option<Duration> {
        let (time, at) = peer.blocked?;
        (now.since(at) < self.options.election_timeout()).then_some(time)
    }
}
