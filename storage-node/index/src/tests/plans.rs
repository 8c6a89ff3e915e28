//! The choices of the planner.

use super::{Node, add_put, describe, key, span};
use crate::Plan;
use rangedb_engine::{EngineKind, WriteBatch};

const ROWS: usize = 3_000;

fn row(number: usize) -> String {
    let (a, b, c) = (number % 300, number % 10, number % 7);
    format!(r#"{{"a":{a},"b":{b},"every":true,"s":"name {number}","o":{{"c":{c}}}}}"#)
}

#[test]
fn the_index_with_the_fewest_candidates_is_chosen_unless_a_scan_is_cheaper() {
    let mut node = Node::new(EngineKind::RocksDb);
    node.put(0..ROWS, row);
    assert_eq!(node.explain("a = 1"), "no index covers the keys");
    node.define(&["a", "every", "b", "o.c,b", "s"]);
    assert_eq!(node.explain("a = 1"), "the index is being built");
    node.settle();
    for (filter, plan) in [
        ("a = 1", "a: 10"),
        ("a = 1.0 AND b = 1", "a: 10"),
        ("a < 200 AND b = 1", "b: 300"),
        ("a IN (1, 2, 2) OR a = 299", "a: 30"),
        ("a BETWEEN 10 AND 14", "a: 50"),
        ("a = 'text'", "the filter matches too many rows"),
        ("a = 'text' AND typeof(a) = 'text'", "a: 0"),
        ("a IS NULL", "a: 0"),
        ("s LIKE 'name 299%'", "s: 11"),
        ("o.c = 0 AND b = 0", "o.c,b: 43"),
        ("o.c IN (0, 1) AND b >= 9", "o.c,b: 86"),
        ("o.c = 6", "o.c,b: 428"),
        ("a < 100", "the filter matches too many rows"),
        ("every = TRUE", "the filter matches too many rows"),
        ("a != 1", "no index fits the filter"),
        ("a = 1 OR b = 1", "no index fits the filter"),
        ("other = 1", "no index fits the filter"),
    ] {
        assert_eq!(node.explain(filter), plan, "{filter}");
    }
}

#[test]
fn the_rows_on_which_a_filter_fails_are_candidates() {
    let mut node = Node::new(EngineKind::RocksDb);
    node.put(0..ROWS, row);
    let odd =
        [r#"{"a":"1","b":1}"#, r#"{"a":1,"b":true}"#, r#"{"a":1,"b":1"#, r#"{"a":1,"b":NaN}"#];
    node.put(ROWS..ROWS + odd.len(), |it| odd[it - ROWS].to_owned());
    node.define(&["a,b"]);
    node.settle();
    for (filter, plan) in [
        ("a = 1 AND b = 1", "a,b: 13"),
        ("a = 2 AND b = 2", "a,b: 12"),
        ("a = 2 AND b = 2 AND typeof(a) = 'number'", "a,b: 11"),
        ("a = 1 AND b IS NULL", "a,b: 3"),
    ] {
        assert_eq!(node.explain(filter), plan, "{filter}");
    }
}

#[test]
fn the_plan_of_a_span_does_not_depend_on_the_keys_outside() {
    let plans = |outside: &'static str| {
        let mut node = Node::new(EngineKind::RocksDb);
        node.put(0..ROWS, |it| if (1_000..1_600).contains(&it) { row(it) } else { outside.into() });
        node.define(&["a"]);
        node.settle();
        ["a = 1", "a = 777", "a > 298"].map(|it| describe(&node.plan(&span(1_000, 1_600), it)))
    };
    for outside in [r#"{"a":1}"#, r#"{"a":777}"#, "no JSON"] {
        assert_eq!(plans(outside), ["a: 2", "a: 0", "the span has few keys"], "{outside}");
    }
}

#[test]
fn the_work_of_a_lookup_follows_its_candidates() {
    let mut node = Node::new(EngineKind::RocksDb);
    node.put(0..ROWS, row);
    node.define(&["a", "every"]);
    node.settle();
    let before = node.engine.stats().iterator_moves;
    assert_eq!(node.explain("a = 1"), "a: 10");
    assert_eq!(describe(&node.plan(&span(1_500, 1_505), "every = TRUE")), "every: 5");
    let moves = node.engine.stats().iterator_moves - before;
    assert!((15..100).contains(&moves), "{moves}");
}

#[test]
fn a_span_with_too_many_candidates_for_one_plan_is_looked_up_build_by_build() {
    const BUILDS: usize = 4;
    const BUILD_ROWS: usize = 2_400;
    // With such keys, the candidates of three builds fit into a plan, and those of four do not.
    let long_key = |number: usize| key(number) + &"k".repeat(4_000);
    let mut node = Node::new(EngineKind::RocksDb);
    for first in (0..BUILDS).map(|build| build * BUILD_ROWS) {
        let mut batch = WriteBatch::new();
        for number in first..first + BUILD_ROWS {
            add_put(&mut batch, &long_key(number), &format!(r#"{{"a":{}}}"#, number % 8), 1);
        }
        node.write(&batch);
    }
    node.replicas = (0..BUILDS).map(|it| span(it * BUILD_ROWS, (it + 1) * BUILD_ROWS)).collect();
    node.define(&["a"]);
    node.settle();

    let all = span(0, BUILDS * BUILD_ROWS);
    let expected: Vec<_> = (0..BUILDS * BUILD_ROWS).step_by(8).map(long_key).collect();
    for filter in ["a = 0", "a <= 0"] {
        let (mut rest, mut found, mut counts) = (all.clone(), Vec::new(), Vec::new());
        loop {
            let Plan::Index { keys, resume, .. } = node.plan(&rest, filter) else {
                panic!("{filter} scans after {counts:?}")
            };
            counts.push(keys.len());
            found.extend(keys);
            let Some(resume) = resume else { break };
            rest.start = resume;
        }
        assert_eq!(counts, [900, 300], "{filter}");
        assert!(found.iter().map(|it| &it[..]).eq(expected.iter().map(String::as_bytes)));
    }
    assert_eq!(describe(&node.plan(&all, "a < 3")), "the filter matches too many rows");
}
