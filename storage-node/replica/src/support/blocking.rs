//! For how long the Raft threads of this node and of the others have been blocked recently, usually by their disks
//! (`docs/internals/slow-disks.md`). No promise and no lease depends on these times.

use super::{Peer, SupportTable};
use rangedb_types::slow_disk::{is_clearly_slower, time_of_fastest, tolerated_stall};
use rangedb_types::{MonotonicTime, NodeId};
use std::time::Duration;

/// A range with three replicas needs two other nodes to work without this one.
const SUCCESSORS_MIN: usize = 2;

impl SupportTable {
    /// Sets the time that the frames of this node report.
    pub fn set_blocked_time(&self, time: Duration) {
        self.state.lock().blocked = time;
    }

    /// The wait for its disk after which this node is clearly slower than most of the nodes that are in contact.
    pub fn tolerated_stall(&self, now: MonotonicTime) -> Duration {
        let state = self.state.lock();
        let times: Vec<_> = state.peers.values().filter_map(|it| self.blocked(it, now)).collect();
        let count = SUCCESSORS_MIN.max(times.len() / 2 + 1);
        tolerated_stall(times, count)
    }

    /// True if a node in contact is not clearly faster than one that was blocked for this time.
    pub fn has_peer_as_slow(&self, time: Duration, now: MonotonicTime) -> bool {
        let state = self.state.lock();
        let mut times = state.peers.values().filter_map(|peer| self.blocked(peer, now));
        times.any(|other| !is_clearly_slower(time, other))
    }

    /// The blocked time of this node, or that of the fastest `count` of the `others` if that is longer.
    pub(crate) fn blocked_time_with(
        &self,
        others: impl Iterator<Item = NodeId> + Clone,
        count: usize,
        now: MonotonicTime,
    ) -> Duration {
        let state = self.state.lock();
        let times = others.filter_map(|node_id| self.blocked(state.peers.get(&node_id)?, now));
        // The usual case allocates nothing.
        if times.clone().all(|time| time.is_zero()) {
            return state.blocked;
        }
        time_of_fastest(times.collect(), count).unwrap_or_default().max(state.blocked)
    }

    /// `None` if the node is not in contact.
    fn blocked(&self, peer: &Peer, now: MonotonicTime) -> Option<Duration> {
        let (time, at) = peer.blocked?;
        (now.since(at) < self.options.election_timeout()).then_some(time)
    }
}
