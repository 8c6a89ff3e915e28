//! Decides which ranges the next plan covers: all, those that have changed, or none.
//!
//! Invariant: changed ranges are planned alone only while the last plan of all ranges found nothing to do or to wait
//! for, and nodes and settings are as they were then. So the other ranges need nothing that is urgent.

use super::LeaderState;
use crate::leader::view::{RangeChanges, RequiredBounds, dev_policy, policy};
use crate::settings::Deployment;
use crate::state::Keyspace;
use rangedb_planner::{NodeConditions, Policy};
use rangedb_types::{MonotonicTime, RangeId};
use std::collections::BTreeSet;
use std::time::Duration;

/// What is not urgent waits for a plan of all ranges for this long for each range, and at most for the second time.
const INTERVAL_PER_RANGE: Duration = Duration::from_millis(1);
const INTERVAL_MAX: Duration = Duration::from_secs(10);

/// The inputs of a plan that concern all ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PlanInputs {
    pub(super) policy: Policy,
    pub(super) cold_after: Option<Duration>,
    nodes: NodeConditions,
    node_changes: u64,
    keyspaces: Vec<Keyspace>,
    required_bounds: RequiredBounds,
    /// Range jobs or a recovery are running.
    has_jobs: bool,
}

impl PlanInputs {
    pub(super) fn of(leader: &LeaderState) -> Self {
        leader.with_state(|state, view, now| Self {
            policy: match leader.deployment {
                Deployment::Cluster => policy(state),
                Deployment::SingleServer | Deployment::Dev => dev_policy(state),
            },
            cold_after: state.cold_after(),
            nodes: NodeConditions::of(view.node_views(state, now)),
            node_changes: view.node_changes,
            keyspaces: state.keyspaces().cloned().collect(),
            required_bounds: view.required_bounds(state, now),
            has_jobs: state.range_jobs().next().is_some() || state.is_recovering(),
        })
    }
}

/// What a plan has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Operators, jobs or merges are running.
    Working,
    /// Something waits: for a node, a leader or a copy.
    Waiting,
    Settled,
}

/// The ranges of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    Nothing,
    Changed,
    All,
}

/// A plan of all ranges.
pub(super) struct FullPlan {
    pub(super) inputs: PlanInputs,
    pub(super) outcome: Outcome,
    pub(super) ranges: usize,
    pub(super) ended_at: MonotonicTime,
    /// When the view of a range changes next without a report.
    pub(super) next_timer: Option<MonotonicTime>,
}

/// The last plan of all ranges, and what has changed since.
#[derive(Default)]
pub(super) struct PlanScope {
    last: Option<FullPlan>,
    /// Changed ranges that no plan has found settled yet.
    changed: BTreeSet<RangeId>,
    has_new_roles: bool,
    may_be_unbalanced: bool,
}

impl PlanScope {
    pub(super) fn add(&mut self, changes: RangeChanges) {
        self.may_be_unbalanced |= changes.has_minor_changes || !changes.range_ids.is_empty();
        self.has_new_roles |= changes.has_new_roles;
        self.changed.extend(changes.range_ids);
    }

    pub(super) const fn changed(&self) -> &BTreeSet<RangeId> {
        &self.changed
    }

    pub(super) fn next(&self, inputs: &PlanInputs, now: MonotonicTime) -> Scope {
        let Some(last) = self.last.as_ref().filter(|it| it.inputs == *inputs && !inputs.has_jobs)
        else {
            return Scope::All;
        };
        let interval = INTERVAL_PER_RANGE.mul_f64(last.ranges as f64).min(INTERVAL_MAX);
        let is_due = now.since(last.ended_at) >= interval;
        let is_outdated = self.may_be_unbalanced || last.next_timer.is_some_and(|at| now >= at);
        match last.outcome {
            Outcome::Working => Scope::All,
            // What waits has time limits, which its explanation counts down.
            Outcome::Waiting if is_due || self.has_new_roles => Scope::All,
            Outcome::Settled if is_due && is_outdated => Scope::All,
            Outcome::Settled if !self.changed.is_empty() => Scope::Changed,
            Outcome::Waiting | Outcome::Settled => Scope::Nothing,
        }
    }

    pub(super) fn record_full(&mut self, plan: FullPlan) {
        *self = Self { last: Some(plan), ..Self::default() };
    }

    pub(super) fn record_changed(&mut self, outcome: Outcome) {
        if outcome == Outcome::Settled {
            self.changed.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_secs(seconds))
    }

    fn after(outcome: Outcome, ranges: usize, next_timer: Option<MonotonicTime>) -> PlanScope {
        let mut scope = PlanScope::default();
        assert_eq!(scope.next(&PlanInputs::default(), at(0)), Scope::All, "there is no plan yet");
        let inputs = PlanInputs::default();
        scope.record_full(FullPlan { inputs, outcome, ranges, ended_at: at(0), next_timer });
        scope
    }

    fn change(has_new_roles: bool) -> RangeChanges {
        RangeChanges { range_ids: [RangeId(7)].into(), has_new_roles, has_minor_changes: false }
    }

    #[test]
    fn a_settled_cluster_plans_what_has_changed_and_balances_later() {
        let (mut scope, inputs) = (after(Outcome::Settled, 100_000, None), PlanInputs::default());
        assert_eq!(scope.next(&inputs, at(9_000)), Scope::Nothing);
        assert_eq!(
            scope.next(&PlanInputs { node_changes: 1, ..inputs.clone() }, at(1)),
            Scope::All
        );
        scope.add(change(true));
        scope.record_changed(Outcome::Working);
        assert_eq!(scope.next(&inputs, at(1)), Scope::Changed);
        scope.record_changed(Outcome::Settled);
        assert_eq!([9, 10].map(|it| scope.next(&inputs, at(it))), [Scope::Nothing, Scope::All]);

        let mut small = after(Outcome::Settled, 50, None);
        small.add(change(false));
        assert_eq!(small.next(&inputs, at(1)), Scope::All);
        let timed = after(Outcome::Settled, 50, Some(at(600)));
        assert_eq!([599, 600].map(|it| timed.next(&inputs, at(it))), [Scope::Nothing, Scope::All]);
    }

    #[test]
    fn minor_changes_wait_for_a_plan_of_all_ranges() {
        let (mut scope, inputs) = (after(Outcome::Settled, 100_000, None), PlanInputs::default());
        scope.add(RangeChanges { has_minor_changes: true, ..RangeChanges::default() });
        assert_eq!([9, 10].map(|it| scope.next(&inputs, at(it))), [Scope::Nothing, Scope::All]);
    }

    #[test]
    fn work_continues_at_once_and_waiting_work_when_replicas_change() {
        let inputs = PlanInputs::default();
        assert_eq!(after(Outcome::Working, 100_000, None).next(&inputs, at(0)), Scope::All);
        let mut scope = after(Outcome::Waiting, 100_000, None);
        scope.add(change(false));
        assert_eq!([9, 10].map(|it| scope.next(&inputs, at(it))), [Scope::Nothing, Scope::All]);
        scope.add(change(true));
        assert_eq!(scope.next(&inputs, at(0)), Scope::All);
    }
}
