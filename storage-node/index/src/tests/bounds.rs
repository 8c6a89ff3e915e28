//! What changes of bounds cost, in versions that are indexed again.

use super::{Node, describe, query, source, span};
use crate::{Step, WalkProgress};
use rangedb_engine::EngineKind;
use rangedb_types::Span;

/// A node with one build for each replica. The keys have their number in the field `a`.
fn indexed(rows: usize, replicas: Vec<Span>) -> Node {
    let mut node = Node::new(EngineKind::Memory);
    node.put(0..rows, |number| format!(r#"{{"a":{number}}}"#));
    node.replicas = replicas;
    node.define(&["a"]);
    assert_eq!(node.settle_counting(), rows as u64);
    node
}

fn equal_parts(rows: usize, count: usize) -> Vec<Span> {
    (0..count).map(|part| span(part * rows / count, (part + 1) * rows / count)).collect()
}

#[test]
fn splits_and_merges_index_no_key_again() {
    for rows in [300, 3_000] {
        let mut node = indexed(rows, equal_parts(rows, 3));
        for count in [1, 10, 2, 7, 1] {
            node.replicas = equal_parts(rows, count);
            node.review(true);
            assert_eq!(node.builder.step().unwrap(), Step::Idle);
            assert_eq!(node.indexes.progress()[0].ready_replicas, count as u64);
            assert_eq!(describe(&node.plan(&span(0, rows), "a IN (1, 299)")), "a: 2");
            node.restart();
            node.define(&["a"]);
        }
    }
}

#[test]
fn a_build_outlasts_a_review_that_misses_its_replica_but_not_its_keys() {
    let mut node = indexed(600, equal_parts(600, 2));
    node.replicas.pop();
    node.settle();
    node.replicas = vec![span(0, 600)];
    assert_eq!(node.settle_counting(), 0);

    node.replicas = vec![span(0, 300)];
    node.clear(&span(300, 600));
    // The count of the removed versions is lost.
    node.restart();
    node.define(&["a"]);
    assert_eq!((node.settle_counting(), node.entries().len()), (0, 300));
}

#[test]
fn a_shared_build_loses_the_entries_of_a_replica_that_was_removed_just_before_a_restart() {
    let mut node = indexed(600, vec![span(0, 600)]);
    node.replicas = vec![span(0, 300)];
    node.restart();
    node.define(&["a"]);
    assert_eq!(node.settle_counting(), 0, "the keys outside the replica have versions");

    node.clear(&span(300, 600));
    node.restart();
    node.define(&["a"]);
    assert_eq!((node.settle_counting(), node.entries().len()), (300, 300));
}

#[test]
fn a_merge_with_keys_that_have_no_build_indexes_only_those() {
    let mut node = indexed(600, vec![span(0, 600)]);
    node.put(600..700, |_| r#"{"a":1}"#.to_owned());
    node.replicas = vec![span(0, 700)];
    node.review(true);
    assert_eq!(node.indexes.progress()[0].ready_replicas, 0);
    assert_eq!(node.settle_counting(), 100);
    assert_eq!(describe(&node.plan(&span(0, 700), "a = 1")), "a: 101");
}

#[test]
fn a_build_is_divided_once_queries_of_its_parts_have_cost_more_than_that() {
    const ROWS: usize = 10_000;
    // A small part is scanned, and a large one passes the entries of the other keys.
    for (end, plan) in [(100, "the span has few keys"), (ROWS / 2, "a: 0")] {
        let mut node = indexed(ROWS, vec![span(0, ROWS)]);
        let ask = |node: &Node, times: usize| {
            for _ in 0..times {
                assert_eq!(describe(&node.plan(&span(0, end), "a >= 5000")), plan);
            }
        };
        ask(&node, 10);
        assert_eq!(node.settle_counting(), 0, "the replica has the whole build");
        node.replicas = vec![span(0, end), span(end, ROWS)];
        ask(&node, 1);
        assert_eq!(node.settle_counting(), 0);
        ask(&node, 10);
        assert_eq!((node.settle_counting(), node.builds().len()), (ROWS as u64, 2));
        assert_eq!(describe(&node.plan(&span(0, end), "a >= 5000")), "a: 0");
    }
}

#[test]
fn a_small_range_gets_a_build_that_it_can_walk() {
    let mut node = indexed(600, vec![span(0, 600)]);
    node.replicas = equal_parts(600, 2);
    let (query, left) = (query("x = 1 ORDER BY a LIMIT 3"), span(0, 300));
    for expected in ["no index fits the filter", "walk a"] {
        node.settle();
        let (snapshot, progress) = (node.engine.snapshot(), WalkProgress::default());
        let plan = node.indexes.plan_with_walks(source(&*snapshot, &left), &query, &progress);
        assert_eq!(describe(&plan.unwrap()), expected);
    }
}

#[test]
fn the_builds_of_many_small_ranges_are_joined_after_their_merge() {
    let mut node = indexed(600, equal_parts(600, 40));
    node.replicas = equal_parts(600, 4);
    assert_eq!((node.settle_counting(), node.builds().len()), (0, 40));
    node.replicas = equal_parts(600, 1);
    assert_eq!((node.settle_counting(), node.builds().len()), (600, 1));
}
