use super::*;
use crate::reads::tests::PlayedNode;
use rangedb_proto::internal::v1::{
    DataRequest, HistoryPosition as WirePosition, NodeError, NodeHistoryResult, data_request,
    node_error,
};
use rangedb_types::{Epoch, RangeDescriptor, RangeId};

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

#[test]
fn a_deletion_precedes_the_put_of_its_first_key_and_stays_with_it() {
    let mut changes = vec![put(7, "d"), put(7, "c"), deletion(7, "c", "m")];
    order_changes(&mut changes);
    assert_eq!(changes, [deletion(7, "c", "m"), put(7, "c"), put(7, "d")]);
    let mut holding = part();
    holding.changes = changes.into();
    holding.keep(0);
    assert_eq!((holding.changes.len(), holding.unread_from()), (2, (7, &b"d"[..])));
}

fn part() -> Part {
    Part::new(span("c", "x"), Timestamp(5))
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
    let mut holding = part();
    holding.changes.push_back(put(7, "d"));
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

/// A page that ends before a version and key, or else at the end of the read.
fn page(changes: Vec<NodeChange>, resume: Option<(u64, &'static str)>) -> NodeHistoryResult {
    let resume = resume
        .map(|(after_version, key)| WirePosition { after_version, from_key: Some(key.into()) });
    NodeHistoryResult { changes, resume, log_index: 40, ..NodeHistoryResult::default() }
}

#[test]
fn dropped_changes_are_read_again_with_the_earlier_log_cursor() {
    let (range, mut part) = (range("", ""), part());
    part.log = Some(LogCursor::new(&range, 30));
    let changes = vec![put(6, "d"), put(8, "e"), put(8, "f")];
    let mut part = part.advance(page(changes, None), &range, None, Timestamp(9)).remove(0);
    part.keep(2 * change_bytes(&put(6, "d")));
    assert_eq!((part.changes.len(), part.unread_from()), (2, (8, &b"f"[..])));
    assert_eq!((part.reached, part.log), (Timestamp(7), Some(LogCursor::new(&range, 30))));
    part.keep(0);
    assert_eq!((part.changes.len(), part.unread_from()), (1, (8, &b"e"[..])));
    part.rewind_to(0);
    assert_eq!(
        (part.held_bytes, part.reached, part.unread_from()),
        (0, Timestamp(5), (6, &b"d"[..]))
    );
}

#[test]
fn a_page_is_small_until_the_part_has_more_and_fits_its_first_change() {
    let after = |page| part().advance(page, &range("", ""), None, Timestamp(9)).remove(0);
    let large = NodeHistoryResult { next_bytes: 8 << 20, ..page(Vec::new(), Some((7, "d"))) };
    assert_eq!(after(page(vec![put(7, "d")], None)).page_bytes(1 << 20), CALL_BYTES);
    assert_eq!(after(page(vec![put(7, "d")], Some((7, "e")))).page_bytes(1 << 20), 1 << 20);
    assert!(after(large).page_bytes(1 << 20) > 8 << 20);
}

#[tokio::test]
async fn a_version_is_returned_page_by_page_in_key_order_with_whole_deletions() {
    let dispatcher = PlayedNode::new(0..0).dispatcher;
    let mut reader = HistoryReader::new(dispatcher, span("a", "z"), Timestamp(5), 1 << 20, false);
    reader.parts = [span("a", "m"), span("m", "z")].map(|it| Part::new(it, Timestamp(5))).into();
    let mut add = |at: usize, page| {
        let part = reader.parts.remove(at);
        reader.parts.insert(at, part.advance(page, &range("", ""), None, Timestamp(9)).remove(0));
        (reader.take_complete(), reader.reached().0)
    };
    assert_eq!(add(1, page(Vec::new(), Some((7, "m")))), (vec![], 5));
    assert_eq!(add(0, page(vec![put(7, "a")], Some((7, "b")))), (vec![put(7, "a")], 6));
    let rest = vec![put(7, "b"), deletion(7, "k", "m"), put(8, "a")];
    assert_eq!(add(0, page(rest, None)), (vec![put(7, "b")], 6));
    let all = vec![deletion(7, "k", "p"), put(7, "q"), put(8, "a")];
    assert_eq!(add(1, page(vec![deletion(7, "m", "p"), put(7, "q")], None)), (all, 9));
}

/// The key `a` was deleted at 6, and erased at 9. The first page comes from a replica that has applied the erasure, and
/// the second from one that has not.
fn answer_across_an_erasure(request: DataRequest) -> Answer {
    let Some(data_request::Operation::History(history)) = request.operation else {
        panic!("a history")
    };
    match (history.after_version, request.accepts_erased) {
        (5, true) => Answer::History(page(vec![put(7, "b")], Some((8, "b")))),
        (5, false) => {
            let old =
                node_error::Invalid { too_old: true, oldest_version: 9, ..Default::default() };
            let kind = Some(node_error::Kind::Invalid(old));
            Answer::Error(NodeError { kind, ..Default::default() })
        }
        _ => Answer::History(page(vec![put(8, "b")], None)),
    }
}

#[tokio::test(start_paused = true)]
async fn pages_from_different_replicas_do_not_skip_an_erasure() {
    let (mut node, spans) = (PlayedNode::new(0..0), [span("a", "z")]);
    let dispatcher = Arc::clone(&node.dispatcher);
    let mut reader =
        HistoryReader::new(dispatcher, span("a", "z"), Timestamp(5), 1 << 20, true).of_watch();
    let filter =
        HistoryFilter { spans: &spans, previous_values: false, policy: ReadPolicy::StaleRead };
    let read = async {
        while reader.reached() < Timestamp(9) {
            reader.advance(Timestamp(9), filter).await?;
        }
        Ok::<_, Failure>(())
    };
    let read = node.serve(read, answer_across_an_erasure).await;
    assert_eq!(read, Err(Failure::VersionTooOld { oldest: Timestamp(9) }));
}

#[test]
fn no_version_is_complete_unless_the_parts_cover_the_span() {
    let covers = |parts: &[Span]| check_coverage(&span("", ""), parts.iter()).is_ok();
    assert!(covers(&[span("", "")]) && covers(&[span("", "m"), span("m", "")]));
    assert!(!covers(&[span("", "m"), span("n", "")]) && !covers(&[span("", "n"), span("m", "")]));
    assert!(!covers(&[]) && !covers(&[span("", "m")]) && !covers(&[span("m", "")]));
}
