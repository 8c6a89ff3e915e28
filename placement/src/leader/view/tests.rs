//! Heartbeats: the liveness of nodes, the leaders of ranges, and learners that get no data.

use super::*;
use rangedb_types::{Epoch, Replica, ReplicaRole};

const DEAD_AFTER: Duration = Duration::from_secs(60);
const NODE: NodeId = NodeId(1);
const RANGE: RangeId = RangeId(9);

fn at(seconds: u64) -> MonotonicTime {
    MonotonicTime(Duration::from_secs(seconds))
}

fn report(term: u64, conf_version: u64) -> wire::RangeReport {
    let range = RangeDescriptor {
        range_id: RANGE,
        span: Span::all(),
        epoch: Epoch { version: 1, conf_version },
        replicas: vec![Replica {
            replica_id: ReplicaId(11),
            node_id: NODE,
            role: ReplicaRole::Voter,
        }],
    };
    wire::RangeReport { range: Some((&range).into()), term, ..Default::default() }
}

fn heartbeat(ranges: Vec<wire::RangeReport>) -> wire::Heartbeat {
    wire::Heartbeat { ranges, ..Default::default() }
}

#[test]
fn a_node_without_heartbeats_is_suspect_and_then_down() {
    let mut view = View::new(at(100));
    assert_eq!(view.liveness(NODE, at(102), DEAD_AFTER), Liveness::Up, "time to find the leader");
    assert_eq!(view.liveness(NODE, at(104), DEAD_AFTER), Liveness::Suspect);
    view.connected(NODE, SessionId(1), at(104));
    view.heartbeat(NODE, SessionId(1), &heartbeat(Vec::new()), at(110)).unwrap();
    assert_eq!(view.liveness(NODE, at(112), DEAD_AFTER), Liveness::Up);
    assert_eq!(view.liveness(NODE, at(113), DEAD_AFTER), Liveness::Suspect);
    assert_eq!(view.liveness(NODE, at(170), DEAD_AFTER), Liveness::Down);
}

#[test]
fn reports_of_an_old_leader_are_ignored() {
    let mut view = View::new(at(0));
    view.connected(NODE, SessionId(1), at(0));
    view.connected(NodeId(2), SessionId(2), at(0));
    view.heartbeat(NODE, SessionId(1), &heartbeat(vec![report(5, 1)]), at(1)).unwrap();
    view.heartbeat(NodeId(2), SessionId(2), &heartbeat(vec![report(6, 1)]), at(1)).unwrap();
    assert_eq!(view.leader_of(RANGE, at(1)), Some(NodeId(2)));
    let accepted =
        view.heartbeat(NODE, SessionId(1), &heartbeat(vec![report(5, 3)]), at(2)).unwrap();
    assert!(accepted.is_empty());
    assert_eq!(view.leader_of(RANGE, at(2)), Some(NodeId(2)));
    // The old leader loses what another node leads by now.
    let lost = wire::Heartbeat { lost_leaderships: vec![RANGE.get()], ..Default::default() };
    view.heartbeat(NODE, SessionId(1), &lost, at(2)).unwrap();
    assert_eq!(view.leader_of(RANGE, at(2)), Some(NodeId(2)));
}

#[test]
fn a_few_writes_are_a_minor_change_of_their_range() {
    let mut view = View::new(at(0));
    view.connected(NODE, SessionId(1), at(0));
    let reports =
        [(0, 0, false), (1, 300, true), (0, 300, true), (1, 1 << 20, false), (500, 1 << 20, false)];
    for (writes_per_second, bytes, is_minor) in reports {
        let range =
            wire::RangeReport { writes_per_second, size_bytes: Some(bytes), ..report(5, 1) };
        view.heartbeat(NODE, SessionId(1), &heartbeat(vec![range]), at(1)).unwrap();
        let changes = view.take_range_changes();
        assert_eq!([changes.range_ids.is_empty(), changes.has_minor_changes], [is_minor; 2]);
    }
}

#[test]
fn epochs_never_go_back() {
    let mut view = View::new(at(0));
    view.connected(NODE, SessionId(1), at(0));
    let first = view.heartbeat(NODE, SessionId(1), &heartbeat(vec![report(5, 3)]), at(1)).unwrap();
    assert_eq!(first.len(), 1);
    assert!(
        view.heartbeat(NODE, SessionId(1), &heartbeat(vec![report(5, 2)]), at(1))
            .unwrap()
            .is_empty()
    );
    assert_eq!(view.range(RANGE).unwrap().descriptor.epoch.conf_version, 3);
}

#[test]
fn a_leader_whose_heartbeats_stop_is_unknown() {
    let mut view = View::new(at(0));
    view.connected(NODE, SessionId(1), at(0));
    view.heartbeat(NODE, SessionId(1), &heartbeat(vec![report(5, 1)]), at(1)).unwrap();
    assert_eq!(view.leader_of(RANGE, at(10)), Some(NODE));
    assert_eq!(view.leader_of(RANGE, at(11)), None);
    let lost = wire::Heartbeat { lost_leaderships: vec![RANGE.get()], ..Default::default() };
    view.heartbeat(NODE, SessionId(1), &lost, at(12)).unwrap();
    assert_eq!(view.leader_of(RANGE, at(12)), None);
}

#[test]
fn the_first_heartbeat_of_a_stream_replaces_the_nodes_leaderships() {
    let mut view = View::new(at(0));
    view.connected(NODE, SessionId(1), at(0));
    view.heartbeat(NODE, SessionId(1), &heartbeat(vec![report(5, 1)]), at(1)).unwrap();
    view.connected(NODE, SessionId(2), at(2));
    // The end of the old stream, and its late heartbeats, are ignored.
    view.disconnected(NODE, SessionId(1));
    assert!(view.is_connected(NODE));
    assert!(
        view.heartbeat(NODE, SessionId(1), &heartbeat(vec![report(7, 1)]), at(2))
            .unwrap()
            .is_empty()
    );
    view.heartbeat(NODE, SessionId(2), &heartbeat(Vec::new()), at(2)).unwrap();
    assert_eq!(view.leader_of(RANGE, at(2)), None);
    view.disconnected(NODE, SessionId(2));
    assert!(!view.is_connected(NODE));
}

fn first_range(view: &View, state: &State, second: u64) -> rangedb_planner::RangeView {
    view.cluster_view_of(state, &Span::all(), at(second)).ranges.remove(0)
}

fn descriptor(id: u64, start: &str, end: &str, version: u64) -> RangeDescriptor {
    RangeDescriptor {
        range_id: RangeId(id),
        span: Span { start: start.into(), end: end.into() },
        epoch: Epoch { version, conf_version: 1 },
        replicas: vec![Replica {
            replica_id: ReplicaId(10 + id),
            node_id: NODE,
            role: ReplicaRole::Voter,
        }],
    }
}

/// Ranges 1 to 5.
fn five_ranges() -> Vec<RangeDescriptor> {
    let bounds = ["", "b", "c", "d", "e", ""];
    (1..).zip(bounds.windows(2)).map(|(id, pair)| descriptor(id, pair[0], pair[1], 1)).collect()
}

#[test]
fn pages_have_each_range_once_although_ranges_merge_between_them() {
    let (view, mut state) = (View::new(at(0)), State::default());
    state.apply(&crate::state::Command::ReportRanges(five_ranges()));
    let mut ranges = Vec::new();
    let rest = view.copy_ranges(&state, &Span::all(), 2, at(0), &mut ranges).unwrap();
    assert_eq!((ranges.len(), &rest.start[..]), (2, &b"c"[..]));
    state.apply(&crate::state::Command::ReportRanges(vec![descriptor(2, "b", "d", 2)]));
    let rest = view.copy_ranges(&state, &rest, 2, at(0), &mut ranges).unwrap();
    assert_eq!(view.copy_ranges(&state, &rest, 2, at(0), &mut ranges), None);
    assert_eq!(ranges.len(), 4);
    assert_eq!(ranges, view.cluster_view_of(&state, &Span::all(), at(0)).ranges);
}

#[test]
fn reports_of_ranges_that_are_gone_are_removed_page_by_page() {
    let (mut view, mut state) = (View::new(at(0)), State::default());
    view.connected(NODE, SessionId(1), at(0));
    let reported = |range: &RangeDescriptor| wire::RangeReport {
        range: Some(range.into()),
        ..Default::default()
    };
    let all = heartbeat(five_ranges().iter().map(reported).collect());
    view.heartbeat(NODE, SessionId(1), &all, at(0)).unwrap();
    state.apply(&crate::state::Command::ReportRanges(vec![descriptor(1, "", "", 2)]));
    assert_eq!(view.retain_ranges(&state, RangeId(0), 9, at(9)), None);
    assert_eq!(view.ranges.len(), 5, "they may not have been stored yet");
    assert_eq!(view.retain_ranges(&state, RangeId(0), 3, at(10)), Some(RangeId(4)));
    assert_eq!(view.ranges.keys().map(|id| id.get()).collect::<Vec<_>>(), [1, 4, 5]);
    assert_eq!(view.retain_ranges(&state, RangeId(4), 3, at(10)), None);
    assert_eq!(view.ranges.len(), 1);
}

#[test]
fn the_leader_cooldown_follows_a_change_and_not_the_first_report() {
    let mut view = View::new(at(0));
    let mut state = State::default();
    let descriptor = report(5, 1).range.as_ref().unwrap().try_into().unwrap();
    state.apply(&crate::state::Command::ReportRanges(vec![descriptor]));
    for (node, term, second) in [(NODE, 5, 1), (NodeId(2), 6, 20)] {
        view.connected(node, SessionId(node.get()), at(second));
        let heartbeat = heartbeat(vec![report(term, 1)]);
        view.heartbeat(node, SessionId(node.get()), &heartbeat, at(second)).unwrap();
        let rests = |second| first_range(&view, &state, second).leader_cooldown;
        assert_eq!(rests(second), node != NODE);
        assert!(!rests(second + 10));
    }
}

/// The heartbeat of one of two voters, with its snapshot for a learner on node 3; the leader also reports the range.
fn heartbeat_with_learner(term: u64, leads: bool, failure: &str, down: bool) -> wire::Heartbeat {
    let replica = |id, role| Replica { replica_id: ReplicaId(10 + id), node_id: NodeId(id), role };
    let range = RangeDescriptor {
        range_id: RANGE,
        span: Span::all(),
        epoch: Epoch { version: 1, conf_version: 4 },
        replicas: vec![
            replica(1, ReplicaRole::Voter),
            replica(2, ReplicaRole::Voter),
            replica(3, ReplicaRole::Learner),
        ],
    };
    let down_replica_ids = if down { vec![13] } else { Vec::new() };
    let range = Some((&range).into());
    let report = wire::RangeReport { range, term, down_replica_ids, ..Default::default() };
    let attempt = wire::SnapshotAttempt {
        range_id: RANGE.get(),
        to_replica_id: 13,
        failure: failure.to_owned(),
    };
    let ranges = if leads { vec![report] } else { Vec::new() };
    wire::Heartbeat { snapshots: vec![attempt], ..heartbeat(ranges) }
}

/// The second in which the learner counts as failed. Node 1 leads the range; node 2 led it before.
fn failed_at(connected_at: u64, former: &str, present: &str, down: bool) -> Option<u64> {
    let mut view = View::new(at(0));
    for node in [1, 2, 3] {
        view.connected(NodeId(node), SessionId(node), at(connected_at));
    }
    (connected_at..connected_at + 100).find(|second| {
        for (node, leads, failure) in [(1, true, present), (2, false, former)] {
            let heartbeat = heartbeat_with_learner(5, leads, failure, down);
            view.heartbeat(NodeId(node), SessionId(node), &heartbeat, at(*second)).unwrap();
        }
        view.update_learners(DEAD_AFTER, at(*second));
        view.learners.failure(ReplicaId(13)).is_some()
    })
}

/// The learner was removed while the new leader sent its snapshot.
#[test]
fn a_failure_of_the_former_leader_does_not_fail_a_learner() {
    assert_eq!(failed_at(20, "stalled", "", false), None);
    assert_eq!(failed_at(20, "", "stalled", false), Some(50));
}

/// A new leader of placement does not know which learners have been complete before.
#[test]
fn learners_found_by_a_new_placement_leader_have_until_nodes_count_as_dead() {
    assert_eq!(failed_at(9, "", "stalled", true), Some(69));
    assert_eq!(failed_at(10, "", "stalled", true), Some(40));
}

#[test]
fn a_malformed_heartbeat_changes_nothing() {
    let mut view = View::new(at(0));
    view.connected(NODE, SessionId(1), at(0));
    let broken = wire::RangeReport::default();
    assert!(
        view.heartbeat(NODE, SessionId(1), &heartbeat(vec![report(5, 1), broken]), at(1)).is_err()
    );
    assert_eq!(view.range(RANGE), None);
}

#[test]
fn a_node_has_just_returned_after_a_silence_or_a_new_stream_but_not_for_a_new_leader() {
    let (mut view, node) = (View::new(at(0)), NodeId(1));
    view.connected(node, SessionId(1), at(1));
    assert!(!view.has_just_returned(node, at(1)));
    view.heartbeat(node, SessionId(1), &heartbeat(Vec::new()), at(5)).unwrap();
    assert!(view.has_just_returned(node, at(14)) && !view.has_just_returned(node, at(15)));
    view.connected(node, SessionId(2), at(20));
    assert!(view.has_just_returned(node, at(29)));
}

#[test]
fn a_disk_has_just_slowed_until_the_other_nodes_have_measured_theirs() {
    let mut view = View::new(at(0));
    view.connected(NODE, SessionId(1), at(0));
    let mut has_just_slowed = |second, sync_ms: u64| {
        let report = wire::Heartbeat { disk_sync_micros: sync_ms * 1_000, ..heartbeat(Vec::new()) };
        view.heartbeat(NODE, SessionId(1), &report, at(second)).unwrap();
        view.has_just_slowed(NODE, at(second))
    };
    assert!(!has_just_slowed(1, 5));
    assert!(has_just_slowed(2, 700) && has_just_slowed(9, 700));
    assert!(!has_just_slowed(10, 700));
    assert!(!has_just_slowed(11, 120) && has_just_slowed(12, 700), "it was slow before");
    assert!(!has_just_slowed(13, 3_000), "it hangs");
}

/// Three nodes. The result reports their shares at a second, and tells whether the first node is starved.
fn reporting_shares() -> impl FnMut(u64, [u64; 3]) -> bool {
    let (mut view, nodes) = (View::new(at(0)), [1, 2, 3].map(NodeId));
    for node in nodes {
        view.connected(node, SessionId(1), at(0));
    }
    move |second: u64, shares_ms: [u64; 3]| {
        for (node, ms) in nodes.into_iter().zip(shares_ms).rev() {
            let report =
                wire::Heartbeat { processor_share_micros: ms * 1_000, ..Default::default() };
            view.heartbeat(node, SessionId(1), &report, at(second)).unwrap();
        }
        view.is_starved(NODE, at(second))
    }
}

#[test]
fn a_node_is_starved_if_most_others_are_not_for_some_seconds() {
    let mut is_starved = reporting_shares();
    assert!(!is_starved(1, [20, 900, 900]) && !is_starved(4, [20, 900, 900]), "others may follow");
    assert!(!is_starved(5, [20, 20, 900]) && !is_starved(20, [20, 20, 900]), "most are starved");
    assert!(!is_starved(21, [20, 0, 0]) && !is_starved(30, [20, 0, 0]), "others report nothing");
    assert!(!is_starved(31, [20, 900, 900]) && is_starved(36, [20, 900, 900]));
    assert!(is_starved(335, [900; 3]), "it may only seem to have recovered");
    assert!(!is_starved(336, [900; 3]));
}

/// Regression: it led nothing for five minutes, although all nodes had the same quota by then.
#[test]
fn a_node_is_no_longer_starved_when_the_others_get_as_little() {
    let mut is_starved = reporting_shares();
    assert!(!is_starved(1, [80, 900, 900]) && is_starved(6, [80, 900, 900]));
    assert!(is_starved(7, [80, 0, 0]), "the others may be busy with its leaderships");
    assert!(is_starved(8, [80, 80, 900]), "one of them still gets more");
    assert!(is_starved(9, [900; 3]), "its present share proves nothing");
    assert!(!is_starved(10, [80; 3]));
}
