//! Single decisions of the planner: one view, one plan.

use rangedb_planner::{ClusterView, Liveness, NodeView, Operator, Policy, RangeView, Step, plan};
use rangedb_types::{
    DiskState, Epoch, NodeId, RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole, Span,
};
use std::collections::BTreeSet;
use std::time::Duration;

pub(crate) const SEED: u64 = 7;
use ReplicaRole::{IncomingVoter, Learner, Voter};

pub(crate) fn node(id: u64) -> NodeView {
    NodeView::new(NodeId(id))
}

fn in_zone(id: u64, zone: &str) -> NodeView {
    NodeView { zone: zone.to_owned(), ..node(id) }
}

/// A range led from the node of the first replica. The replica on node n has the id 100 + n.
pub(crate) fn range(replicas: &[(u64, ReplicaRole)], caught_up: &[u64]) -> RangeView {
    let replicas: Vec<_> = replicas
        .iter()
        .map(|(node, role)| Replica {
            replica_id: ReplicaId(100 + node),
            node_id: NodeId(*node),
            role: *role,
        })
        .collect();
    RangeView {
        leader: Some(replicas[0].node_id),
        caught_up: caught_up.iter().map(|node| ReplicaId(100 + node)).collect(),
        ..RangeView::new(RangeDescriptor {
            range_id: RangeId(1),
            span: Span::all(),
            epoch: Epoch { version: 1, conf_version: 4 },
            replicas,
        })
    }
}

pub(crate) fn policy(replication_factor: usize) -> Policy {
    Policy { replication_factor, moves_per_node_max: 2, ..Policy::default() }
}

fn plan_one(
    nodes: Vec<NodeView>,
    range: RangeView,
    factor: usize,
) -> (Option<Operator>, Vec<String>) {
    let view = ClusterView { nodes, ranges: vec![range] };
    let (mut operators, explanation) = plan(&view, &policy(factor), SEED);
    assert!(operators.len() <= 1);
    (operators.pop(), explanation.pending())
}

fn step(nodes: Vec<NodeView>, range: RangeView, factor: usize) -> Option<Step> {
    plan_one(nodes, range, factor).0.map(|operator| operator.step)
}

pub(crate) fn learner(node: u64) -> Replica {
    Replica { replica_id: ReplicaId(100 + node), node_id: NodeId(node), role: Learner }
}

fn promote(nodes: &[u64]) -> Option<Step> {
    Some(Step::ChangeVoters {
        promote: nodes.iter().map(|node| learner(*node)).collect(),
        demote: Vec::new(),
    })
}

#[test]
fn one_node_runs_alone_and_says_so() {
    let (operator, pending) = plan_one(vec![node(1)], range(&[(1, Voter)], &[1]), 3);
    assert_eq!(operator, None);
    assert_eq!(pending, ["range 1 needs 3 replicas, 1 node is up"]);
}

#[test]
fn two_nodes_hold_a_voter_and_a_learner() {
    let nodes = || vec![node(1), node(2)];
    let add = step(nodes(), range(&[(1, Voter)], &[1]), 3);
    assert_eq!(add, Some(Step::AddLearner { node_id: NodeId(2) }));
    let (operator, pending) = plan_one(nodes(), range(&[(1, Voter), (2, Learner)], &[1, 2]), 3);
    assert_eq!(operator, None);
    assert!(pending[0].contains("1 voter and 1 learner"), "{pending:?}");
}

#[test]
fn a_node_with_a_much_slower_disk_leads_no_range() {
    let disk = |id, millis| NodeView { disk_sync: Duration::from_millis(millis), ..node(id) };
    let three = || range(&[(1, Voter), (2, Voter), (3, Voter)], &[1, 2, 3]);
    let moves = |nodes| matches!(step(nodes, three(), 3), Some(Step::TransferLeader { .. }));
    assert!(moves(vec![disk(1, 200), disk(2, 5), disk(3, 5)]));
    assert!(!moves(vec![disk(1, 200), disk(2, 80), disk(3, 80)]), "all are slow");
    assert!(!moves(vec![disk(1, 60), disk(2, 1), disk(3, 1)]), "it is fast enough");
    assert!(!moves(vec![disk(1, 5), disk(2, 300), disk(3, 5)]), "it leads nothing");
    assert!(!moves(vec![disk(1, 200), disk(2, 0), disk(3, 0)]), "nothing to compare it with");
    let first_to_measure = NodeView { just_slowed: true, ..disk(1, 700) };
    assert!(!moves(vec![first_to_measure, disk(2, 5), disk(3, 5)]), "the others may follow");
}

#[test]
fn a_starved_node_leads_no_range_unless_all_are_starved() {
    let starved = |id| NodeView { is_starved: true, ..node(id) };
    let three = || range(&[(1, Voter), (2, Voter), (3, Voter)], &[1, 2, 3]);
    let moves = |nodes| matches!(step(nodes, three(), 3), Some(Step::TransferLeader { .. }));
    assert!(moves(vec![starved(1), node(2), node(3)]));
    assert!(!moves(vec![starved(1), starved(2), starved(3)]));
}

#[test]
fn leaders_move_to_the_nodes_that_most_gateways_can_call() {
    let unreached = |id, gateways| NodeView {
        unreached_by_gateways: gateways,
        is_unreached_for_long: true,
        ..node(id)
    };
    let voters = || range(&[(1, Voter), (2, Voter), (3, Voter)], &[1, 2, 3]);
    let target = |nodes, range| match step(nodes, range, 3) {
        Some(Step::TransferLeader { to }) => Some(to.node_id.get()),
        _ => None,
    };
    let pinned = RangeView { leader_pinned: true, leader_cooldown: true, ..voters() };
    assert_eq!(target(vec![unreached(1, 1), unreached(2, 1), node(3)], pinned), Some(3));
    assert_eq!(target((1..=3).map(|id| unreached(id, 1)).collect(), voters()), None);
    let recent = NodeView { is_unreached_for_long: false, ..unreached(1, 1) };
    assert_eq!(target(vec![recent, node(2), node(3)], voters()), None);
    let full = NodeView { disk: DiskState::Full, ..node(1) };
    let nodes = vec![full, unreached(2, 1), NodeView { catching_up: true, ..node(3) }, node(4)];
    assert_eq!(target(nodes, voters()), Some(2), "the range has no better voter");
}

#[test]
fn a_node_whose_disk_is_full_leads_nothing_and_gets_nothing() {
    let disk = |id, disk| NodeView { disk, ..node(id) };
    let three = || range(&[(1, Voter), (2, Voter), (3, Voter)], &[1, 2, 3]);
    let moves = |nodes| matches!(step(nodes, three(), 3), Some(Step::TransferLeader { .. }));
    let (ok, tight, full) = (DiskState::Normal, DiskState::Tight, DiskState::Full);
    assert!(moves(vec![disk(1, full), disk(2, ok), disk(3, full)]));
    assert!(!moves(vec![disk(1, full), disk(2, full), disk(3, full)]), "all are full");
    assert!(!moves(vec![disk(1, tight), disk(2, ok), disk(3, ok)]), "it has room for writes");
    let one = || range(&[(1, Voter)], &[1]);
    assert_eq!(step(vec![disk(1, ok), disk(2, tight)], one(), 3), None, "no new replica there");
}

#[test]
fn caught_up_learners_are_promoted_together() {
    let nodes = || vec![node(1), node(2), node(3)];
    let replicas = [(1, Voter), (2, Learner), (3, Learner)];
    assert_eq!(step(nodes(), range(&replicas, &[1, 2, 3]), 3), promote(&[2, 3]));
    // With one of them the range would have two voters.
    let (operator, pending) = plan_one(nodes(), range(&replicas, &[1, 2]), 3);
    assert_eq!(operator, None);
    assert_eq!(pending, ["range 1 needs 3 voters, has 1; 1 of 2 learners have caught up"]);
}

#[test]
fn five_replicas_may_grow_by_way_of_three_voters() {
    let nodes = (1..=5).map(node).collect();
    let replicas = [(1, Voter), (2, Learner), (3, Learner), (4, Learner), (5, Learner)];
    assert_eq!(step(nodes, range(&replicas, &[1, 2, 4, 5]), 5), promote(&[2, 4]));
}

#[test]
fn an_even_factor_is_obeyed_once_the_nodes_are_there() {
    let replicas = [(1, Voter), (2, Learner)];
    assert_eq!(step(vec![node(1), node(2)], range(&replicas, &[1, 2]), 2), promote(&[2]));
}

#[test]
fn a_joint_configuration_is_left_before_anything_else() {
    let replicas = [(1, Voter), (2, IncomingVoter)];
    assert_eq!(step(vec![node(1)], range(&replicas, &[]), 3), Some(Step::LeaveJoint));
}

#[test]
fn without_a_leader_nothing_is_done() {
    let without_leader =
        RangeView { leader: None, ..range(&[(1, Voter), (2, IncomingVoter)], &[]) };
    let (operator, pending) = plan_one(vec![node(1), node(2)], without_leader, 3);
    assert_eq!(operator, None);
    assert_eq!(pending, ["range 1 has no leader that reports"]);
}

#[test]
fn operators_carry_the_epoch_and_the_leader() {
    let (operator, _) = plan_one(vec![node(1), node(2)], range(&[(1, Voter)], &[1]), 3);
    let operator = operator.unwrap();
    assert_eq!(operator.epoch, Epoch { version: 1, conf_version: 4 });
    assert_eq!(operator.leader, NodeId(1));
}

#[test]
fn zones_come_before_evenness() {
    let nodes = vec![in_zone(1, "a"), in_zone(2, "a"), in_zone(3, "b")];
    let mut view = ClusterView { nodes, ranges: Vec::new() };
    // Node 3 has the most replicas, and is the only one in another zone.
    for _ in 0..5 {
        view.ranges.push(range(&[(3, Voter)], &[3]));
    }
    view.ranges.insert(0, range(&[(1, Voter)], &[1]));
    let (operators, _) = plan(&view, &policy(3), SEED);
    assert_eq!(operators[0].step, Step::AddLearner { node_id: NodeId(3) });
}

#[test]
fn unavailable_nodes_receive_no_replicas() {
    let mut nodes = vec![node(1), node(2), node(3), node(4)];
    nodes[1].liveness = Liveness::Suspect;
    nodes[2].liveness = Liveness::Down;
    nodes[3].accepts_replicas = false;
    assert_eq!(step(nodes, range(&[(1, Voter)], &[1]), 3), None);
}

#[test]
fn a_learner_that_is_down_is_neither_promoted_nor_waited_for() {
    let mut nodes = vec![node(1), node(2), node(3), node(4)];
    nodes[2].liveness = Liveness::Down;
    let replicas = [(1, Voter), (2, Learner), (3, Learner)];
    let next = step(nodes.clone(), range(&replicas, &[1, 2, 3]), 3);
    assert_eq!(next, Some(Step::AddLearner { node_id: NodeId(4) }));
    let replicas = [(1, Voter), (2, Learner), (3, Learner), (4, Learner)];
    assert_eq!(step(nodes.clone(), range(&replicas, &[1, 2, 3, 4]), 3), promote(&[2, 4]));
    let replicas = [(1, Voter), (2, Voter), (3, Learner), (4, Voter)];
    let next = step(nodes, range(&replicas, &[1, 2, 4]), 3);
    assert_eq!(next, Some(Step::Remove { replica: learner(3) }));
}

#[test]
fn a_node_takes_only_so_many_copies_at_once() {
    let mut view = ClusterView { nodes: vec![node(1), node(2)], ranges: Vec::new() };
    for id in 0..5 {
        let mut range = range(&[(1, Voter)], &[1]);
        range.descriptor.range_id = RangeId(id);
        view.ranges.push(range);
    }
    let (operators, explanation) = plan(&view, &policy(3), SEED);
    assert_eq!(operators.len(), 2);
    let waiting =
        explanation.pending().iter().filter(|why| why.contains("waits for other")).count();
    assert_eq!(waiting, 3);
}

#[test]
fn a_plan_is_the_same_twice() {
    let nodes: Vec<_> = (1..=7).map(node).collect();
    let view = ClusterView { nodes, ranges: vec![range(&[(4, Voter)], &[4]); 3] };
    assert_eq!(plan(&view, &policy(3), 1), plan(&view, &policy(3), 1));
    let targets: BTreeSet<_> = (0..50)
        .map(|seed| match plan(&view, &policy(3), seed).0[0].step {
            Step::AddLearner { node_id } => node_id,
            _ => panic!("a learner is due"),
        })
        .collect();
    assert!(targets.len() > 3, "seeds choose between equals: {targets:?}");
}

#[test]
fn surplus_voters_lose_their_vote_and_then_their_replica() {
    let nodes = || (1..=3).map(node).collect();
    let replicas = [(1, Voter), (2, Voter), (3, Voter)];
    let next = step(nodes(), range(&replicas, &[1, 2, 3]), 1);
    let Some(Step::TransferLeader { to }) = next else {
        panic!("the leader is the oldest: {next:?}")
    };
    let mut led_elsewhere = range(&replicas, &[1, 2, 3]);
    led_elsewhere.leader = Some(to.node_id);
    let next = step(nodes(), led_elsewhere, 1);
    assert!(
        matches!(&next, Some(Step::TransferLeader { .. } | Step::ChangeVoters { .. })),
        "{next:?}"
    );
    let next = step(nodes(), range(&[(1, Voter), (2, Voter)], &[1, 2]), 2);
    assert_eq!(next, None, "an even factor is obeyed");
}

/// Regression: a leader on a draining node, with all other voters on draining nodes, had no possible successor, so
/// the range was never moved.
#[test]
fn a_leader_without_successor_lets_other_voters_be_replaced_first() {
    let mut nodes: Vec<_> = (1..=6).map(node).collect();
    nodes[0].draining = true;
    nodes[1].draining = true;
    nodes[2].liveness = Liveness::Down;
    let replicas = [(1, Voter), (2, Voter), (3, Voter), (4, Learner), (5, Learner), (6, Learner)];
    let next = step(nodes, range(&replicas, &[1, 2, 4, 5, 6]), 3);
    let Some(Step::ChangeVoters { promote, demote }) = next else {
        panic!("two voters are due: {next:?}")
    };
    let on_nodes = |replicas: &[Replica]| -> Vec<_> {
        replicas.iter().map(|replica| replica.node_id.get()).collect()
    };
    assert_eq!(on_nodes(&promote), [4, 5]);
    assert_eq!(on_nodes(&demote), [3, 2]);
}

/// Regression, the same with a replication factor of 1: the leader was selected for removal first, and nothing was
/// removed.
#[test]
fn a_leader_on_a_draining_node_waits_for_a_follower_that_can_lead() {
    let mut nodes: Vec<_> = (1..=3).map(node).collect();
    nodes[0].draining = true;
    nodes[1].draining = true;
    let replicas = [(1, Voter), (2, Voter), (3, Learner)];
    let next = step(nodes, range(&replicas, &[1, 2, 3]), 1);
    let demoted = Replica { role: Voter, ..learner(2) };
    let swap = Step::ChangeVoters { promote: vec![learner(3)], demote: vec![demoted] };
    assert_eq!(next, Some(swap));
}

/// A copy that began now would replace the absent voter, and the drain would need a second one.
#[test]
fn a_drain_waits_until_another_node_of_the_range_is_back_or_lost() {
    let adds_learner = |draining: Liveness, other: Liveness| {
        let mut nodes: Vec<_> = (1..=6).map(node).collect();
        nodes[1].draining = true;
        nodes[1].liveness = draining;
        nodes[2].liveness = other;
        let voters: Vec<_> = (1..=5).map(|id| (id, Voter)).collect();
        matches!(step(nodes, range(&voters, &[1, 4, 5]), 5), Some(Step::AddLearner { .. }))
    };
    assert!(!adds_learner(Liveness::Up, Liveness::Suspect));
    assert!(adds_learner(Liveness::Up, Liveness::Up));
    assert!(adds_learner(Liveness::Up, Liveness::Down));
    // The replicas of a node that is itself away are rebuilt at once.
    assert!(adds_learner(Liveness::Suspect, Liveness::Suspect));
}

/// Four voters with one lost tolerate no further failure; three healthy ones do.
#[test]
fn a_learner_takes_the_place_of_a_lost_voter_before_it_adds_a_vote() {
    let mut nodes: Vec<_> = (1..=5).map(node).collect();
    nodes[2].liveness = Liveness::Down;
    let replicas = [(1, Voter), (2, Voter), (3, Voter), (4, Learner), (5, Learner)];
    let next = step(nodes, range(&replicas, &[1, 2, 4]), 4);
    let demoted = Replica { role: Voter, ..learner(3) };
    let swap = Step::ChangeVoters { promote: vec![learner(4)], demote: vec![demoted] };
    assert_eq!(next, Some(swap));
}

/// Regression: where zones keep two nodes above the mean, the fuller one must still give replicas to the other.
/// Ranges already tried for a move across the mean were not tried again.
#[test]
fn nodes_on_one_side_of_the_mean_are_evened_out_too() {
    let zones = ["a", "a", "a", "b", "b", "b", "c", "c"];
    let nodes = (1..).zip(zones).map(|(id, zone)| in_zone(id, zone)).collect();
    let mut view = ClusterView { nodes, ranges: Vec::new() };
    for id in 0..100 {
        let on = [1 + id % 3, 4 + id % 3, if id < 58 { 7 } else { 8 }];
        let mut range = range(&on.map(|node| (node, Voter)), &on);
        range.descriptor.range_id = RangeId(id);
        view.ranges.push(range);
    }
    let (operators, _) = plan(&view, &policy(3), SEED);
    let learners: Vec<_> = operators
        .iter()
        .map(|operator| &operator.step)
        .filter(|step| matches!(step, Step::AddLearner { .. }))
        .collect();
    assert_eq!(learners, [&Step::AddLearner { node_id: NodeId(8) }; 2]);
}

/// Regression: the learner was placed on an unreachable node and never received its data; repair waited for it
/// without an explanation.
#[test]
fn a_learner_that_gets_no_data_is_replaced_on_another_node_and_removed() {
    let why = "the range's leader cannot reach it";
    let with_failed_learner = |replicas: &[(u64, ReplicaRole)], caught_up: &[u64]| {
        let failed_learners = [(ReplicaId(104), why.to_owned())].into();
        RangeView { failed_learners, ..range(replicas, caught_up) }
    };
    let mut nodes: Vec<_> = (1..=5).map(node).collect();
    nodes[2].liveness = Liveness::Down;
    let replicas = [(1, Voter), (2, Voter), (3, Voter), (4, Learner)];
    let next = step(nodes.clone(), with_failed_learner(&replicas, &[1, 2]), 3);
    assert_eq!(next, Some(Step::AddLearner { node_id: NodeId(5) }));
    let replicas = [(1, Voter), (2, Voter), (5, Voter), (4, Learner)];
    let (operator, _) = plan_one(nodes.clone(), with_failed_learner(&replicas, &[1, 2, 5]), 3);
    let operator = operator.unwrap();
    assert_eq!(operator.step, Step::Remove { replica: learner(4) });
    assert!(operator.why.contains(why), "{}", operator.why);
    // No other node is available: the learner is removed all the same, and its node is not retried at once.
    nodes.pop();
    let replicas = [(1, Voter), (2, Voter), (3, Voter), (4, Learner)];
    let next = step(nodes.clone(), with_failed_learner(&replicas, &[1, 2]), 3);
    assert_eq!(next, Some(Step::Remove { replica: learner(4) }));
    let avoided = RangeView {
        avoided_nodes: [(NodeId(4), "the disk is full".to_owned())].into(),
        ..range(&replicas[..3], &[1, 2])
    };
    let (operator, pending) = plan_one(nodes.clone(), avoided.clone(), 3);
    assert_eq!(operator, None);
    assert!(
        pending[0].contains("node 4 failed to receive a copy lately: the disk is full"),
        "{pending:?}"
    );
    // Later its node is retried if there is no better one.
    let retriable = RangeView { retriable_nodes: [NodeId(4)].into(), ..avoided };
    let next = step(nodes.clone(), retriable.clone(), 3);
    assert_eq!(next, Some(Step::AddLearner { node_id: NodeId(4) }));
    nodes.push(node(5));
    assert_eq!(step(nodes, retriable, 3), Some(Step::AddLearner { node_id: NodeId(5) }));
}

/// Regression: a live voter was demoted instead, which left two of three live copies.
#[test]
fn an_unreachable_voter_is_replaced_before_a_live_one() {
    let mut nodes: Vec<_> = (1..=4).map(node).collect();
    nodes[2].liveness = Liveness::Suspect;
    let replicas = [(1, Voter), (2, Voter), (3, Voter), (4, Learner)];
    let range = RangeView { down: [ReplicaId(103)].into(), ..range(&replicas, &[1, 2, 4]) };
    let demoted = Replica { role: Voter, ..learner(3) };
    let swap = Step::ChangeVoters { promote: vec![learner(4)], demote: vec![demoted] };
    assert_eq!(step(nodes, range, 3), Some(swap));
}

#[test]
fn a_range_with_too_few_live_replicas_says_what_it_waits_for() {
    let mut nodes: Vec<_> = (1..=3).map(node).collect();
    nodes[2].liveness = Liveness::Suspect;
    nodes[2].problem = "was last heard from 40 s ago".to_owned();
    let replicas = [(1, Voter), (2, Voter), (3, Voter)];
    let plan_for = |nodes: Vec<NodeView>, range: RangeView| {
        let (operators, explanation) =
            plan(&ClusterView { nodes, ranges: vec![range] }, &policy(3), SEED);
        assert!(operators.is_empty(), "{operators:?}");
        (explanation.under_replicated, explanation.pending())
    };
    let (short, pending) = plan_for(nodes, range(&replicas, &[1, 2]));
    assert_eq!(short, 1);
    assert_eq!(pending, ["node 3 was last heard from 40 s ago; it holds replicas of 1 range"]);
    // Its node is up, but the leader cannot reach it.
    let down = RangeView { down: [ReplicaId(103)].into(), ..range(&replicas, &[1, 2]) };
    let (short, pending) = plan_for((1..=3).map(node).collect(), down);
    assert!(short == 1 && pending[0].contains("replica on node 3"), "{pending:?}");
    // Its replacement is being filled.
    let mut nodes: Vec<_> = (1..=4).map(node).collect();
    nodes[2].liveness = Liveness::Down;
    let filling = [(1, Voter), (2, Voter), (3, Voter), (4, Learner)];
    let (short, pending) = plan_for(nodes, range(&filling, &[1, 2]));
    assert!(
        short == 1 && pending[0].contains("replacement on node 4 is being filled"),
        "{pending:?}"
    );
    assert_eq!(plan_for((1..=3).map(node).collect(), range(&replicas, &[1, 2, 3])).0, 0);
}

/// Regression: after faults, leaders moved back and forth many times per second.
#[test]
fn a_recently_moved_leader_stays_unless_its_node_drains() {
    let view = |cooldown: bool, pinned: bool| {
        let ranges = (1..=6).map(|id| {
            let mut range = range(&[(1, Voter), (2, Voter), (3, Voter)], &[1, 2, 3]);
            range.descriptor.range_id = RangeId(id);
            (range.leader_cooldown, range.leader_pinned) = (cooldown, pinned);
            range
        });
        ClusterView { nodes: (1..=3).map(node).collect(), ranges: ranges.collect() }
    };
    let transfers = |view: &ClusterView| {
        let policy = Policy { merge_size_bytes: 0, ..policy(3) };
        let steps = plan(view, &policy, SEED).0.into_iter().map(|operator| operator.step);
        steps.filter(|step| matches!(step, Step::TransferLeader { .. })).count()
    };
    assert!(transfers(&view(false, false)) > 0);
    assert_eq!(transfers(&view(true, false)), 0);
    assert_eq!(transfers(&view(false, true)), 0);
    let mut drained = view(true, true);
    drained.nodes[0].draining = true;
    assert_eq!(transfers(&drained), 6);
}
