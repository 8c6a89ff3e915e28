//! Range jobs: changes of single ranges that an administrator requested (split, merge, move, leader transfer).
//!
//! A job states the wanted result, and the planner finds the next step. This module tracks how long each job has run,
//! what it waits for and how it ended. Invariants: the next step follows from the stored job and the view alone, so
//! that the next leader of placement continues the job. A range gets at most one step per round, planned for the epoch
//! in the view. What keeps a range available (leaving joint configurations, merges that have begun, repair of lost
//! replicas) comes before its job.

mod move_span;
mod scatter;

pub use scatter::scatter;

use crate::state::{Goal, RangeJob, SplitMethod, have_gap};
use rangedb_planner::{ClusterView, JobPlanner, NextStep, Operator, Policy, SplitAt, Step, Wanted};
use rangedb_types::{Epoch, MonotonicTime, RangeId};
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

/// How long a job may run under one leader of placement; for the move of a large range, from piece to piece.
const JOB_TIMEOUT: Duration = Duration::from_secs(600);
/// How long one step may show no effect. Its command is sent repeatedly in that time.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the result of a job is kept.
const FINISHED_KEPT_FOR: Duration = Duration::from_secs(600);
/// Maximum number of results that are kept.
const FINISHED_MAX: usize = 1_000;
/// Maximum number of blocks of ids whose new ranges are kept from merges. The oldest are dropped first.
const ID_BLOCKS_MAX: usize = 100_000;
/// How long a range is not merged after its split by load. A part reports no load until its leader has measured twice.
const LOAD_SPLIT_KEPT_FOR: Duration = Duration::from_secs(30);

/// A job that has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinishedJob {
    pub job: RangeJob,
    pub succeeded: bool,
    pub why: String,
}

#[derive(Debug)]
struct RunningJob {
    job: RangeJob,
    since: MonotonicTime,
    /// The running step, or what the job waits for.
    progress: String,
    step: Option<RunningStep>,
    /// The pieces that the move of a large range has yet to move.
    pieces_left: usize,
}

/// A step that is requested in every round until the view shows its effect.
#[derive(Clone, Debug)]
struct RunningStep {
    range_id: RangeId,
    epoch: Epoch,
    step: Step,
    since: MonotonicTime,
}

/// Progress and results of the jobs; the jobs themselves are in the replicated state.
#[derive(Debug, Default)]
pub struct RangeJobs {
    running: HashMap<RangeId, RunningJob>,
    finished: VecDeque<(MonotonicTime, FinishedJob)>,
    /// The blocks of ids that splits at many keys have used, in ascending order, and since when.
    id_blocks: VecDeque<(Range<u64>, MonotonicTime)>,
    /// When a split by load was last planned for a range.
    load_splits: HashMap<RangeId, MonotonicTime>,
}

impl RangeJobs {
    /// Keeps the planner from merging ranges that were just split by hand or by load, or that a job is still to move.
    pub fn prevent_merges(&self, jobs: &[RangeJob], view: &mut ClusterView) {
        for job in jobs {
            move_span::keep_pieces_apart(job, view);
        }
        let (mut split, mut keys) = (BTreeSet::new(), BTreeSet::new());
        for job in jobs.iter().chain(self.succeeded()) {
            let Goal::Split { at, .. } = &job.goal else { continue };
            split.insert(job.range_id);
            if let SplitMethod::Key(key) = at {
                keys.insert(&key.0[..]);
            }
        }
        if split.is_empty() && self.load_splits.is_empty() && self.id_blocks.is_empty() {
            return;
        }
        for range in &mut view.ranges {
            let range_id = range.descriptor.range_id;
            let next = self.id_blocks.partition_point(|(ids, _)| ids.end <= range_id.get());
            if split.contains(&range_id)
                || self.load_splits.contains_key(&range_id)
                || keys.contains(&range.descriptor.span.start[..])
                || self.id_blocks.get(next).is_some_and(|(ids, _)| ids.start <= range_id.get())
            {
                range.kept_apart = true;
            }
        }
    }

    /// Counts the ranges with these ids as split by hand, for as long as the result of a job is kept.
    pub fn keep_new_ranges(&mut self, ids: Range<u64>, now: MonotonicTime) {
        let at = self.id_blocks.partition_point(|(known, _)| known.start < ids.start);
        self.id_blocks.insert(at, (ids, now));
        if self.id_blocks.len() > ID_BLOCKS_MAX {
            self.id_blocks.pop_front();
        }
    }

    /// Keeps the planner from moving leaderships, for balance, that a job has just transferred.
    pub fn pin_transferred_leaders(&self, view: &mut ClusterView) {
        let mut transferred = HashMap::new();
        for job in self.succeeded() {
            if let Goal::TransferLeader { to } = job.goal {
                transferred.insert(job.range_id, to);
            }
        }
        if transferred.is_empty() {
            return;
        }
        for range in &mut view.ranges {
            let to = transferred.get(&range.descriptor.range_id);
            range.leader_pinned = to.is_some() && range.leader == to.copied();
        }
    }

    /// Replaces what is planned for the ranges of jobs by the jobs' next steps. Returns the jobs that have ended.
    pub fn update_plan(
        &mut self,
        jobs: &[RangeJob],
        view: &ClusterView,
        policy: &Policy,
        plan: &mut Vec<Operator>,
        now: MonotonicTime,
    ) -> Vec<FinishedJob> {
        let mut before = std::mem::take(&mut self.running);
        for operator in &*plan {
            if operator.step == (Step::Split { at: SplitAt::Load }) {
                self.load_splits.insert(operator.range_id, now);
            }
        }
        if jobs.is_empty() {
            return Vec::new();
        }
        let has_gap = have_gap(view.ranges.iter().map(|range| &range.descriptor));
        let mut planner = JobPlanner::new(view, policy, has_gap);
        let mut round = Round::default();
        let mut finished = Vec::new();
        for job in jobs {
            let known = before.remove(&job.range_id).filter(|known| known.job == *job);
            let (next, pieces_left) = match move_span::span_of(job) {
                Some(span) => {
                    move_span::add_steps(job, &span, view, policy, &mut round, &mut planner)
                }
                None => (
                    round.wait_if_locked(job, planner.next_step(job.range_id, &wanted(&job.goal))),
                    0,
                ),
            };
            let known = known.filter(|known| known.pieces_left <= pieces_left);
            let since = known.as_ref().map_or(now, |known| known.since);
            let step = running_step(&next, known.and_then(|known| known.step), &planner, now);
            let next = check_timeouts(next, now.since(since), step.as_ref(), now);
            let progress = match round.add(job, next, &mut planner) {
                Ok(progress) => progress,
                Err((succeeded, why)) => {
                    finished.push(FinishedJob { job: job.clone(), succeeded, why });
                    continue;
                }
            };
            let running = RunningJob { job: job.clone(), since, progress, step, pieces_left };
            self.running.insert(job.range_id, running);
        }
        round.apply(plan);
        finished
    }

    /// Forgets results that have expired. Returns their ranges in any order. The planner may merge and balance
    /// them again.
    pub fn drop_old_results(&mut self, now: MonotonicTime) -> Vec<RangeId> {
        let old = self.finished.partition_point(|(at, _)| now.since(*at) >= FINISHED_KEPT_FOR);
        let mut ranges: Vec<_> =
            self.finished.drain(..old).map(|(_, it)| it.job.range_id).collect();
        for (range_id, _) in
            self.load_splits.extract_if(|_, at| now.since(*at) >= LOAD_SPLIT_KEPT_FOR)
        {
            ranges.push(range_id);
        }
        while let Some((ids, since)) = self.id_blocks.front()
            && now.since(*since) >= FINISHED_KEPT_FOR
        {
            // The ids of replicas are among them, and name no range.
            ranges.extend(ids.clone().map(RangeId));
            self.id_blocks.pop_front();
        }
        ranges
    }

    /// Keeps the results of jobs that were removed from the replicated state.
    pub fn record_finished(&mut self, finished: Vec<FinishedJob>, now: MonotonicTime) {
        for job in finished {
            self.finished.push_back((now, job));
        }
        while self.finished.len() > FINISHED_MAX {
            self.finished.pop_front();
        }
    }

    /// The running step of a range's job, or what the job waits for; empty before its first round.
    pub fn progress(&self, range_id: RangeId) -> String {
        self.running.get(&range_id).map(|running| running.progress.clone()).unwrap_or_default()
    }

    /// The range's job that ended last.
    pub fn last_finished(&self, range_id: RangeId) -> Option<&FinishedJob> {
        let mut finished = self.finished.iter().rev().map(|(_, finished)| finished);
        finished.find(|finished| finished.job.range_id == range_id)
    }

    fn succeeded(&self) -> impl Iterator<Item = &RangeJob> {
        let finished = self.finished.iter().map(|(_, finished)| finished);
        finished.filter(|finished| finished.succeeded).map(|finished| &finished.job)
    }
}

/// The step that `next` runs, with the time since which the same step has been requested.
fn running_step(
    next: &NextStep,
    before: Option<RunningStep>,
    planner: &JobPlanner<'_>,
    now: MonotonicTime,
) -> Option<RunningStep> {
    let NextStep::Run { range_id, step } = next else { return None };
    let epoch = planner.range(*range_id)?.descriptor.epoch;
    let same = before.filter(|before| {
        before.range_id == *range_id && before.epoch == epoch && before.step == *step
    });
    Some(same.unwrap_or_else(|| RunningStep {
        range_id: *range_id,
        epoch,
        step: step.clone(),
        since: now,
    }))
}

/// Fails a job if it, or its present step, has taken too long.
fn check_timeouts(
    next: NextStep,
    age: Duration,
    step: Option<&RunningStep>,
    now: MonotonicTime,
) -> NextStep {
    let job_timed_out = age >= JOB_TIMEOUT;
    let step_timed_out = step.is_some_and(|step| now.since(step.since) >= STEP_TIMEOUT);
    match next {
        NextStep::WaitLocked(why) | NextStep::WaitUnlocked(why) if job_timed_out => {
            NextStep::Failed(format!("it took too long; it waited because: {why}"))
        }
        NextStep::Run { step, .. } if job_timed_out || step_timed_out => {
            let advice = match step {
                Step::Split { at: SplitAt::Size | SplitAt::Load } => {
                    "; the range's leader found no split key, so specify one"
                }
                _ => "",
            };
            NextStep::Failed(format!("a step had no effect: {step}{advice}"))
        }
        next => next,
    }
}

/// The steps of one round of jobs.
#[derive(Default)]
struct Round {
    operators: Vec<Operator>,
    /// Ranges that planned operators may not change.
    locked: BTreeSet<RangeId>,
    /// Pieces that a running job has moved, and that need no repair. Balancing would move them away again.
    arrived: BTreeSet<RangeId>,
}

impl Round {
    /// Lets a job wait while another one changes a neighbour that both concern.
    fn wait_if_locked(&self, job: &RangeJob, next: NextStep) -> NextStep {
        match next {
            NextStep::Run { range_id, .. }
                if self.locked.contains(&range_id) || self.locked.contains(&job.range_id) =>
            {
                NextStep::WaitUnlocked(
                    "another job for a neighbouring range must end first".to_owned(),
                )
            }
            next => next,
        }
    }

    /// Adds a job's step. Returns the job's progress, or its result: whether it succeeded, and why.
    fn add(
        &mut self,
        job: &RangeJob,
        next: NextStep,
        planner: &mut JobPlanner<'_>,
    ) -> Result<String, (bool, String)> {
        match next {
            NextStep::Done => Err((true, "done".to_owned())),
            NextStep::Failed(why) => Err((false, why)),
            NextStep::WaitUnlocked(why) => Ok(format!("waiting: {why}")),
            NextStep::WaitLocked(why) => {
                // Lost replicas are repaired first.
                if !job.range_ids().any(|range_id| planner.has_lost_replica(range_id)) {
                    self.locked.extend(job.range_ids());
                }
                Ok(format!("waiting: {why}"))
            }
            NextStep::Run { range_id, step } => {
                let Some(range) = planner.range(range_id) else { return Ok(String::new()) };
                let Some(leader) = range.leader else { return Ok(String::new()) };
                if let Step::AddLearner { node_id } = step {
                    planner.count_copy(range, node_id);
                }
                let progress = format!("running: {step}");
                self.locked.extend(job.range_ids());
                self.locked.insert(range_id);
                self.operators.push(Operator {
                    range_id,
                    epoch: range.descriptor.epoch,
                    leader,
                    step,
                    why: format!("requested by an administrator: {job}"),
                });
                Ok(progress)
            }
        }
    }

    fn apply(self, plan: &mut Vec<Operator>) {
        let mut own = BTreeSet::new();
        for operator in &self.operators {
            own.insert(operator.range_id);
        }
        plan.retain(|planned| {
            let has_priority = matches!(planned.step, Step::LeaveJoint | Step::AbortMerge { .. });
            let is_locked = self.locked.contains(&planned.range_id)
                || matches!(planned.step, Step::Merge { right, .. } if self.locked.contains(&right))
                || (matches!(planned.step, Step::AddLearner { .. })
                    && self.arrived.contains(&planned.range_id));
            !own.contains(&planned.range_id) && (has_priority || !is_locked)
        });
        plan.extend(self.operators);
        plan.sort_by_key(|operator| operator.range_id);
    }
}

/// The stored goal in the planner's terms.
fn wanted(goal: &Goal) -> Wanted {
    match *goal {
        Goal::Split { ref at, version } => {
            let at = match at {
                SplitMethod::Key(key) => SplitAt::Key(key.0.clone()),
                SplitMethod::Size => SplitAt::Size,
                SplitMethod::Load => SplitAt::Load,
            };
            Wanted::Split { at, version }
        }
        Goal::Merge { right, version } => Wanted::Merge { right, version },
        Goal::Move { from, to } | Goal::MoveSpan { from, to, .. } => Wanted::Move { from, to },
        Goal::TransferLeader { to } => Wanted::TransferLeader { to },
    }
}

#[cfg(test)]
mod tests;
