//! Plans for changed ranges alone, beside those for all ranges.

use rangedb_planner::{
    ClusterView, Liveness, NodeConditions, NodeView, Planner, Policy, RangeView, Step, plan,
};
use rangedb_types::{
    Epoch, NodeId, RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole, Span,
};
use std::time::Duration;

/// Three nodes with ranges of a middling size, which they lead in turns.
fn settled(count: u64) -> ClusterView {
    let bound =
        |at: u64| if at.is_multiple_of(count) { Vec::new() } else { at.to_be_bytes().to_vec() };
    let range = |at: u64| {
        let replica = |node| Replica {
            replica_id: ReplicaId(at * 3 + node),
            node_id: NodeId(node),
            role: ReplicaRole::Voter,
        };
        let descriptor = RangeDescriptor {
            range_id: RangeId(at + 1),
            span: Span { start: bound(at), end: bound(at + 1) },
            epoch: Epoch { version: 1, conf_version: 1 },
            replicas: (1..=3).map(replica).collect(),
        };
        RangeView {
            leader: Some(NodeId(1 + at % 3)),
            caught_up: descriptor.replicas.iter().map(|it| it.replica_id).collect(),
            size_bytes: Some(100 << 20),
            ..RangeView::new(descriptor)
        }
    };
    let nodes = (1..=3).map(|id| NodeView::new(NodeId(id))).collect();
    ClusterView { nodes, ranges: (0..count).map(range).collect() }
}

#[test]
fn changed_ranges_get_the_plan_of_all_ranges_or_ask_for_it() {
    type Change = fn(&mut [RangeView]);
    let changes: [(Change, bool); 7] = [
        (|it| it[1].reads_per_second = 20, true),
        (|it| it[1].size_bytes = Some(1 << 30), true),
        (|it| it[1].leader = None, true),
        (|it| _ = it[1].down.insert(it[1].descriptor.replicas[0].replica_id), true),
        (|it| it[..2].iter_mut().for_each(|it| it.size_bytes = Some(1)), false),
        (|it| it[1].descriptor.replicas[0].role = ReplicaRole::Learner, false),
        (|it| it[1].descriptor.replicas[0].role = ReplicaRole::IncomingVoter, false),
    ];
    for (number, (change, is_local)) in changes.into_iter().enumerate() {
        let (mut all, policy) = (settled(300), Policy::default());
        change(&mut all.ranges[30..33]);
        let part = ClusterView { nodes: all.nodes.clone(), ranges: all.ranges[30..33].to_vec() };
        let whole = plan(&all, &policy, 1);
        assert!(is_local || !whole.0.is_empty(), "change {number}");
        assert_eq!(
            Planner::default().plan_changed(&part, &policy, 1),
            is_local.then_some(whole),
            "change {number}"
        );
    }
}

#[test]
fn conditions_of_nodes_change_only_at_thresholds() {
    let with = |available_gib: u64, sync_ms, liveness| {
        let mut nodes = settled(1).nodes;
        nodes.iter_mut().for_each(|node| node.disk_sync = Duration::from_millis(1));
        (nodes[0].capacity_bytes, nodes[0].available_bytes) = (100 << 30, available_gib << 30);
        (nodes[0].disk_sync, nodes[0].liveness) = (Duration::from_millis(sync_ms), liveness);
        NodeConditions::of(nodes)
    };
    let usual = with(60, 1, Liveness::Up);
    assert_eq!(with(59, 3, Liveness::Up), usual);
    assert_ne!(with(20, 1, Liveness::Up), usual);
    assert_ne!(with(60, 500, Liveness::Up), usual);
    assert_ne!(with(60, 1, Liveness::Suspect), usual);
}

#[test]
fn a_node_that_returns_to_many_ranges_gets_many_leaderships_in_one_plan() {
    let transfers = |count| {
        let mut view = settled(count);
        for range in view.ranges.iter_mut().filter(|range| range.leader == Some(NodeId(3))) {
            range.leader = Some(NodeId(1));
        }
        let operators = plan(&view, &Policy::default(), 1).0;
        assert!(operators.iter().all(|it| matches!(it.step, Step::TransferLeader { .. })));
        let to_third =
            |step: &Step| matches!(step, Step::TransferLeader { to } if to.node_id.0 == 3);
        operators.iter().filter(|it| to_third(&it.step)).count()
    };
    assert_eq!([300, 9_600].map(transfers), [8, 50]);
}
