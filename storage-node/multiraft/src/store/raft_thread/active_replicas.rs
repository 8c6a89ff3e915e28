//! Which replicas of a Raft thread tick, and which quiescent ones are to be woken because the status of a node has
//! changed (`docs/internals/leases.md`).
//!
//! The number woken in one tick is limited: a node that fails takes the leaders of many ranges with it, and waking all
//! their replicas at once would slow down the ranges in use. A replica that receives a request or a message wakes at
//! once.

use super::RaftThread;
use crate::store::IdSet;
use crate::store::metrics;
use rangedb_replica::support::NodeStatus;
use rangedb_types::{MonotonicTime, NodeId, RangeId};
use std::collections::{HashMap, VecDeque};

/// Each tick wakes queued replicas until this many replicas are active.
const ACTIVE_TARGET: usize = 2048;
/// Each tick may wake this many queued replicas even above `ACTIVE_TARGET`. Replicas without a majority stay active,
/// and would otherwise block the queue.
const WAKE_MIN: usize = 256;

/// The active replicas of a Raft thread, and the queue of quiescent ones to wake.
#[derive(Default)]
pub struct ActiveReplicas {
    active: IdSet<RangeId>,
    /// Followers that are no longer bound to a leader, and may have to elect a new one. They are woken before the
    /// replicas in `wake_later`. No replica is in both queues.
    wake_first: VecDeque<RangeId>,
    wake_later: VecDeque<RangeId>,
    queued: IdSet<RangeId>,
    nodes: HashMap<NodeId, NodeStatus>,
    /// This thread's share in the gauges of all replicas and of active ones.
    reported: [i64; 2],
}

impl ActiveReplicas {
    /// Adds the differences to the gauges, which all Raft threads share.
    fn report(&mut self, counts: [usize; 2]) {
        let [all, active] = counts.map(|count| i64::try_from(count).unwrap_or(i64::MAX));
        metrics::REPLICAS.add(all - self.reported[0]);
        metrics::ACTIVE.add(active - self.reported[1]);
        self.reported = [all, active];
    }

    pub fn add_active(&mut self, range_id: RangeId) {
        self.active.insert(range_id);
    }

    pub fn queue_last(&mut self, range_id: RangeId) {
        if self.queued.insert(range_id) {
            self.wake_later.push_back(range_id);
        }
    }

    fn queue_first(&mut self, range_id: RangeId) {
        if self.queued.insert(range_id) {
            self.wake_first.push_back(range_id);
        }
    }

    fn next_to_wake(&mut self) -> Option<RangeId> {
        let range_id = self.wake_first.pop_front().or_else(|| self.wake_later.pop_front())?;
        self.queued.remove(&range_id);
        Some(range_id)
    }
}

impl Drop for ActiveReplicas {
    fn drop(&mut self) {
        self.report([0, 0]);
    }
}

/// Removes this node's own promises from another node's status. Those concern only the followers on this node, so a
/// change in them must not wake its leaders.
fn status_for_leaders(status: NodeStatus) -> NodeStatus {
    NodeStatus { promised: None, has_earlier_promise: false, ..status }
}

impl RaftThread {
    /// Makes a loaded replica quiescent and queues it, so that a restarted node wakes its replicas gradually.
    pub fn start_quiescent(&mut self, range_id: RangeId) {
        if let Some(driver) = self.replicas.get_mut(&range_id) {
            driver.core.start_quiescent();
            self.active_replicas.queue_last(range_id);
        }
    }

    /// Ticks all active replicas.
    pub fn tick(&mut self, now: MonotonicTime) {
        self.queue_affected(now);
        self.wake_queued(now);
        let awake = std::mem::take(&mut self.active_replicas.active);
        metrics::VISITS.inc_by(awake.len() as u64);
        self.active_replicas.active.reserve(awake.len());
        for range_id in awake {
            if let Some(driver) = self.replicas.get_mut(&range_id)
                && !driver.core.is_quiescent()
            {
                driver.tick(now, &self.shared, &mut self.outbound);
                if !driver.core.is_quiescent() {
                    self.active_replicas.add_active(range_id);
                }
                self.schedule(range_id, now);
            }
        }
        self.active_replicas.report([self.replicas.len(), self.active_replicas.active.len()]);
    }

    /// If the status of a node has changed, queues the quiescent replicas that must react: followers that are no longer
    /// bound, and leaders that have a follower on that node.
    fn queue_affected(&mut self, now: MonotonicTime) {
        let (mut is_changed, mut changed_for_leaders) = (false, Vec::new());
        for node_id in self.shared.support.nodes() {
            let status = self.shared.support.status(node_id, now);
            let before = self.active_replicas.nodes.insert(node_id, status).unwrap_or_default();
            is_changed |= before != status;
            if status_for_leaders(before) != status_for_leaders(status) {
                changed_for_leaders.push(node_id);
            }
        }
        if !is_changed {
            return;
        }
        metrics::VISITS.inc_by(self.replicas.len() as u64);
        for (range_id, driver) in self.replicas.iter().filter(|(_, it)| it.core.is_quiescent()) {
            let core = &driver.core;
            let has_follower = |node_id: &NodeId| core.descriptor().replica_on(*node_id).is_some();
            if !core.is_leader() && !core.is_bound(now) {
                self.active_replicas.queue_first(*range_id);
            } else if core.is_leader() && changed_for_leaders.iter().any(has_follower) {
                self.active_replicas.queue_last(*range_id);
            }
        }
    }

    fn wake_queued(&mut self, now: MonotonicTime) {
        let count = ACTIVE_TARGET.saturating_sub(self.active_replicas.active.len()).max(WAKE_MIN);
        for _ in 0..count {
            let Some(range_id) = self.active_replicas.next_to_wake() else { return };
            self.wake(range_id, now);
        }
    }

    /// Wakes a replica, unless it is a bound follower.
    pub(super) fn wake(&mut self, range_id: RangeId, now: MonotonicTime) {
        if let Some(driver) = self.replicas.get_mut(&range_id).filter(|it| !it.core.is_bound(now)) {
            driver.core.wake(now);
            self.active_replicas.add_active(range_id);
            self.check_ready.insert(range_id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_without_its_leader_wakes_first() {
        let mut replicas = ActiveReplicas::default();
        replicas.queue_last(RangeId(1));
        replicas.queue_first(RangeId(2));
        replicas.queue_first(RangeId(1));
        assert_eq!(
            [replicas.next_to_wake(), replicas.next_to_wake(), replicas.next_to_wake()],
            [2, 1, 0].map(some)
        );
    }

    fn some(id: u64) -> Option<RangeId> {
        (id > 0).then_some(RangeId(id))
    }

    #[test]
    fn a_replica_is_queued_once() {
        let mut replicas = ActiveReplicas::default();
        replicas.queue_last(RangeId(1));
        replicas.queue_last(RangeId(1));
        assert_eq!(replicas.wake_later.len(), 1);
    }
}
