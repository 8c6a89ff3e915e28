use super::*;
use rangedb_proto::internal::v1::HistoryPosition as WirePosition;
use rangedb_types::{Epoch, RangeId};

fn span(start: &str, end: &str) -> Span {
    Span { start: start.into(), end: end.into() }
}

fn deletion(version: u64, start: &'static str, end: &'static str) -> NodeChange {
    let kind = Kind::DeleteRange.into();
    NodeChange { kind, key: start.into(), end: end.into(), version, ..NodeChange::default() }
}

fn put(version: u64, key: &'static str) -> NodeChange {
    NodeChange { key: key.into(), version, ..NodeChange::default() }
}

#[test]
fn the_parts_of_a_deletion_are_joined() {
    let mut changes = vec![
        deletion(7, "m", "x"),
        put(7, "a"),
        deletion(7, "c", "m"),
        deletion(8, "x", ""),
        put(5, "z"),
    ];
    order_changes(&mut changes);
    let expected = [put(5, "z"), put(7, "a"), deletion(7, "c", "x"), deletion(8, "x", "")];
    assert_eq!(changes, expected);
}

fn part() -> Part {
    let after = Timestamp(5);
    Part {
        span: span("c", "x"),
        position: HistoryPosition { after, from_key: None },
        reached: after,
        log: None,
        next_log: None,
        changes: VecDeque::new(),
    }
}

fn range(start: &str, end: &str) -> RangeDescriptor {
    let epoch = Epoch { version: 3, conf_version: 1 };
    RangeDescriptor { range_id: RangeId(1), span: span(start, end), epoch, replicas: vec![] }
}

#[test]
fn a_part_in_several_ranges_is_divided() {
    let page = NodeHistoryResult { log_index: 40, ..NodeHistoryResult::default() };
    let parts = part().advance(page, &range("e", "m"), None, Timestamp(9));
    let state: Vec<_> =
        parts.iter().map(|it| (it.span.clone(), it.reached.0, it.log.is_some())).collect();
    let expected =
        [(span("c", "e"), 5, false), (span("m", "x"), 5, false), (span("e", "m"), 9, true)];
    assert_eq!(state, expected);
}

#[test]
fn a_part_is_divided_at_the_starts_inside_it_unless_it_holds_changes() {
    let starts = ["", "c", "e", "m", "x", "z"].map(str::as_bytes);
    let divided = |part: Part| -> Vec<_> {
        let mut parts = Vec::new();
        part.divide_at(&starts, &mut parts);
        parts.into_iter().map(|it| (it.span, it.reached.0)).collect()
    };
    let expected = [span("c", "e"), span("e", "m"), span("m", "x")].map(|span| (span, 5));
    assert_eq!(divided(part()), expected);
    let unbounded = part().with_span(span("x", ""));
    assert_eq!(divided(unbounded), [(span("x", "z"), 5), (span("z", ""), 5)]);
    let holding = Part { changes: [put(7, "d")].into(), ..part() };
    assert_eq!(divided(holding), [(span("c", "x"), 5)]);
}

#[test]
fn a_range_that_was_searched_in_parts_becomes_one_part_again() {
    let page = |log_index, end: Option<&'static str>| NodeHistoryResult {
        log_index,
        searched_end: end.map(Into::into),
        ..NodeHistoryResult::default()
    };
    let (range, until) = (range("", ""), Timestamp(9));
    let floor = Some(LogCursor::new(&range, 30));
    let mut parts = part().advance(page(0, Some("m")), &range, floor, until);
    let state = |parts: &[Part]| -> Vec<_> {
        parts.iter().map(|it| (it.span.clone(), it.reached.0, it.log.map(|it| it.index))).collect()
    };
    let expected = [(span("m", "x"), 5, None), (span("c", "m"), 9, Some(30))];
    assert_eq!(state(&parts), expected);
    join_parts(&mut parts);
    let rest = parts.pop().unwrap();
    parts.extend(rest.advance(page(40, None), &range, None, until));
    join_parts(&mut parts);
    assert_eq!(state(&parts), [(span("c", "x"), 9, Some(30))]);
}

#[test]
fn the_log_index_of_another_range_is_not_used() {
    let other = RangeDescriptor { range_id: RangeId(2), ..range("", "") };
    let floor = Some(LogCursor::new(&other, 900));
    let page = NodeHistoryResult { log_index: 40, ..NodeHistoryResult::default() };
    let parts = part().advance(page, &range("", ""), floor, Timestamp(9));
    assert_eq!(parts[0].log, Some(LogCursor::new(&range("", ""), 40)));
}

#[test]
fn an_incomplete_version_is_not_reached() {
    let resume = WirePosition { after_version: 8, from_key: Some("k".into()) };
    let page = NodeHistoryResult {
        changes: vec![put(7, "a"), put(8, "a")],
        resume: Some(resume),
        ..NodeHistoryResult::default()
    };
    let parts = part().advance(page, &range("", ""), None, Timestamp(9));
    assert_eq!((parts.len(), parts[0].reached), (1, Timestamp(7)));
    assert_eq!(parts[0].position.from_key.as_deref(), Some(&b"k"[..]));
}

#[test]
fn no_version_is_complete_unless_the_parts_cover_the_span() {
    let covers = |parts: &[Span]| check_coverage(&span("", ""), parts.iter()).is_ok();
    assert!(covers(&[span("", "")]) && covers(&[span("", "m"), span("m", "")]));
    assert!(!covers(&[span("", "m"), span("n", "")]) && !covers(&[span("", "n"), span("m", "")]));
    assert!(!covers(&[]) && !covers(&[span("", "m")]) && !covers(&[span("m", "")]));
}
