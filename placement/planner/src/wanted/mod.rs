//! Steps a range towards the placement that an administrator's job wants.
//!
//! This module decides whether the job is done, has to wait or has become impossible. The health of replicas, the
//! budget for copies and the order of steps (`steps`) are those of every plan.

mod merge;
mod move_replica;

use crate::budget::Budget;
use crate::cluster::Cluster;
use crate::{ClusterView, Policy, RangeView, SplitAt, Step, TransferRefusal, can_transfer};
use rangedb_types::{NodeId, RangeId, ReplicaRole};
use std::collections::HashMap;

/// The result that a job wants for its range. `version` is that of the range at the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wanted {
    Split { at: SplitAt, version: u64 },
    Merge { right: RangeId, version: u64 },
    Move { from: NodeId, to: NodeId },
    TransferLeader { to: NodeId },
}

/// What a job does in this round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// The range is as requested.
    Done,
    /// The job cannot succeed any more.
    Failed(String),
    /// Run this step. The range is that of the job, or the right one of a merge.
    Run { range_id: RangeId, step: Step },
    /// Wait, and let no planned operator change the job's ranges.
    WaitLocked(String),
    /// Wait, and let planned operators change the job's ranges.
    WaitUnlocked(String),
}

/// Plans the jobs of one round.
pub struct JobPlanner<'a> {
    view: &'a ClusterView,
    cluster: Cluster<'a>,
    budget: Budget,
    positions: HashMap<RangeId, usize>,
    has_gap: bool,
}

impl<'a> JobPlanner<'a> {
    /// `has_gap` is true if some keys belong to no range of the view.
    pub fn new(view: &'a ClusterView, policy: &Policy, has_gap: bool) -> Self {
        let mut cluster = Cluster::of(view, 0);
        // A job may need a leader on a slow or full disk.
        for node in &mut cluster.nodes {
            (node.is_slow, node.is_full) = (false, false);
        }
        let budget = Budget::of(view, &cluster, policy);
        let positions =
            view.ranges.iter().map(|range| range.descriptor.range_id).zip(0..).collect();
        Self { view, cluster, budget, positions, has_gap }
    }

    /// A job neither changes nor locks a range that has to be split for damage.
    pub fn next_step(&self, range_id: RangeId, wanted: &Wanted) -> NextStep {
        let next = self.step_towards(range_id, wanted);
        let other = match (&next, wanted) {
            (NextStep::Done | NextStep::Failed(_) | NextStep::WaitUnlocked(_), _) => return next,
            (_, Wanted::Merge { right, .. }) => *right,
            (NextStep::Run { range_id, .. }, _) => *range_id,
            (NextStep::WaitLocked(_), _) => range_id,
        };
        let mut ranges = [range_id, other].into_iter().filter_map(|id| self.range(id));
        if ranges.any(|range| range.splits_for_damage) {
            return NextStep::WaitUnlocked("damaged keys must be split off first".to_owned());
        }
        next
    }

    fn step_towards(&self, range_id: RangeId, wanted: &Wanted) -> NextStep {
        let mut range = self.range(range_id);
        if let Wanted::Split { at: SplitAt::Key(key), .. } = wanted {
            // Another split or a merge may have moved the key to another range.
            let ends_at_key = range.is_some_and(|range| range.descriptor.span.end == *key);
            range = self.range_at(key);
            if ends_at_key || range.is_some_and(|range| range.descriptor.span.start == *key) {
                return NextStep::Done;
            }
        }
        let Some(range) = range else {
            return self.missing_range(
                "the range no longer exists; it was merged into its left neighbour".to_owned(),
            );
        };
        if range.leader.is_none() {
            return NextStep::WaitLocked("the range's leader is unknown".to_owned());
        }
        if let Wanted::Merge { right, version } = *wanted {
            return merge::next_step(range, right, version, self);
        }
        if let Wanted::Split { at: SplitAt::Size | SplitAt::Load, version } = *wanted
            && range.descriptor.epoch.version > version
        {
            return NextStep::Done;
        }
        if range.merging.is_some() || self.right_neighbour_is_frozen_for(range) {
            return NextStep::WaitUnlocked("a merge of the range must end first".to_owned());
        }
        match wanted {
            Wanted::Split { at, .. } => split(range, at),
            Wanted::Move { from, to } => move_replica::next_step(range, *from, *to, self),
            Wanted::TransferLeader { to } => transfer_leader(range, *to, self),
            Wanted::Merge { .. } => NextStep::WaitUnlocked(String::new()),
        }
    }

    /// Counts a copy of the range that begins in this round.
    pub fn count_copy(&mut self, range: &RangeView, to: NodeId) {
        self.budget.reserve(range, to);
    }

    pub fn has_lost_replica(&self, range_id: RangeId) -> bool {
        self.range(range_id).is_some_and(|range| {
            range.descriptor.replicas.iter().any(|replica| self.cluster.is_lost(replica.node_id))
        })
    }

    pub fn range(&self, range_id: RangeId) -> Option<&'a RangeView> {
        self.positions.get(&range_id).map(|position| &self.view.ranges[*position])
    }

    /// Fails a job that does not find a range, unless the range may come back: the right part of a split replaces the
    /// whole range in the map until the left part is reported too.
    fn missing_range(&self, why: String) -> NextStep {
        if self.has_gap {
            return NextStep::WaitUnlocked("a range has not been reported yet".to_owned());
        }
        NextStep::Failed(why)
    }

    /// Waits until a replica of the range may lead. One on a draining node never may, so the drain must go on.
    fn wait_for_successor(&self, range: &RangeView, why: String) -> NextStep {
        let mut nodes =
            range.descriptor.replicas.iter().filter_map(|it| self.cluster.get(it.node_id));
        if nodes.any(|node| node.view.draining) {
            return NextStep::WaitUnlocked(why);
        }
        NextStep::WaitLocked(why)
    }

    /// The next range in key order.
    fn right_of(&self, range: &RangeView) -> Option<&'a RangeView> {
        let position = self.positions.get(&range.descriptor.range_id)?;
        self.view.ranges.get(position + 1)
    }

    /// The range that contains a key.
    fn range_at(&self, key: &[u8]) -> Option<&'a RangeView> {
        let after = self.view.ranges.partition_point(|range| *range.descriptor.span.start <= *key);
        self.view.ranges[..after].last().filter(|range| range.descriptor.span.contains(key))
    }

    /// True if the right neighbour of the range is frozen to be merged into it.
    fn right_neighbour_is_frozen_for(&self, range: &RangeView) -> bool {
        let intent = self.right_of(range).and_then(|right| right.merging);
        intent.is_some_and(|intent| intent.left_range_id == range.descriptor.range_id)
    }
}

fn split(range: &RangeView, at: &SplitAt) -> NextStep {
    let descriptor = &range.descriptor;
    if descriptor.is_joint() {
        return NextStep::WaitUnlocked(
            "a change of the range's replicas must end first".to_owned(),
        );
    }
    let mut learners = descriptor.with_role(ReplicaRole::Learner);
    if learners.any(|learner| !range.caught_up.contains(&learner.replica_id)) {
        return NextStep::WaitUnlocked("a learner of the range must catch up first".to_owned());
    }
    NextStep::Run { range_id: descriptor.range_id, step: Step::Split { at: at.clone() } }
}

fn transfer_leader(range: &RangeView, to: NodeId, planner: &JobPlanner<'_>) -> NextStep {
    if range.leader == Some(to) {
        return NextStep::Done;
    }
    match can_transfer(range, to, planner.view) {
        Ok(()) => {
            let replica =
                range.descriptor.replica_on(to).expect("`can_transfer` requires a replica");
            let step = Step::TransferLeader { to: *replica };
            NextStep::Run { range_id: range.descriptor.range_id, step }
        }
        Err(
            refusal @ (TransferRefusal::Down(_)
            | TransferRefusal::NotCaughtUp { .. }
            | TransferRefusal::Changing(_)),
        ) => NextStep::WaitUnlocked(refusal.to_string()),
        Err(refusal) => NextStep::Failed(refusal.to_string()),
    }
}
