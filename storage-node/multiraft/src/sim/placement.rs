//! A placement that sends random commands: splits, moves, transfers, merges. Like the real one it knows only what
//! leaders report, and its commands may be delayed.

use super::SimCluster;
use super::clients::{KEYS, key};
use crate::store::handle::{ReplicaHandle, ReplicaStatus};
use crate::store::may_await_merge;
use rangedb_replica::Input;
use rangedb_replica::command::{BoundaryChange, SplitPart, SplitPlan};
use rangedb_replica::membership::ReplicaChangeKind;
use rangedb_types::{
    Epoch, NodeId, Random as _, RangeDescriptor, RangeId, Replica as Member, ReplicaId, ReplicaRole,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of ranges; more splits are not requested.
const RANGES_MAX: usize = 6;
/// Maximum number of keys in one split.
const SPLIT_KEYS_MAX: u64 = 4;
/// Maximum number of merges that are requested at the same time.
const MERGES_MAX: usize = 3;
/// Replicas of a range.
const REPLICAS: usize = 3;

pub(super) type Changes = Vec<(ReplicaChangeKind, Member)>;

/// The decisions of placement.
#[derive(Default)]
pub struct Placement {
    last_range_id: u64,
    last_replica_id: u64,
    ranges: BTreeMap<ReplicaId, RangeId>,
    /// The nodes that each range should have its replicas on.
    target_nodes: BTreeMap<RangeId, BTreeSet<NodeId>>,
    /// Ranges that are to be merged into their left neighbours.
    pub ranges_to_merge: BTreeSet<RangeId>,
}

impl Placement {
    pub fn new_range_id(&mut self) -> RangeId {
        self.last_range_id += 1;
        RangeId(self.last_range_id)
    }

    pub fn new_replica_id(&mut self, range_id: RangeId) -> ReplicaId {
        self.last_replica_id += 1;
        let replica_id = ReplicaId(self.last_replica_id);
        self.ranges.insert(replica_id, range_id);
        replica_id
    }

    /// A plan to split a range with `copies` replicas at the keys with these numbers.
    pub fn split_plan(&mut self, numbers: &[u64], copies: usize) -> SplitPlan {
        let parts = numbers.iter().map(|number| {
            let new_range_id = self.new_range_id();
            let new_replica_ids = (0..copies).map(|_| self.new_replica_id(new_range_id)).collect();
            SplitPart { key: key(*number), new_range_id, new_replica_ids, bytes: 0 }
        });
        SplitPlan { left_bytes: 0, parts: parts.collect() }
    }

    /// Number of range ids that were assigned, whether the ranges were created or not.
    pub fn ranges_made(&self) -> u64 {
        self.last_range_id
    }

    pub fn range_of(&self, replica_id: ReplicaId) -> RangeId {
        self.ranges[&replica_id]
    }
}

pub fn replica_nodes(range: &RangeDescriptor) -> BTreeSet<NodeId> {
    range.replicas.iter().map(|member| member.node_id).collect()
}

impl SimCluster {
    pub(super) fn run_placement(&mut self) {
        self.check_remainders();
        let mut leaders = self.leaders();
        if leaders.is_empty() {
            return;
        }
        let chosen = self.random.below(leaders.len() as u64) as usize;
        let ranges: BTreeSet<_> =
            self.handles().iter().map(|(_, handle)| handle.range_id()).collect();
        // Ranges that are being merged get no commands, except a few delayed ones.
        let merging: BTreeSet<_> = leaders
            .iter()
            .filter_map(|(_, handle)| {
                Some([handle.range_id(), handle.frozen()?.merge_id.left_range_id])
            })
            .flatten()
            .collect();
        let (at, handle) = leaders.swap_remove(chosen);
        if merging.contains(&handle.range_id()) && self.random.below(8) > 0 {
            return;
        }
        match self.random.below(10) {
            0..2 if ranges.len() < RANGES_MAX => self.split(at, &handle),
            2..3 => self.transfer(at, &handle),
            3..4 if self.plan.moves => self.choose_target_nodes(handle.range_id()),
            4..9 if self.plan.moves => self.advance_replica_changes(at, &handle.status()),
            9 if self.plan.merges => self.choose_merge(&ranges),
            _ => {}
        }
    }

    fn split(&mut self, at: usize, handle: &ReplicaHandle) {
        let range = handle.descriptor();
        // The first key may lie outside the range; then the split is refused.
        let mut numbers = vec![self.random.below(KEYS)];
        let more = (1..SPLIT_KEYS_MAX).map(|_| self.random.below(KEYS));
        numbers.extend(more.filter(|number| range.span.contains(&key(*number))));
        numbers.sort_unstable_by_key(|number| key(*number));
        numbers.dedup();
        let Some(running) = &self.nodes[at].running else { return };
        let plan = self.placement.split_plan(&numbers, range.replicas.len());
        let change = BoundaryChange::Split(plan);
        let reply = Box::new(|_| {});
        let input = Input::ChangeBoundary { epoch: range.epoch, change, reply };
        running.store.input(range.range_id, input);
    }

    fn transfer(&mut self, at: usize, handle: &ReplicaHandle) {
        let range = handle.descriptor();
        let member = range.replicas[self.random.below(range.replicas.len() as u64) as usize];
        self.transfer_to(at, range.range_id, member.replica_id);
    }

    pub(super) fn transfer_to(&mut self, at: usize, range_id: RangeId, to: ReplicaId) {
        if let Some(running) = &self.nodes[at].running {
            running.store.input(range_id, Input::TransferLeader { to });
        }
    }

    fn choose_target_nodes(&mut self, range_id: RangeId) {
        let mut nodes: Vec<_> = self.nodes.iter().map(|node| node.id).collect();
        while nodes.len() > REPLICAS {
            let out = self.random.below(nodes.len() as u64) as usize;
            nodes.swap_remove(out);
        }
        self.placement.target_nodes.insert(range_id, nodes.into_iter().collect());
    }

    /// Chooses a range to move to the nodes of its left neighbour and merge into it.
    fn choose_merge(&mut self, ranges: &BTreeSet<RangeId>) {
        let wanted = &mut self.placement.ranges_to_merge;
        wanted.retain(|range_id| ranges.contains(range_id));
        if wanted.len() >= MERGES_MAX {
            let out = self.random.below(2 * MERGES_MAX as u64) as usize;
            let given_up = wanted.iter().nth(out).copied();
            wanted.retain(|range_id| Some(*range_id) != given_up);
        } else {
            let chosen = self.random.below(ranges.len() as u64) as usize;
            wanted.extend(ranges.iter().nth(chosen).filter(|range_id| range_id.get() > 1));
        }
    }

    /// Answers a node's lookups for its removal candidates with the newest range that leaders have reported. Without an
    /// answer the removal is reported again later.
    pub(super) fn confirm_removals(&self, at: usize) {
        let Some(running) = &self.nodes[at].running else { return };
        for (candidate, is_reported) in running.store.take_removal_candidates() {
            let start = candidate.descriptor().span.start.clone();
            let ranges = self.leaders().into_iter().map(|(_, handle)| handle.descriptor());
            let newest = ranges
                .filter(|range| range.span.contains(&start))
                .max_by_key(|range| (range.epoch.version, range.epoch.conf_version));
            if let Some(newest) = newest
                && (is_reported
                    || !may_await_merge(&candidate.descriptor(), candidate.replica_id(), &newest))
            {
                running.store.confirm_removal(candidate.range_id(), (*newest).clone());
            }
        }
    }

    /// The leader of a range's left neighbour, and its node.
    pub(super) fn left_of(&self, right: &RangeDescriptor) -> Option<(usize, Arc<ReplicaHandle>)> {
        let left = |handle: &ReplicaHandle| {
            let range = handle.descriptor();
            !range.span.end.is_empty() && range.span.end == right.span.start
        };
        self.leaders().into_iter().find(|(_, handle)| left(handle))
    }

    /// Requests the next change of replicas on the way to a range's target nodes.
    pub(super) fn advance_replica_changes(&mut self, at: usize, status: &ReplicaStatus) {
        let range = &status.descriptor;
        let range_id = range.range_id;
        if self.placement.ranges_to_merge.contains(&range_id)
            && let Some((_, left)) = self.left_of(range)
        {
            self.placement.target_nodes.insert(range_id, replica_nodes(&left.descriptor()));
        }
        let Some(wanted) = self.placement.target_nodes.get(&range_id).cloned() else { return };
        if range.is_joint() {
            return self.change(at, range_id, range.epoch, Vec::new(), true);
        }
        let Some(changes) = self.next_changes(status, &wanted) else { return };
        self.change(at, range_id, range.epoch, changes, false);
    }

    fn next_changes(
        &mut self,
        status: &ReplicaStatus,
        wanted: &BTreeSet<NodeId>,
    ) -> Option<Changes> {
        let range = &status.descriptor;
        let learners: Vec<_> = range.with_role(ReplicaRole::Learner).copied().collect();
        let leaving: Vec<_> = range
            .with_role(ReplicaRole::Voter)
            .filter(|member| !wanted.contains(&member.node_id))
            .copied()
            .collect();
        if let Some(stray) = learners.iter().find(|member| !wanted.contains(&member.node_id)) {
            self.checker.removals += 1;
            return Some(vec![(ReplicaChangeKind::Remove, *stray)]);
        }
        if let Some(ready) =
            learners.iter().find(|member| status.caught_up.contains(&member.replica_id))
        {
            let mut changes = vec![(ReplicaChangeKind::Promote, *ready)];
            changes.extend(leaving.first().map(|old| (ReplicaChangeKind::Demote, *old)));
            return Some(changes);
        }
        if !learners.is_empty() {
            // Occasionally a learner that does not catch up is removed.
            let given_up = self.random.below(30) == 0;
            return given_up.then(|| vec![(ReplicaChangeKind::Remove, learners[0])]);
        }
        let missing = wanted.iter().find(|node_id| range.replica_on(**node_id).is_none());
        if let Some(node_id) = missing {
            let replica_id = self.placement.new_replica_id(range.range_id);
            let role = ReplicaRole::Learner;
            let learner = Member { replica_id, node_id: *node_id, role };
            return Some(vec![(ReplicaChangeKind::AddLearner, learner)]);
        }
        leaving.first().map(|old| vec![(ReplicaChangeKind::Demote, *old)])
    }

    pub(super) fn change(
        &mut self,
        at: usize,
        range_id: RangeId,
        epoch: Epoch,
        changes: Changes,
        leave_joint: bool,
    ) {
        if let Some(running) = &self.nodes[at].running {
            running.store.input(range_id, Input::ChangeReplicas { epoch, changes, leave_joint });
        }
    }
}
