//! Merges: placement moves two neighbouring ranges to the same nodes, the node that leads both executes the steps, and
//! interrupted merges are completed or aborted.

use super::SimCluster;
use super::placement::replica_nodes;
use crate::merge::is_freeze_replicated;
use crate::merge::thaw::{AppliedProbe, PROBE, ThawStep, is_past_merge, next_thaw_step};
use crate::store::handle::ReplicaHandle;
use parking_lot::Mutex;
use rangedb_replica::apply::Freeze;
use rangedb_replica::command::{BoundaryChange, MergeId, MergePlan};
use rangedb_replica::membership::ReplicaChangeKind;
use rangedb_replica::merge::merge;
use rangedb_replica::{Input, ProposeError};
use rangedb_types::{
    Epoch, MonotonicClock as _, MonotonicTime, Random as _, RangeDescriptor, RangeId,
    Replica as Member, ReplicaRole,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Maximum time for the replicas to receive the freeze.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a proposal; `None` while it is pending.
pub(super) type Answer = Arc<Mutex<Option<Result<(), ProposeError>>>>;

/// One merge that a node executes.
struct OngoingMerge {
    at: usize,
    incarnation: u64,
    left: RangeId,
    left_epoch: Epoch,
    right: Arc<RangeDescriptor>,
    merge_id: MergeId,
    begun: MonotonicTime,
    step: Step,
}

enum Step {
    Freezing(Answer),
    Waiting(Freeze),
    Merging(Answer),
}

type SharedProbe = Arc<Mutex<Option<AppliedProbe>>>;

/// The merges in progress. A merge ends when its node crashes.
#[derive(Default)]
pub struct OngoingMerges {
    merges: Vec<OngoingMerge>,
    /// By node, its incarnation and frozen range.
    probes: BTreeMap<(usize, u64, RangeId), SharedProbe>,
}

impl SimCluster {
    pub(super) fn advance_merges(&mut self) {
        match self.random.below(4) {
            0 => self.begin_merges(),
            1 => self.abort_merges(),
            _ => {
                let merges = std::mem::take(&mut self.merging.merges);
                let still: Vec<_> =
                    merges.into_iter().filter_map(|merge| self.next_step(merge)).collect();
                self.merging.merges.extend(still);
            }
        }
    }

    pub(super) fn propose_boundary(
        &self,
        at: usize,
        range_id: RangeId,
        epoch: Epoch,
        change: BoundaryChange,
    ) -> Answer {
        let answer = Answer::default();
        let slot = Arc::clone(&answer);
        let reply = Box::new(move |result| *slot.lock() = Some(result));
        if let Some(running) = &self.nodes[at].running {
            running.store.input(range_id, Input::ChangeBoundary { epoch, change, reply });
        }
        answer
    }

    /// Starts the merge of neighbouring ranges if one node leads both; otherwise transfers leadership to one node.
    fn begin_merges(&mut self) {
        for (right_at, right) in self.leaders() {
            let range = right.descriptor();
            let wanted = self.placement.ranges_to_merge.contains(&range.range_id);
            let begun = right.frozen().is_some();
            if !wanted && !begun {
                continue;
            }
            let Some((left_at, left)) = self.left_of(&range) else { continue };
            let left_range = left.descriptor();
            // As the real placement does: chains of frozen ranges are merged from the left, and ranges of aborted
            // merges are thawed first. Otherwise two merges could keep moving the same leader back and forth.
            let must_wait = right.frozen().is_some_and(|freeze| {
                left.frozen().is_some() || is_past_merge(&left_range, &range, freeze.merge_id)
            });
            if must_wait || replica_nodes(&left_range) != replica_nodes(&range) {
                continue;
            }
            if left_at == right_at {
                self.begin_merge(left_at, &left_range, &right);
            } else if begun || self.random.below(2) == 0 {
                let there = left_range.replica_on(self.nodes[right_at].id).map(|it| it.replica_id);
                if let Some(to) = there {
                    self.transfer_to(left_at, left_range.range_id, to);
                }
            }
        }
    }

    fn begin_merge(&mut self, at: usize, left: &RangeDescriptor, right: &ReplicaHandle) {
        let range = right.descriptor();
        let known = self.merging.merges.iter().any(|merge| merge.left == left.range_id);
        if known || merge(left, left.epoch, &range).is_err() {
            return;
        }
        let merge_id = MergeId { left_range_id: left.range_id, left_version: left.epoch.version };
        let step = match right.frozen() {
            Some(freeze) if freeze.merge_id == merge_id => Step::Waiting(freeze),
            Some(_) => return,
            None => {
                let freeze = BoundaryChange::Freeze(merge_id);
                Step::Freezing(self.propose_boundary(at, range.range_id, range.epoch, freeze))
            }
        };
        self.merging.merges.push(OngoingMerge {
            at,
            incarnation: self.nodes[at].incarnation,
            left: left.range_id,
            left_epoch: left.epoch,
            right: range,
            merge_id,
            begun: self.nodes[at].clock.now(),
            step,
        });
    }

    /// Executes the next step. Returns the merge unless it has ended.
    fn next_step(&mut self, mut merge: OngoingMerge) -> Option<OngoingMerge> {
        if self.nodes[merge.at].incarnation != merge.incarnation {
            return None;
        }
        match &merge.step {
            Step::Freezing(answer) => {
                let result = answer.lock().clone();
                match result {
                    None if Arc::strong_count(answer) == 1 => return None,
                    None => {}
                    Some(Err(_)) => return None,
                    Some(Ok(())) => {
                        let right = self.handle(merge.at, merge.right.range_id)?;
                        let freeze =
                            right.frozen().filter(|freeze| freeze.merge_id == merge.merge_id)?;
                        merge.step = Step::Waiting(freeze);
                    }
                }
            }
            Step::Waiting(freeze) => return self.wait(*freeze, merge),
            Step::Merging(answer) => {
                if *answer.lock() == Some(Ok(())) {
                    self.checker.merges += 1;
                }
                if Arc::strong_count(answer) == 1 {
                    return None;
                }
            }
        }
        Some(merge)
    }

    fn wait(&mut self, freeze: Freeze, mut merge: OngoingMerge) -> Option<OngoingMerge> {
        let right = self.handle(merge.at, merge.right.range_id)?;
        let held = is_freeze_replicated(&right.status(), freeze).ok()?;
        if held || self.plan.bugs.no_freeze_wait {
            let plan = MergePlan { right: (*merge.right).clone(), freeze: freeze.position };
            let change = BoundaryChange::Merge(plan);
            merge.step = Step::Merging(self.propose_boundary(
                merge.at,
                merge.left,
                merge.left_epoch,
                change,
            ));
        } else if self.nodes[merge.at].clock.now().since(merge.begun) > CATCH_UP_TIMEOUT {
            self.raise_version(merge.at, merge.left, merge.merge_id.left_version);
            return None;
        }
        Some(merge)
    }

    fn raise_version(&self, at: usize, left: RangeId, version: u64) {
        let Some(handle) = self.handle(at, left) else { return };
        let epoch = handle.descriptor().epoch;
        if epoch.version == version {
            self.propose_boundary(at, left, epoch, BoundaryChange::RaiseVersion(version));
        }
    }

    /// Completes or aborts all merges in progress.
    pub(super) fn end_merges(&mut self) {
        self.begin_merges();
        let merges = std::mem::take(&mut self.merging.merges);
        let still: Vec<_> = merges.into_iter().filter_map(|merge| self.next_step(merge)).collect();
        self.merging.merges.extend(still);
        self.abort_merges();
        self.transfer_leaders_for_thaw();
    }

    /// A frozen range is thawed by a leader whose node has a replica that shows that the merge is impossible. As the
    /// real placement does, this transfers leadership to such a node, or adds a replica of the left neighbour to the
    /// leader's node.
    fn transfer_leaders_for_thaw(&mut self) {
        for (at, right) in self.leaders() {
            let Some(freeze) = right.frozen() else { continue };
            let range = right.descriptor();
            let Some((left_at, left)) = self.left_of(&range) else { continue };
            let left = left.descriptor();
            if !is_past_merge(&left, &range, freeze.merge_id) {
                continue;
            }
            let node_id = self.nodes[at].id;
            if left.replica_on(node_id).is_some() {
                continue;
            }
            let caught_up = right.status().caught_up;
            let there = |member: &&Member| {
                left.replica_on(member.node_id).is_some() && caught_up.contains(&member.replica_id)
            };
            if let Some(to) = range.with_role(ReplicaRole::Voter).find(there) {
                self.transfer_to(at, range.range_id, to.replica_id);
            } else {
                let replica_id = self.placement.new_replica_id(left.range_id);
                let learner = Member { replica_id, node_id, role: ReplicaRole::Learner };
                let changes = vec![(ReplicaChangeKind::AddLearner, learner)];
                self.change(left_at, left.range_id, left.epoch, changes, false);
            }
        }
    }

    /// Aborts merges that make no progress, and thaws ranges whose merge was aborted.
    fn abort_merges(&mut self) {
        for (at, right) in self.leaders() {
            let Some(freeze) = right.frozen() else { continue };
            let merge_id = freeze.merge_id;
            if self.advance_thaw(at, &right) == ThawStep::Wait && self.random.below(8) == 0 {
                for (left_at, left) in self.leaders() {
                    if left.range_id() == merge_id.left_range_id {
                        self.raise_version(left_at, merge_id.left_range_id, merge_id.left_version);
                    }
                }
            }
        }
    }

    /// Takes the next step towards the thaw of a range that a node leads, and returns it.
    pub(super) fn advance_thaw(&mut self, at: usize, right: &Arc<ReplicaHandle>) -> ThawStep {
        let (range_id, status) = (right.range_id(), right.status());
        let (Some(freeze), epoch) = (status.frozen, status.descriptor.epoch) else {
            return ThawStep::Wait;
        };
        let key = (at, self.nodes[at].incarnation, range_id);
        let probe = Arc::clone(self.merging.probes.entry(key).or_default());
        let here = self.handles().into_iter().filter(|it| it.0 == at).map(|it| it.1);
        let step = next_thaw_step(&status, freeze, here, *probe.lock());
        match (step, &self.nodes[at].running) {
            (ThawStep::Thaw, _) => {
                self.propose_boundary(at, range_id, epoch, BoundaryChange::Thaw(freeze.merge_id));
            }
            (ThawStep::Probe, Some(running)) => {
                let right = Arc::downgrade(right);
                let reply = Box::new(move |result| {
                    if result == Err(ProposeError::EpochMismatch)
                        && let Some(right) = right.upgrade()
                    {
                        *probe.lock() = Some(AppliedProbe { freeze, index: right.applied_index() });
                    }
                });
                let input = Input::ChangeBoundary { epoch, change: PROBE, reply };
                running.store.input(range_id, input);
            }
            _ => {}
        }
        step
    }
}
