//! Two nodes whose frames are passed on by hand.

use super::*;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const STREAM: StreamId = StreamId(1);

const fn at(ms: u64) -> MonotonicTime {
    MonotonicTime(Duration::from_millis(ms))
}

fn table(process_id: u64) -> SupportTable {
    SupportTable::new(process_id, ReplicaOptions::default(), at(0))
}

/// A round of A that begins at `ms`, and takes 5 ms each way.
fn round(a: &SupportTable, b: &SupportTable, stream: StreamId, ms: u64) -> SupportEpoch {
    a.begin_round(at(ms));
    let epoch = b.receive((A, stream), &a.header(B), at(ms + 5)).epoch;
    a.receive((B, STREAM), &b.header(A), at(ms + 10));
    epoch.unwrap()
}

#[test]
fn support_counts_from_the_round_and_the_promise_from_its_receipt() {
    let (a, b) = (table(100), table(200));
    let epoch = round(&a, &b, STREAM, 1_000);
    assert_eq!(round(&a, &b, STREAM, 1_200), epoch);
    let (support, promise) = (a.support_of(B).unwrap(), b.promise_to(A).unwrap());
    assert!(support.is_valid(at(1_999)) && !support.is_valid(at(2_000)));
    assert!(!promise.end_if_over(at(2_204)) && promise.end_if_over(at(2_205)));
}

#[test]
fn a_repeated_round_extends_nothing() {
    let (a, b) = (table(100), table(200));
    round(&a, &b, STREAM, 1_000);
    assert!(!b.receive((A, STREAM), &a.header(B), at(1_900)).has_new_round);
    assert_eq!(b.receive((A, STREAM), &a.header(B), at(2_005)).epoch, None);
}

/// The network thread may have read its clock before the Raft thread has.
#[test]
fn an_epoch_that_was_found_to_be_over_is_not_extended() {
    let (a, b) = (table(100), table(200));
    let epoch = round(&a, &b, STREAM, 1_000);
    let promise = b.promise_to(A).unwrap();
    assert!(promise.end_if_over(at(2_005)));
    assert_ne!(round(&a, &b, STREAM, 1_900), epoch);
    assert!(!promise.is_valid(at(1_950)));
}

#[test]
fn a_new_stream_begins_an_epoch_and_shortens_no_promise() {
    let (a, b) = (table(100), table(200));
    let epoch = round(&a, &b, STREAM, 1_000);
    let (support, promise) = (a.support_of(B).unwrap(), b.promise_to(A).unwrap());
    assert_ne!(round(&a, &b, StreamId(2), 1_200), epoch);
    assert!(!support.is_valid(at(1_300)));
    assert!(!promise.end_if_over(at(2_004)) && promise.end_if_over(at(2_005)));
    assert!(b.is_promised_again(A, &promise, at(2_005)));
}

#[test]
fn a_round_of_an_earlier_process_gives_no_support() {
    let (a, b) = (table(100), table(200));
    round(&a, &b, STREAM, 1_000);
    let restarted = table(300);
    restarted.begin_round(at(1_100));
    restarted.receive((B, STREAM), &b.header(A), at(1_100));
    assert!(restarted.support_of(B).is_none());
}

#[test]
fn a_node_is_reachable_while_rounds_travel_both_ways() {
    let (a, b) = (table(100), table(200));
    round(&a, &b, STREAM, 1_000);
    assert!(!a.status(B, at(1_010)).is_reachable, "B begins no rounds");
    b.begin_round(at(1_100));
    round(&a, &b, STREAM, 1_200);
    assert!(a.status(B, at(2_000)).is_reachable);
    b.begin_round(at(2_300));
    a.receive((B, STREAM), &b.header(A), at(2_300));
    assert!(!a.status(B, at(2_300)).is_reachable, "B returns no new round");
    assert!(!a.status(B, at(12_000)).is_down && a.status(B, at(12_300)).is_down);
}

#[test]
fn round_trips_leave_out_a_stall_and_a_silent_node() {
    let time = |ms| MonotonicTime(Duration::from_millis(ms));
    let [own, other] = [1, 2].map(|id| SupportTable::new(id, ReplicaOptions::default(), time(0)));
    let measure = |began: u64, took: u64| {
        own.begin_round(time(began));
        other.receive((NodeId(1), StreamId(1)), &own.header(NodeId(2)), time(began));
        own.receive((NodeId(2), StreamId(1)), &other.header(NodeId(1)), time(began + took));
        own.round_trips(time(began + took))[&NodeId(2)].as_millis()
    };
    let rounds = [(1_000, 80), (1_200, 80), (1_400, 700), (2_200, 80)];
    assert_eq!(rounds.map(|(began, took)| measure(began, took)), [0, 80, 80, 80]);
    assert!(own.round_trips(time(3_280)).is_empty());
    let longer: Vec<_> = (0..32).map(|round| measure(4_000 + 200 * round, 150)).collect();
    assert_eq!(longer[30..], [80, 150]);
}
