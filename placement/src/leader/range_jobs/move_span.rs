//! An administrator's move of a large range. The range is cut into pieces before its first copy, so the job names a span,
//! and moves every range in it as a job of its own would.

use super::{Round, wanted};
use crate::state::{Goal, RangeJob};
use rangedb_planner::{ClusterView, JobPlanner, NextStep, Policy, RangeView, count_of};
use rangedb_types::Span;

/// The span of such a job; `None` for any other.
pub(super) fn span_of(job: &RangeJob) -> Option<Span> {
    let Goal::MoveSpan { start, end, .. } = &job.goal else { return None };
    Some(Span { start: start.0.clone(), end: end.0.clone() })
}

/// A replica on the old node that is newer than the moved one is a repair, which the job must not remove.
fn has_moved(job: &RangeJob, range: &RangeView) -> bool {
    let Goal::MoveSpan { from, to, .. } = job.goal else { return false };
    let id_on = |node_id| range.descriptor.replica_on(node_id).map(|it| it.replica_id);
    id_on(to).is_some_and(|new| id_on(from).is_none_or(|old| old > new))
}

/// Only pieces that have arrived may merge. The first one keeps its id, under which the job's caller waits.
pub(super) fn keep_pieces_apart(job: &RangeJob, view: &mut ClusterView) {
    let Some(span) = span_of(job) else { return };
    for range in view.ranges.iter_mut().filter(|range| range.descriptor.span.overlaps(&span)) {
        range.kept_apart |= !has_moved(job, range);
        range.start_pinned |= range.descriptor.range_id == job.range_id;
    }
}

/// Adds the next step of each piece. Returns the state of the whole job, and the number of pieces that have yet to move.
pub(super) fn add_steps(
    job: &RangeJob,
    span: &Span,
    view: &ClusterView,
    policy: &Policy,
    round: &mut Round,
    planner: &mut JobPlanner<'_>,
) -> (NextStep, usize) {
    let pieces = || view.ranges.iter().filter(|range| range.descriptor.span.overlaps(span));
    let mut steps = Vec::new();
    for range in pieces() {
        let range_id = range.descriptor.range_id;
        if has_moved(job, range) {
            let is_complete = range.descriptor.replicas.len() >= policy.replication_factor
                && !planner.has_lost_replica(range_id);
            round.arrived.extend(is_complete.then_some(range_id));
            continue;
        }
        let piece = RangeJob { range_id, goal: job.goal.clone() };
        let next = planner.next_step(piece.range_id, &wanted(&job.goal));
        let next = round.wait_if_locked(&piece, next);
        match round.add(&piece, next, planner) {
            Ok(progress) => steps.push(progress),
            Err((true, _)) => {}
            Err((false, why)) => return (NextStep::Failed(why), 0),
        }
    }
    // The parts of a cut are reported one by one.
    let known: Vec<_> = pieces().map(|range| range.descriptor.span.clone()).collect();
    let next = match steps.first() {
        Some(first) => {
            let left = count_of(steps.len(), "piece");
            NextStep::WaitUnlocked(format!("{left} still to move; the first is {first}"))
        }
        None if span.clone().without(&known).is_empty() => NextStep::Done,
        None => NextStep::WaitUnlocked("a piece has not been reported yet".to_owned()),
    };
    (next, steps.len())
}
