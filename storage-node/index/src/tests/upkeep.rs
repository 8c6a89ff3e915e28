//! Builds follow the replicas, and their entries take bounded space.

use super::{Node, PREFIX, add_put, describe, key, query, source, span};
use crate::{Step, entries};
use rangedb_engine::{EngineKind, Family, WriteBatch};
use rangedb_types::Span;

const ROWS: usize = 600;

/// A node whose keys have their number in the field `a`, which is indexed.
fn indexed(kind: EngineKind) -> Node {
    let mut node = Node::new(kind);
    node.put(0..ROWS, |number| format!(r#"{{"a":{number}}}"#));
    node.define(&["a"]);
    node.settle();
    node
}

fn ready_replicas(node: &Node) -> (u64, u64) {
    let progress = node.indexes.progress().remove(0);
    (progress.ready_replicas, progress.replicas)
}

#[test]
fn an_index_serves_throughout_splits_merges_and_restarts() {
    let mut node = indexed(EngineKind::RocksDb);
    let (left, right) = (Span { end: key(300).into(), ..Span::all() }, key(300).into());
    for replicas in [vec![left, Span { start: right, ..Span::all() }], vec![Span::all()]] {
        let count = replicas.len() as u64;
        node.replicas = replicas;
        for _ in 0..5 {
            node.review(true);
            assert_eq!(ready_replicas(&node), (count, count));
            assert_eq!(node.explain("a IN (1, 599)"), "a: 2");
            node.builder.step().unwrap();
        }
        assert_eq!(node.builds().len(), 1);
        assert_eq!(node.entries().len(), ROWS);
    }
    node.restart();
    node.put(0..1, |_| r#"{"a":599}"#.to_owned());
    assert_eq!(node.explain("a = 599"), "a: 2", "before placement has sent the indexes");
}

#[test]
fn entries_go_with_their_replica_and_with_an_unfinished_build() {
    let mut node = indexed(EngineKind::RocksDb);
    node.replicas = vec![span(0, 100)];
    node.clear(&span(100, ROWS));
    node.settle();
    assert_eq!(node.entries().len(), 100);
    assert_eq!(describe(&node.plan(&span(0, 200), "a = 1")), "the index is being built");
    node.put(0..5_000, |_| "{}".to_owned());
    node.replicas.push(span(100, 5_000));
    node.review(true);
    node.builder.step().unwrap();
    assert_eq!(describe(&node.plan(&span(100, 5_000), "a = 1")), "the index is being built");
    assert!(node.entries().len() > 1_000);
    node.restart();
    node.settle();
    assert_eq!(node.entries().len(), 200, "two versions of the keys of the finished build");
}

#[test]
fn constant_overwrites_leave_an_index_bounded() {
    for kind in EngineKind::ALL {
        let mut node = indexed(kind);
        for round in 1..=12 {
            node.put(0..ROWS, |number| format!(r#"{{"a":{}}}"#, round * ROWS + number));
            // A third at a time, so that a build has to add up the removals.
            for part in 0..3 {
                node.collect(part * ROWS / 3..(part + 1) * ROWS / 3, node.version - 1);
                node.settle();
                let entries = node.entries().len();
                assert!(entries <= 3 * ROWS, "{kind}: {entries} in round {round}");
                assert_eq!(node.explain(&format!("a = {}", round * ROWS)), "a: 1");
            }
            if round % 2 == 0 {
                node.restart();
                node.define(&["a"]);
            }
        }
    }
}

#[test]
fn dropping_an_index_frees_its_space() {
    let text = |number: usize| -> String {
        let hash = |part: usize| ((number * 12 + part) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (0..12).map(|part| format!("{:016x}", hash(part))).collect::<Vec<_>>().concat()
    };
    for kind in EngineKind::ALL {
        let mut node = Node::new(kind);
        // A B+tree keeps its file, and reuses the pages.
        let used_bytes = |node: &Node| {
            node.engine.flush().unwrap();
            let usage = node.engine.disk_usage();
            usage.file_bytes.saturating_sub(usage.reusable_bytes)
        };
        node.put(0..3_000, |number| format!(r#"{{"a":"{}"}}"#, text(number)));
        let without = used_bytes(&node);
        node.define(&["a"]);
        node.settle();
        let with = used_bytes(&node);
        node.define(&[]);
        node.settle();
        let after = used_bytes(&node);
        assert!(with > without + 200_000, "{kind}: {without}, then {with}");
        assert!(after < with * 2 / 3, "{kind}: {without}, {with}, {after}");
        assert!(node.entries().is_empty());
        node.restart();
        assert_eq!(node.explain("a = 1"), "no index covers the keys");
    }
}

#[test]
fn reclaiming_leaves_no_field_of_a_removed_version() {
    let mut node = indexed(EngineKind::RocksDb);
    let has_secret = |node: &Node| {
        node.entries().iter().any(|entry| entry.windows(6).any(|part| part == b"secret"))
    };
    node.indexes.reclaim(&*node.engine, &Span::all()).unwrap();
    assert_eq!(node.explain("a = 1"), "a: 1", "nothing was removed, so the build stays");
    node.put(0..1, |_| r#"{"a":"secret"}"#.to_owned());
    node.collect(0..1, node.version);
    node.settle();
    assert!(has_secret(&node));
    node.indexes.reclaim(&*node.engine, &span(0, 1)).unwrap();
    assert!(!has_secret(&node));
    node.settle();
    assert_eq!((node.explain("a = 1").as_str(), has_secret(&node)), ("a: 1", false));
}

#[test]
fn a_reclaim_just_after_a_restart_deletes_the_entries_of_an_unfinished_build() {
    let mut node = Node::new(EngineKind::Memory);
    node.put(0..5_000, |_| r#"{"a":"secret"}"#.to_owned());
    node.define(&["a"]);
    node.review(true);
    assert_eq!(node.builder.step().unwrap(), Step::Worked);
    node.collect(0..5_000, node.version);
    node.restart();
    assert!(!node.entries().is_empty());
    node.indexes.reclaim(&*node.engine, &Span::all()).unwrap();
    assert!(node.entries().is_empty());
}

#[test]
fn a_reclaim_before_the_first_review_frees_no_id_that_a_snapshot_knows() {
    let mut node = Node::new(EngineKind::Memory);
    node.put(0..ROWS, |number| format!(r#"{{"a":{number}}}"#));
    node.replicas = vec![span(0, ROWS / 2)];
    node.define(&["a"]);
    node.settle();
    node.restart();
    let held = node.engine.snapshot();
    node.indexes.reclaim(&*node.engine, &Span::all()).unwrap();
    node.replicas = vec![Span::all()];
    node.define(&["a"]);
    node.settle();
    let plan = node.indexes.plan(
        source(&*held, &Span::of_prefix(PREFIX.as_bytes())),
        &query("a = 400"),
        None,
    );
    assert_eq!(describe(&plan.unwrap()), "the index is being built");
    assert_eq!(node.explain("a = 400"), "a: 1");
}

#[test]
fn without_disk_space_nothing_is_built_and_a_worn_build_is_removed() {
    let mut node = indexed(EngineKind::Memory);
    node.review(false);
    assert_eq!(ready_replicas(&node), (1, 1));
    node.collect(0..ROWS / 2, node.version);
    for _ in 0..3 {
        node.review(false);
        node.builder.step().unwrap();
    }
    assert!(node.entries().is_empty() && node.indexes.progress()[0].needs_space);
    node.settle();
    assert_eq!((ready_replicas(&node), node.entries().len()), ((1, 1), ROWS / 2));
}

#[test]
fn a_batch_without_indexed_versions_is_written_as_it_is() {
    let node = indexed(EngineKind::Memory);
    let mut batch = WriteBatch::new();
    for key in ["r", "r.", "r0", "other"] {
        add_put(&mut batch, key, r#"{"a":1}"#, 9);
    }
    batch.put(Family::Lock, &rangedb_mvcc::key::encode_key(key(1).as_bytes()), b"an intent");
    assert!(entries::extend(&node.indexes.table.read(), &*node.inner, &batch).is_none());
}

#[test]
fn a_build_that_is_removed_before_the_first_review_leaves_its_id_to_no_other() {
    let mut node = Node::new(EngineKind::Memory);
    node.put(0..10, |_| r#"{"a":1}"#.to_owned());
    node.define(&["a"]);
    node.settle();
    let removed = node.builds()[0].id;
    node.restart();
    node.remove_builds();
    while node.builder.step().unwrap() != Step::Idle {}
    node.define(&["a"]);
    node.settle();
    assert!(node.builds()[0].id > removed);
}
