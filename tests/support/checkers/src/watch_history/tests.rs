//! A correct history is accepted. Histories that differ from it in one way are refused, for the right reason.

use super::*;
use bytes::Bytes;
use rangedb_client::proto::{Change, ChangeKind, PreviousValue, WatchResponse};
use rangedb_types::{Span, Timestamp};

/// Two watches of the correct history: of all keys, in two streams, and of those from `c` to `p`.
const ALL: usize = 0;
const MIDDLE: usize = 1;

fn span(start: &str, end: &str) -> Span {
    Span { start: start.into(), end: end.into() }
}

fn put(version: u64, key: &'static str, value: &'static str) -> Change {
    let kind = ChangeKind::Put.into();
    Change { kind, key: key.into(), value: value.into(), version, ..Change::default() }
}

fn removal(kind: ChangeKind, version: u64, key: &'static str) -> Change {
    Change { kind: kind.into(), key: key.into(), version, ..Change::default() }
}

fn delete(version: u64, key: &'static str) -> Change {
    removal(ChangeKind::Delete, version, key)
}

fn delete_range(version: u64, start: &'static str, end: &'static str) -> Change {
    Change { end: end.into(), ..removal(ChangeKind::DeleteRange, version, start) }
}

fn after(version: u64, value: &'static str, change: Change) -> Change {
    Change { previous: Some(PreviousValue { value: value.into(), version }), ..change }
}

fn response(version: u64, changes: Vec<Change>) -> WatchResponse {
    WatchResponse { changes, version }
}

fn stream(after_version: u64, responses: Vec<WatchResponse>) -> StreamRecord {
    StreamRecord { after_version, responses }
}

fn write(outcome: Outcome, operations: Vec<Operation>) -> Write {
    Write { operations, outcome }
}

fn putting(key: &'static str, value: &'static str) -> Operation {
    let (key, value) = (Bytes::from(key), Bytes::from(value));
    Operation::Put { key, value, ttl_ms: 0 }
}

fn deleting(key: &'static str) -> Operation {
    Operation::Delete { key: key.into() }
}

fn at_ms(physical_ms: u64) -> u64 {
    Timestamp::new(physical_ms, 0).0
}

/// `t` is written in the first second and lives for 100 ms.
fn written() -> u64 {
    at_ms(1_000)
}

fn expired() -> u64 {
    at_ms(1_102)
}

fn expiring() -> Change {
    Change { ttl_ms: 100, ..put(written(), "t", "t1") }
}

fn correct() -> History {
    let lease = Operation::Put { key: "t".into(), value: "t1".into(), ttl_ms: 100 };
    let writes = vec![
        write(Outcome::Committed(10), vec![putting("a", "a1")]),
        write(Outcome::Committed(20), vec![putting("b", "b1"), putting("m", "m1")]),
        write(Outcome::Committed(30), vec![deleting("a")]),
        write(Outcome::Committed(40), vec![Operation::DeleteRange(span("b", "n"))]),
        write(Outcome::Unknown, vec![putting("c", "c1")]),
        write(Outcome::Unknown, vec![deleting("c")]),
        write(Outcome::Unknown, vec![Operation::DeleteRange(span("x", "y"))]),
        write(Outcome::Unknown, vec![putting("d", "never"), deleting("c")]),
        write(Outcome::Refused, vec![putting("e", "refused")]),
        write(Outcome::Committed(written()), vec![lease]),
    ];
    let first = vec![
        response(5, vec![]),
        response(10, vec![put(10, "a", "a1")]),
        // The transaction does not fit into one response.
        response(0, vec![put(20, "b", "b1")]),
        response(25, vec![put(20, "m", "m1")]),
    ];
    let second = vec![
        response(45, vec![after(10, "a1", delete(30, "a")), delete_range(40, "b", "n")]),
        response(65, vec![put(50, "c", "c1"), after(50, "c1", delete(60, "c"))]),
        response(70, vec![delete_range(70, "x", "y")]),
        response(expired(), vec![expiring(), removal(ChangeKind::Expire, expired(), "t")]),
    ];
    let middle = vec![
        response(20, vec![put(20, "m", "m1")]),
        response(65, vec![delete_range(40, "c", "n"), put(50, "c", "c1"), delete(60, "c")]),
    ];
    let watch = |span, previous_values, streams| WatchRecord {
        span,
        previous_values,
        streams,
        ..WatchRecord::default()
    };
    let watches = vec![
        watch(Span::all(), true, vec![stream(5, first), stream(25, second)]),
        watch(span("c", "p"), false, vec![stream(5, middle)]),
    ];
    History { writes, watches, expired_by: at_ms(2_000), gaps: Vec::new() }
}

fn changes(
    history: &mut History,
    watch: usize,
    stream: usize,
    response: usize,
) -> &mut Vec<Change> {
    &mut history.watches[watch].streams[stream].responses[response].changes
}

#[test]
fn a_correct_history_is_accepted() {
    let summary = check(&correct()).unwrap();
    let expected = Summary { changes: 10, resolved: 3, expired: 1, streams: 3, delivered: 14 };
    assert_eq!(summary, expected);
    // A watch without a version begins with its first response, and sees what was in progress.
    let mut history = correct();
    let from_now = vec![response(20, vec![put(20, "m", "m1")]), response(30, vec![])];
    history.watches[MIDDLE].streams.push(stream(0, from_now));
    check(&history).unwrap();
}

#[test]
fn a_watch_gets_only_its_kinds_and_may_leave_out_values() {
    let mut history = correct();
    let watch = &mut history.watches[MIDDLE];
    (watch.kinds, watch.keys_only) = (vec![ChangeKind::Put], true);
    watch.streams = vec![stream(5, vec![response(65, vec![put(20, "m", ""), put(50, "c", "")])])];
    check(&history).unwrap();
    changes(&mut history, MIDDLE, 0, 0).push(put(62, "e", ""));
    assert_eq!(check(&history).unwrap_err().violation_kind, ViolationKind::WrongValue);
}

#[test]
fn a_gap_excuses_only_what_writes_of_unknown_outcome_explain() {
    let mut history = correct();
    history.watches[ALL].streams.pop();
    history.writes[3].outcome = Outcome::Unknown;
    assert_eq!(check(&history).unwrap_err().violation_kind, ViolationKind::NeverWritten);
    history.gaps.push(26..=u64::MAX);
    check(&history).unwrap();
    history.writes.push(write(Outcome::Committed(62), vec![deleting("m")]));
    assert_eq!(check(&history).unwrap_err().violation_kind, ViolationKind::Missing);
}

type Break = fn(&mut History);

/// One way to break the history a line.
const BROKEN: &[(ViolationKind, &str, Break)] = &[
    (ViolationKind::Missing, "an acknowledged write", |it| changes(it, ALL, 0, 1).clear()),
    (ViolationKind::Missing, "a gap after a new stream", |it| {
        drop(changes(it, ALL, 1, 0).remove(0))
    }),
    (ViolationKind::Missing, "unknown, and in one watch only", |it| {
        changes(it, MIDDLE, 0, 1).remove(1);
    }),
    (ViolationKind::Missing, "a deletion of a span", |it| {
        drop(changes(it, MIDDLE, 0, 1).remove(0))
    }),
    (ViolationKind::Torn, "half a transaction", |it| {
        it.watches[ALL].streams[0].responses.truncate(2);
        let half = response(25, vec![put(20, "b", "b1")]);
        it.watches[ALL].streams[0].responses.push(half);
    }),
    (ViolationKind::Torn, "a part of a deleted span", |it| {
        changes(it, MIDDLE, 0, 1)[0].end = "m".into();
    }),
    (ViolationKind::Torn, "a deletion in two parts", |it| {
        changes(it, ALL, 1, 0)[1] = delete_range(40, "b", "m");
        changes(it, ALL, 1, 0).push(delete_range(40, "m", "n"));
    }),
    (ViolationKind::Refused, "a refused write", |it| {
        changes(it, ALL, 1, 1).push(put(62, "e", "refused"));
    }),
    (ViolationKind::NeverWritten, "a put", |it| changes(it, ALL, 1, 1).push(put(62, "e", "e1"))),
    (ViolationKind::NeverWritten, "a deletion", |it| changes(it, ALL, 1, 1).push(delete(62, "e"))),
    (ViolationKind::NeverWritten, "a deletion of a span", |it| {
        changes(it, ALL, 1, 1).push(delete_range(62, "e", "f"));
    }),
    (ViolationKind::WrongValue, "another value", |it| {
        changes(it, ALL, 0, 1)[0].value = "a2".into()
    }),
    (ViolationKind::WrongValue, "no time to live", |it| changes(it, ALL, 1, 3)[0].ttl_ms = 0),
    (ViolationKind::AppliedTwice, "an unknown write with two versions", |it| {
        changes(it, MIDDLE, 0, 1)[1].version = 51;
    }),
    (ViolationKind::SharedVersion, "two puts of a key at one version", |it| {
        it.writes.push(write(Outcome::Committed(10), vec![putting("a", "a2")]));
    }),
    (ViolationKind::Doubled, "within a stream", |it| {
        changes(it, ALL, 0, 3).push(put(10, "a", "a1"));
    }),
    (ViolationKind::BeforeStart, "once more in the next stream", |it| {
        changes(it, ALL, 1, 0).insert(0, put(20, "m", "m1"));
    }),
    (ViolationKind::Outside, "a key that is not watched", |it| {
        changes(it, MIDDLE, 0, 0).insert(0, put(10, "a", "a1"));
    }),
    (ViolationKind::Outside, "a kind", |it| it.watches[MIDDLE].kinds = vec![ChangeKind::Put]),
    (ViolationKind::OutOfOrder, "versions", |it| changes(it, ALL, 1, 0).swap(0, 1)),
    (ViolationKind::OutOfOrder, "keys of a version", |it| {
        changes(it, ALL, 0, 2)[0] = put(20, "m", "m1");
        changes(it, ALL, 0, 3)[0] = put(20, "b", "b1");
    }),
    (ViolationKind::WentBack, "the version of a response", |it| {
        it.watches[ALL].streams[0].responses.push(response(24, vec![]));
    }),
    (ViolationKind::Late, "a change after its version was complete", |it| {
        it.watches[ALL].streams[0].responses[1].version = 22;
    }),
    (ViolationKind::BeyondVersion, "a change above the version of its response", |it| {
        it.watches[ALL].streams[0].responses[1].version = 9;
    }),
    (ViolationKind::NotContinued, "the rest of a transaction does not follow", |it| {
        changes(it, ALL, 0, 3).clear();
    }),
    (ViolationKind::WrongPrevious, "no previous value", |it| {
        changes(it, ALL, 1, 0)[0].previous = None;
    }),
    (ViolationKind::WrongPrevious, "a value that a deleted span has hidden", |it| {
        let change = &mut changes(it, ALL, 1, 1)[0];
        *change = after(20, "c0", change.clone());
    }),
    (ViolationKind::WrongPrevious, "though nobody asked", |it| {
        let change = &mut changes(it, MIDDLE, 0, 1)[2];
        *change = after(50, "c1", change.clone());
    }),
    (ViolationKind::ExpiredEarly, "the time to live is not over", |it| {
        changes(it, ALL, 1, 3)[1].version = at_ms(1_100);
    }),
    (ViolationKind::ExpiredEarly, "the key has no time to live", |it| {
        changes(it, ALL, 1, 1).insert(1, removal(ChangeKind::Expire, 55, "c"));
    }),
    (ViolationKind::NotExpired, "the time to live is over", |it| {
        drop(changes(it, ALL, 1, 3).pop())
    }),
];

#[test]
fn every_broken_history_is_refused_for_the_right_reason() {
    for (violation_kind, what, break_it) in BROKEN {
        let mut history = correct();
        break_it(&mut history);
        let violation = check(&history).expect_err(what);
        assert_eq!(violation.violation_kind, *violation_kind, "{what}: {violation}");
    }
}
