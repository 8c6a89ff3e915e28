//! Range jobs over several rounds, on ranges that execute every step.

use super::{FinishedJob, JOB_TIMEOUT, LOAD_SPLIT_KEPT_FOR, RangeJobs, STEP_TIMEOUT, scatter};
use crate::state::{Goal, RangeJob, SplitMethod, StoredKey};
use rangedb_planner::{
    ClusterView, Liveness, NodeView, Operator, PendingMerge, Policy, RangeView, SplitAt, Step,
};
use rangedb_types::{
    Epoch, MonotonicTime, NodeId, RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole, Span,
};
use std::time::Duration;

const RANGE: RangeId = RangeId(1);
const RIGHT: RangeId = RangeId(2);

fn replica(id: u64, node: u64) -> Replica {
    Replica { replica_id: ReplicaId(id), node_id: NodeId(node), role: ReplicaRole::Voter }
}

/// A healthy range, led from the first of these nodes.
fn range(range_id: RangeId, start: &str, end: &str, nodes: &[u64]) -> RangeView {
    let replicas: Vec<_> =
        nodes.iter().map(|node| replica(range_id.get() * 100 + node, *node)).collect();
    RangeView {
        leader: nodes.first().map(|node| NodeId(*node)),
        caught_up: replicas.iter().map(|replica| replica.replica_id).collect(),
        size_bytes: Some(1 << 20),
        ..RangeView::new(RangeDescriptor {
            range_id,
            span: Span { start: start.into(), end: end.into() },
            epoch: Epoch { version: 1, conf_version: 1 },
            replicas,
        })
    }
}

fn cluster(nodes: u64, ranges: Vec<RangeView>) -> ClusterView {
    ClusterView { nodes: (1..=nodes).map(|id| NodeView::new(NodeId(id))).collect(), ranges }
}

fn job(goal: Goal) -> RangeJob {
    RangeJob { range_id: RANGE, goal }
}

fn at(time: Duration) -> MonotonicTime {
    MonotonicTime(time)
}

fn round(job: &RangeJob, view: &ClusterView) -> (Vec<Operator>, Vec<FinishedJob>) {
    let mut plan = Vec::new();
    let jobs = [job.clone()];
    let now = at(Duration::ZERO);
    let finished =
        RangeJobs::default().update_plan(&jobs, view, &Policy::default(), &mut plan, now);
    (plan, finished)
}

fn step(job: &RangeJob, view: &ClusterView) -> Step {
    let (plan, finished) = round(job, view);
    assert_eq!((plan.len(), finished.len()), (1, 0), "{plan:?} {finished:?}");
    plan[0].step.clone()
}

fn result_of(job: &RangeJob, view: &ClusterView) -> FinishedJob {
    let (plan, mut finished) = round(job, view);
    assert_eq!((plan.len(), finished.len()), (0, 1), "{plan:?} {finished:?}");
    finished.remove(0)
}

/// Applies the step as the range's leader would.
fn carry_out(view: &mut ClusterView, operator: &Operator) {
    let range = view
        .ranges
        .iter_mut()
        .find(|range| range.descriptor.range_id == operator.range_id)
        .unwrap();
    assert_eq!(range.descriptor.epoch, operator.epoch);
    assert_eq!(range.leader, Some(operator.leader));
    let replicas = &mut range.descriptor.replicas;
    let role = |replicas: &mut Vec<Replica>, one: &Replica, role| {
        let known = replicas.iter_mut().find(|known| known.replica_id == one.replica_id);
        known.unwrap().role = role;
    };
    match &operator.step {
        Step::AddLearner { node_id } => {
            let next = replicas.iter().map(|replica| replica.replica_id.get()).max().unwrap() + 1;
            let role = ReplicaRole::Learner;
            replicas.push(Replica { role, ..replica(next, node_id.get()) });
            range.caught_up.insert(ReplicaId(next));
        }
        Step::ChangeVoters { promote, demote } => {
            assert!(demote.iter().all(|one| Some(one.node_id) != range.leader), "led from there");
            promote.iter().for_each(|one| role(replicas, one, ReplicaRole::IncomingVoter));
            demote.iter().for_each(|one| role(replicas, one, ReplicaRole::DemotingVoter));
        }
        Step::LeaveJoint => {
            for replica in replicas {
                replica.role = match replica.role {
                    ReplicaRole::IncomingVoter => ReplicaRole::Voter,
                    ReplicaRole::DemotingVoter => ReplicaRole::Learner,
                    role => role,
                };
            }
        }
        Step::Remove { replica } => {
            assert_eq!(replica.role, ReplicaRole::Learner);
            replicas.retain(|known| known.replica_id != replica.replica_id);
        }
        Step::TransferLeader { to } => {
            assert_eq!(to.role, ReplicaRole::Voter);
            range.leader = Some(to.node_id);
            return;
        }
        other => panic!("not for this test: {other:?}"),
    }
    range.descriptor.epoch.conf_version += 1;
}

/// Runs rounds until the job ends or requests a step that `carry_out` does not support.
fn run(job: &RangeJob, view: &mut ClusterView) -> (usize, Result<FinishedJob, Step>) {
    for steps in 0..20 {
        let (plan, mut finished) = round(job, view);
        if let Some(ended) = finished.pop() {
            return (steps, Ok(ended));
        }
        assert_eq!(plan.len(), 1, "{view:?}");
        if matches!(plan[0].step, Step::Merge { .. }) {
            return (steps, Err(plan[0].step.clone()));
        }
        carry_out(view, &plan[0]);
    }
    panic!("no end: {view:?}");
}

#[test]
fn a_move_of_the_leader_goes_through_all_its_steps() {
    for nodes in [vec![1, 2, 3], vec![1]] {
        let mut view = cluster(4, vec![range(RANGE, "", "", &nodes)]);
        let request = job(Goal::Move { from: NodeId(1), to: NodeId(4) });
        let (steps, end) = run(&request, &mut view);
        assert!(end.unwrap().succeeded);
        // Add a learner, transfer, joint change, leave it, remove; a sole voter first needs a second one.
        assert_eq!(steps, if nodes.len() == 3 { 5 } else { 7 });
        let range = &view.ranges[0].descriptor;
        assert!(range.replica_on(NodeId(1)).is_none());
        assert_eq!(range.replica_on(NodeId(4)).unwrap().role, ReplicaRole::Voter);
        assert_eq!(range.replicas.len(), nodes.len());
    }
}

#[test]
fn a_move_waits_for_its_learner_and_ends_if_the_target_dies() {
    let mut view = cluster(4, vec![range(RANGE, "", "", &[1, 2, 3])]);
    let request = job(Goal::Move { from: NodeId(2), to: NodeId(4) });
    let (plan, _) = round(&request, &view);
    carry_out(&mut view, &plan[0]);
    let learner = view.ranges[0].descriptor.replicas[3].replica_id;
    view.ranges[0].caught_up.remove(&learner);
    let balance = Operator {
        step: Step::Remove { replica: view.ranges[0].descriptor.replicas[3] },
        epoch: view.ranges[0].descriptor.epoch,
        ..plan[0].clone()
    };
    let mut plan = vec![balance];
    let mut range_jobs = RangeJobs::default();
    let finished = range_jobs.update_plan(
        std::slice::from_ref(&request),
        &view,
        &Policy::default(),
        &mut plan,
        at(Duration::ZERO),
    );
    assert!(
        finished.is_empty() && plan.is_empty(),
        "the planner does not remove the learner: {plan:?}"
    );
    assert!(range_jobs.progress(RANGE).contains("catches up"), "{}", range_jobs.progress(RANGE));
    view.nodes[3].liveness = Liveness::Down;
    let end = result_of(&request, &view);
    assert!(!end.succeeded && end.why.contains("node 4 is down"), "{end:?}");
}

#[test]
fn moves_by_jobs_respect_the_copy_limit_of_nodes() {
    let ranges = vec![range(RANGE, "", "m", &[1, 2, 3]), range(RIGHT, "m", "", &[1, 2, 3])];
    let view = cluster(4, ranges);
    let goal = Goal::Move { from: NodeId(2), to: NodeId(4) };
    let jobs = [job(goal.clone()), RangeJob { range_id: RIGHT, goal }];
    let policy = Policy { moves_per_node_max: 1, ..Policy::default() };
    let mut range_jobs = RangeJobs::default();
    let mut plan = Vec::new();
    assert!(
        range_jobs.update_plan(&jobs, &view, &policy, &mut plan, at(Duration::ZERO)).is_empty()
    );
    assert_eq!(plan.iter().map(|one| one.range_id).collect::<Vec<_>>(), [RANGE]);
    assert!(
        range_jobs.progress(RIGHT).contains("busy with other copies"),
        "{}",
        range_jobs.progress(RIGHT)
    );
}

#[test]
fn a_split_ends_when_its_bound_is_there() {
    let mut view = cluster(3, vec![range(RANGE, "", "", &[1, 2, 3])]);
    let by_key =
        |key: &str| job(Goal::Split { at: SplitMethod::Key(StoredKey(key.into())), version: 1 });
    let by_size = job(Goal::Split { at: SplitMethod::Size, version: 1 });
    assert_eq!(step(&by_key("m"), &view), Step::Split { at: SplitAt::Key(b"m".to_vec()) });
    assert_eq!(step(&by_size, &view), Step::Split { at: SplitAt::Size });
    view.ranges = vec![range(RANGE, "", "m", &[1, 2, 3]), range(RIGHT, "m", "", &[1, 2, 3])];
    view.ranges[0].descriptor.epoch.version = 2;
    assert!(result_of(&by_key("m"), &view).succeeded);
    assert!(result_of(&by_size, &view).succeeded);
    let (plan, _) = round(&by_key("t"), &view);
    let split = Step::Split { at: SplitAt::Key(b"t".to_vec()) };
    assert_eq!((plan[0].range_id, &plan[0].step), (RIGHT, &split), "the job follows its key");
    // The range was split elsewhere, but the key is still inside.
    assert_eq!(step(&by_key("c"), &view), Step::Split { at: SplitAt::Key(b"c".to_vec()) });
}

#[test]
fn two_jobs_whose_keys_lie_in_one_range_split_it_in_turn() {
    let view =
        cluster(3, vec![range(RANGE, "", "m", &[1, 2, 3]), range(RIGHT, "m", "", &[1, 2, 3])]);
    let goal = |key: &str| Goal::Split { at: SplitMethod::Key(StoredKey(key.into())), version: 1 };
    let jobs = [job(goal("t")), RangeJob { range_id: RIGHT, goal: goal("x") }];
    let (mut plan, policy, now) = (Vec::new(), Policy::default(), at(Duration::ZERO));
    let finished = RangeJobs::default().update_plan(&jobs, &view, &policy, &mut plan, now);
    assert_eq!((plan.len(), finished.len()), (1, 0), "{plan:?}");
}

/// Regression: the right parts of two splits of one range were merged with each other at once.
#[test]
fn the_range_that_begins_at_the_key_of_a_job_is_not_merged() {
    let parts = [(RANGE, "", "c"), (RIGHT, "c", "m"), (RangeId(3), "m", "")];
    let mut view = cluster(1, parts.map(|(id, start, end)| range(id, start, end, &[1])).into());
    let split = job(Goal::Split { at: SplitMethod::Key(StoredKey("m".into())), version: 1 });
    RangeJobs::default().prevent_merges(&[split], &mut view);
    let kept = view.ranges.iter().map(|range| range.kept_apart);
    assert_eq!(kept.collect::<Vec<_>>(), [true, false, true]);
}

#[test]
fn ranges_from_splits_at_many_keys_or_by_load_are_not_merged_for_a_while() {
    let view =
        cluster(3, vec![range(RANGE, "", "m", &[1, 2, 3]), range(RIGHT, "m", "", &[1, 2, 3])]);
    let (mut jobs, policy) = (RangeJobs::default(), Policy::default());
    jobs.keep_new_ranges(RIGHT.get()..RIGHT.get() + 4, at(Duration::ZERO));
    let by_load = Operator {
        range_id: RANGE,
        epoch: view.ranges[0].descriptor.epoch,
        leader: NodeId(1),
        step: Step::Split { at: SplitAt::Load },
        why: String::new(),
    };
    let mut kept = |mut plan: Vec<Operator>, time| {
        jobs.drop_old_results(at(time));
        jobs.update_plan(&[], &view, &policy, &mut plan, at(time));
        let mut view = view.clone();
        jobs.prevent_merges(&[], &mut view);
        [0, 1].map(|index| view.ranges[index].kept_apart)
    };
    assert_eq!(kept(vec![by_load], Duration::ZERO), [true, true]);
    assert_eq!(kept(Vec::new(), LOAD_SPLIT_KEPT_FOR), [false, true]);
    assert_eq!(kept(Vec::new(), JOB_TIMEOUT), [false, false]);
}

#[test]
fn a_job_does_not_fail_if_the_right_part_of_a_split_is_reported_first() {
    let split = job(Goal::Split { at: SplitMethod::Size, version: 1 });
    let (plan, finished) = round(&split, &cluster(3, vec![range(RIGHT, "m", "", &[1, 2, 3])]));
    assert_eq!((plan.len(), finished.len()), (0, 0), "{plan:?} {finished:?}");
    let merged = cluster(3, vec![range(RIGHT, "", "", &[1, 2, 3])]);
    assert!(!result_of(&split, &merged).succeeded);

    let merge = job(Goal::Merge { right: RIGHT, version: 1 });
    let ranges = vec![range(RANGE, "", "g", &[1, 2, 3]), range(RangeId(3), "m", "", &[1, 2, 3])];
    let (plan, finished) = round(&merge, &cluster(3, ranges));
    assert_eq!((plan.len(), finished.len()), (0, 0), "{plan:?} {finished:?}");
}

#[test]
fn a_range_that_a_job_split_is_not_merged_at_once() {
    let ranges = vec![range(RANGE, "", "m", &[1, 2, 3]), range(RIGHT, "m", "", &[1, 2, 3])];
    let mut view = cluster(3, ranges);
    let (policy, job) = (Policy::default(), job(Goal::Split { at: SplitMethod::Size, version: 1 }));
    let merges = |view: &ClusterView| {
        let plan = rangedb_planner::plan(view, &policy, 0).0;
        plan.iter().filter(|one| matches!(one.step, Step::Merge { .. })).count()
    };
    assert_eq!(merges(&view), 1);
    let mut range_jobs = RangeJobs::default();
    let mut held = view.clone();
    range_jobs.prevent_merges(std::slice::from_ref(&job), &mut held);
    assert_eq!(merges(&held), 0, "the range is being split");
    let finished = vec![FinishedJob { job, succeeded: true, why: String::new() }];
    range_jobs.record_finished(finished, at(Duration::ZERO));
    range_jobs.prevent_merges(&[], &mut view);
    assert_eq!(merges(&view), 0, "it was split recently");
}

#[test]
fn the_move_of_a_large_range_cuts_it_and_ends_when_every_piece_has_moved() {
    let (policy, now) = (Policy::with_pieces(1 << 20), at(Duration::ZERO));
    let [start, end] = ["", "t"].map(|key| StoredKey(key.into()));
    let request = job(Goal::MoveSpan { from: NodeId(2), to: NodeId(4), start, end });
    let other = range(RangeId(9), "t", "", &[1, 2, 3]);
    let large = RangeView { size_bytes: Some(3 << 20), ..range(RANGE, "", "t", &[1, 2, 3]) };
    let view = cluster(4, vec![large, other.clone()]);
    let (mut plan, _) = round(&request, &view);
    rangedb_planner::Planner::default().cut_large_ranges(&view, &policy, &mut plan, now);
    assert_eq!(plan[0].step, Step::Split { at: SplitAt::Pieces(3) });

    let partly_reported = cluster(4, vec![range(RANGE, "", "c", &[1, 4, 3]), other.clone()]);
    assert_eq!(round(&request, &partly_reported), (Vec::new(), Vec::new()));

    let parts = [(RANGE, "", "c"), (RIGHT, "c", "m"), (RangeId(3), "m", "t")];
    let mut view =
        cluster(4, parts.map(|(id, start, end)| range(id, start, end, &[1, 2, 3])).into());
    view.ranges.push(other.clone());
    let (jobs, policy) = ([request], Policy { moves_per_node_max: 1, ..policy });
    let mut range_jobs = RangeJobs::default();
    // Together the pieces take longer than a job may.
    let finished = (0..20).find_map(|round| {
        let mut held = view.clone();
        range_jobs.prevent_merges(&jobs, &mut held);
        for piece in &held.ranges[..3] {
            assert_eq!(piece.kept_apart, piece.descriptor.replica_on(NodeId(2)).is_some());
        }
        let (mut plan, now) = (Vec::new(), at(JOB_TIMEOUT / 5 * round));
        let finished = range_jobs.update_plan(&jobs, &held, &policy, &mut plan, now).pop();
        plan.iter().for_each(|operator| carry_out(&mut view, operator));
        finished
    });
    assert!(finished.as_ref().is_some_and(|it| it.succeeded), "{finished:?}");
    assert!(view.ranges[..3].iter().all(|it| it.descriptor.replica_on(NodeId(2)).is_none()));
    assert_eq!(view.ranges[3], other);
}

#[test]
fn a_piece_that_has_arrived_is_repaired_but_not_moved_away_while_the_others_follow() {
    let [start, end] = ["", ""].map(|key| StoredKey(key.into()));
    let jobs = [job(Goal::MoveSpan { from: NodeId(2), to: NodeId(4), start, end })];
    let mut view =
        cluster(4, vec![range(RANGE, "", "m", &[1, 3, 4]), range(RIGHT, "m", "", &[1, 2, 3])]);
    let back = Operator {
        range_id: RANGE,
        epoch: view.ranges[0].descriptor.epoch,
        leader: NodeId(1),
        step: Step::AddLearner { node_id: NodeId(2) },
        why: String::new(),
    };
    let changed = |view: &ClusterView, mut plan: Vec<Operator>| -> Vec<RangeId> {
        let (policy, now) = (Policy::default(), at(Duration::ZERO));
        RangeJobs::default().update_plan(&jobs, view, &policy, &mut plan, now);
        plan.iter().map(|operator| operator.range_id).collect()
    };
    assert_eq!(changed(&view, vec![back.clone()]), [RIGHT]);
    view.nodes[2].liveness = Liveness::Down;
    assert!(changed(&view, vec![back.clone()]).contains(&RANGE), "a replica is lost");
    carry_out(&mut view, &back);
    assert!(!changed(&view, Vec::new()).contains(&RANGE), "its replacement stays");
}

#[test]
fn a_merge_and_the_drain_of_its_leader_do_not_wait_for_each_other() {
    let ranges = vec![range(RANGE, "", "m", &[1, 2, 3]), range(RIGHT, "m", "", &[2, 1, 3])];
    let (mut view, policy) = (cluster(4, ranges), Policy::default());
    view.nodes[0].draining = true;
    let (mut plan, _) = rangedb_planner::plan(&view, &policy, 0);
    let jobs = [job(Goal::Merge { right: RIGHT, version: 1 })];
    RangeJobs::default().update_plan(&jobs, &view, &policy, &mut plan, at(Duration::ZERO));
    assert!(plan.iter().any(|operator| operator.range_id == RANGE), "{plan:?}");
}

#[test]
fn a_merge_brings_the_right_range_to_the_left_one_first() {
    let ranges = vec![range(RANGE, "", "m", &[1, 2, 3]), range(RIGHT, "m", "", &[5, 4, 2])];
    let mut view = cluster(5, ranges);
    let request = job(Goal::Merge { right: RIGHT, version: 1 });
    let (_, end) = run(&request, &mut view);
    let right_epoch = view.ranges[1].descriptor.epoch;
    assert_eq!(end, Err(Step::Merge { right: RIGHT, right_epoch }));
    let mut nodes: Vec<_> =
        view.ranges[1].descriptor.replicas.iter().map(|replica| replica.node_id.get()).collect();
    nodes.sort_unstable();
    assert_eq!((nodes, view.ranges[1].leader), (vec![1, 2, 3], Some(NodeId(1))));
    // The planner does not separate them while the last replica catches up.
    let caught_up = std::mem::take(&mut view.ranges[1].caught_up);
    let apart = Operator {
        range_id: RIGHT,
        epoch: right_epoch,
        leader: NodeId(1),
        step: Step::TransferLeader { to: view.ranges[1].descriptor.replicas[0] },
        why: String::new(),
    };
    let mut plan = vec![apart];
    let now = at(Duration::ZERO);
    let jobs = std::slice::from_ref(&request);
    RangeJobs::default().update_plan(jobs, &view, &Policy::default(), &mut plan, now);
    assert_eq!(plan, Vec::new());
    view.ranges[1].caught_up = caught_up;
    // Once the range is frozen the planner continues the merge, and its operators are kept.
    view.ranges[1].merging = Some(PendingMerge { left_range_id: RANGE, left_version: 1 });
    let abort = Operator {
        range_id: RANGE,
        epoch: view.ranges[0].descriptor.epoch,
        leader: NodeId(1),
        step: Step::AbortMerge { left_version: 1 },
        why: String::new(),
    };
    let mut plan = vec![abort.clone()];
    let finished = RangeJobs::default().update_plan(
        std::slice::from_ref(&request),
        &view,
        &Policy::default(),
        &mut plan,
        now,
    );
    assert_eq!((plan, finished), (vec![abort], Vec::new()));
    // The merge was aborted; then it was done.
    view.ranges[0].descriptor.epoch.version = 2;
    assert!(!result_of(&request, &view).succeeded);
    view.ranges.pop();
    view.ranges[0].descriptor.span = Span::all();
    assert!(result_of(&request, &view).succeeded);
}

#[test]
fn a_transfer_ends_when_the_node_leads() {
    let mut view = cluster(3, vec![range(RANGE, "", "", &[1, 2, 3])]);
    let request = job(Goal::TransferLeader { to: NodeId(2) });
    let to = view.ranges[0].descriptor.replicas[1];
    assert_eq!(step(&request, &view), Step::TransferLeader { to });
    view.ranges[0].leader = Some(NodeId(2));
    assert!(result_of(&request, &view).succeeded);
    view.ranges[0].leader = Some(NodeId(1));
    view.ranges[0].descriptor.replicas.remove(1);
    assert!(!result_of(&request, &view).succeeded);
}

#[test]
fn a_job_is_not_kept_for_ever() {
    let mut view = cluster(3, vec![range(RANGE, "", "", &[1, 2, 3])]);
    view.ranges[0].leader = None;
    let jobs = [job(Goal::TransferLeader { to: NodeId(2) })];
    let policy = Policy::default();
    let mut range_jobs = RangeJobs::default();
    let mut plan = Vec::new();
    let mut at =
        |time| range_jobs.update_plan(&jobs, &view, &policy, &mut plan, MonotonicTime(time));
    assert!(at(Duration::ZERO).is_empty());
    assert!(at(JOB_TIMEOUT - Duration::from_secs(1)).is_empty());
    let finished = at(JOB_TIMEOUT);
    assert!(
        finished[0].why.contains("too long") && finished[0].why.contains("leader is unknown"),
        "{finished:?}"
    );
    range_jobs.record_finished(finished, MonotonicTime(JOB_TIMEOUT));
    assert!(!range_jobs.last_finished(RANGE).unwrap().succeeded);
    assert_eq!(range_jobs.drop_old_results(MonotonicTime(JOB_TIMEOUT)), []);
    assert_eq!(range_jobs.drop_old_results(MonotonicTime(JOB_TIMEOUT * 3)), [RANGE]);
    assert_eq!(range_jobs.last_finished(RANGE), None);
}

#[test]
fn a_step_without_effect_ends_its_job() {
    let mut view = cluster(3, vec![range(RANGE, "", "", &[1, 2, 3])]);
    let jobs = [job(Goal::Split { at: SplitMethod::Size, version: 1 })];
    let mut range_jobs = RangeJobs::default();
    let mut round = |view: &ClusterView, time| {
        let mut plan = Vec::new();
        range_jobs.update_plan(&jobs, view, &Policy::default(), &mut plan, MonotonicTime(time))
    };
    assert!(round(&view, Duration::ZERO).is_empty());
    let nearly = STEP_TIMEOUT - Duration::from_secs(1);
    assert!(round(&view, nearly).is_empty());
    // With another epoch the timeout of the step begins again.
    view.ranges[0].descriptor.epoch.conf_version += 1;
    assert!(round(&view, STEP_TIMEOUT).is_empty());
    let finished = round(&view, STEP_TIMEOUT * 2);
    assert!(finished[0].why.contains("found no split key"), "{finished:?}");
}

#[test]
fn repairs_go_on_while_a_job_waits() {
    let mut view = cluster(5, vec![range(RANGE, "", "", &[1, 2, 3])]);
    let request = job(Goal::Move { from: NodeId(2), to: NodeId(4) });
    let (plan, _) = round(&request, &view);
    carry_out(&mut view, &plan[0]);
    view.ranges[0].caught_up.pop_last();
    view.nodes[2].liveness = Liveness::Down;
    let repair = Operator { step: Step::AddLearner { node_id: NodeId(5) }, ..plan[0].clone() };
    let mut plan = vec![repair];
    let now = at(Duration::ZERO);
    RangeJobs::default().update_plan(&[request], &view, &Policy::default(), &mut plan, now);
    assert_eq!(plan.len(), 1);
}

#[test]
fn a_move_to_a_node_that_gets_no_data_is_given_up() {
    let mut view = cluster(4, vec![range(RANGE, "", "", &[1, 2, 3])]);
    let request = job(Goal::Move { from: NodeId(2), to: NodeId(4) });
    let (plan, _) = round(&request, &view);
    carry_out(&mut view, &plan[0]);
    let new = view.ranges[0].caught_up.pop_last().unwrap();
    assert!(round(&request, &view).1.is_empty(), "it is being filled");
    view.ranges[0].failed_learners.insert(new, "the disk is full".to_owned());
    let ended = result_of(&request, &view);
    assert!(!ended.succeeded && ended.why.contains("the disk is full"), "{ended:?}");
}

#[test]
fn a_transferred_leadership_is_pinned_while_the_node_still_leads() {
    let mut view = cluster(3, vec![range(RANGE, "", "", &[2, 1, 3])]);
    let mut range_jobs = RangeJobs::default();
    range_jobs.pin_transferred_leaders(&mut view);
    assert!(!view.ranges[0].leader_pinned);
    let job = job(Goal::TransferLeader { to: NodeId(2) });
    let why = "done".to_owned();
    range_jobs.record_finished(vec![FinishedJob { job, succeeded: true, why }], at(Duration::ZERO));
    range_jobs.pin_transferred_leaders(&mut view);
    assert!(view.ranges[0].leader_pinned);
    view.ranges[0].leader = Some(NodeId(3));
    range_jobs.pin_transferred_leaders(&mut view);
    assert!(!view.ranges[0].leader_pinned, "another node was elected since");
}

#[test]
fn scatter_evens_out_replicas_and_leaders_and_then_stops() {
    let key = |index: u64| if index == 12 { String::new() } else { format!("k{index:02}") };
    let ranges = (0..12).map(|index| {
        let start = if index == 0 { String::new() } else { key(index) };
        range(RangeId(index + 1), &start, &key(index + 1), &[1, 2, 3])
    });
    let mut view = cluster(4, ranges.collect());
    let everything = Span::all();
    assert_eq!(scatter(&view, &everything, 2, |_| false).len(), 2);
    assert!(scatter(&view, &everything, 100, |_| true).is_empty());
    for _ in 0..10 {
        let jobs = scatter(&view, &everything, 100, |_| false);
        if jobs.is_empty() {
            let on = |node: u64| {
                let holds =
                    |range: &&RangeView| range.descriptor.replica_on(NodeId(node)).is_some();
                view.ranges.iter().filter(holds).count()
            };
            let leads = |node: u64| {
                let leads = |range: &&RangeView| range.leader == Some(NodeId(node));
                view.ranges.iter().filter(leads).count()
            };
            for node in 1..=4 {
                assert!((8..=10).contains(&on(node)), "{} replicas on {node}", on(node));
                assert!((2..=4).contains(&leads(node)), "{} leaders on {node}", leads(node));
            }
            return;
        }
        for job in jobs {
            assert!(run(&job, &mut view).1.unwrap().succeeded);
        }
    }
    panic!("it does not settle");
}
