//! Walks give the result of a scan, wherever their pages end, and are chosen where they help.

use super::{Node, PREFIX, describe, key, query, source, span};
use crate::{Plan, Walk, WalkEntries, WalkProgress};
use rangedb_engine::EngineKind;
use rangedb_query::{Cells, Collector, Merger, Query};
use rangedb_types::{Span, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;

const ROWS: usize = 90;

/// The visible values.
type Table = BTreeMap<Vec<u8>, String>;

/// `m` has all types, and different values with one encoding.
fn row(number: usize) -> String {
    let (a, b, digit) = (number * 37 % 1_009, number % 4, number % 5);
    let m = match number % 7 {
        0 => "null".to_owned(),
        1 => (digit > 2).to_string(),
        2 => format!("461168601842738790{digit}"),
        3 => format!("\"{}{digit}\"", "z".repeat(256)),
        4 => format!("[{digit}]"),
        5 => format!("\"\\u0000{digit}\""),
        _ => format!("-{digit}.5"),
    };
    format!(r#"{{"a":{a},"b":{b},"m":{m}}}"#)
}

fn indexed(kind: EngineKind, rows: usize, indexes: &[&str]) -> (Node, Table) {
    let mut node = Node::new(kind);
    node.put(0..rows, row);
    node.define(indexes);
    node.settle();
    (node, (0..rows).map(|it| (key(it).into_bytes(), row(it))).collect())
}

fn plan(node: &Node, query: &Query, progress: &WalkProgress) -> Plan {
    let span = Span::of_prefix(PREFIX.as_bytes());
    node.indexes.plan_with_walks(source(&*node.engine.snapshot(), &span), query, progress).unwrap()
}

fn first_walk(node: &Node, query: &Query) -> Walk {
    let Plan::Walk(walk) = plan(node, query, &WalkProgress::default()) else { panic!("{query:?}") };
    *walk
}

/// The keys whose rows a walk reads, if each page has so many entries.
fn walked(node: &Node, table: &Table, query: &Query, walk: &Walk, page: usize) -> Vec<Vec<u8>> {
    let (snapshot, index) = (node.engine.snapshot(), walk.index.as_ref().unwrap());
    let (mut progress, mut keys) = (walk.progress.clone(), Vec::new());
    loop {
        let mut entries =
            WalkEntries::new(source(&*snapshot, &walk.span), walk, index, &mut progress);
        for count in 0..=page {
            if !entries.advance().unwrap() {
                return keys;
            }
            let key = entries.key().unwrap().filter(|_| count < page);
            if let Some(key) = key.filter(|key| !entries.is_outdated(table[key].as_bytes())) {
                let mut collector = Collector::new(query, usize::MAX, 0);
                collector.add(&key, table[&key].as_bytes(), 1).unwrap();
                if collector.matched() > 0 {
                    entries.count_match(&mut collector).unwrap();
                }
                keys.push(key);
            }
        }
    }
}

/// The rows and the cursor that a query makes of these keys.
fn result(table: &Table, query: &Query, keys: &[Vec<u8>]) -> (Vec<Cells>, Option<String>) {
    let mut collector = Collector::new(query, usize::MAX, 0);
    for key in keys {
        collector.add(key, table[key].as_bytes(), 1).unwrap();
    }
    let mut merger = Merger::new(Arc::new(query.clone()));
    merger.add(&collector.finish()).unwrap();
    merger.finish().unwrap();
    (merger.take_rows(usize::MAX).unwrap(), merger.cursor(Timestamp(1)))
}

/// Follows the cursors to the end. Returns the most rows that a walk has read.
fn compare_with_scans(node: &Node, table: &Table, clauses: &str, span: &Span) -> usize {
    let all: Vec<_> = table.keys().filter(|key| span.contains(key)).cloned().collect();
    let (mut query, mut most) = (query(clauses), 0);
    loop {
        let walk = Walk { span: span.clone(), ..first_walk(node, &query) };
        let keys = walked(node, table, &query, &walk, usize::MAX);
        assert_eq!(keys, walked(node, table, &query, &walk, 1), "{clauses}");
        let expected = result(table, &query, &all);
        assert_eq!(result(table, &query, &keys), expected, "{clauses}");
        most = most.max(keys.len());
        let Some(cursor) = expected.1 else { return most };
        query.continue_after(&cursor).unwrap();
    }
}

#[test]
fn a_walk_reads_all_rows_of_the_result() {
    for kind in EngineKind::ALL {
        let (mut node, table) = indexed(kind, ROWS, &["m", "b,m", "m,a"]);
        node.put(20..50, |it| row(it + 3));
        node.put(33..34, |_| "x".repeat(300_000));
        let some_types =
            "(typeof(m) = 'number' AND m > 0 OR m IS NULL OR typeof(m) = 'boolean' AND m)";
        for filter in ["a >= 0", "b = 1", some_types] {
            for order in [
                "m",
                "m DESC",
                "m NULLS LAST",
                "m DESC NULLS FIRST",
                "m, a",
                "m DESC, a",
                "m DESC, _key DESC",
                "b DESC, m DESC",
                "b, m NULLS LAST",
            ] {
                let clauses = format!("{filter} ORDER BY {order} LIMIT 7");
                if matches!(plan(&node, &query(&clauses), &WalkProgress::default()), Plan::Walk(_))
                {
                    compare_with_scans(&node, &table, &clauses, &span(15, 75));
                } else {
                    assert!(filter.starts_with('(') && order.starts_with('b'), "{clauses}");
                }
            }
        }
    }
}

#[test]
fn a_walk_reads_only_its_limit_if_the_index_decides_all_ties() {
    let (node, table) = indexed(EngineKind::RocksDb, 1_000, &["a", "b"]);
    for order in ["a", "a DESC", "b", "b DESC"] {
        let clauses = format!("_version > 0 ORDER BY {order} LIMIT 2");
        for span in [span(500, 503), span(0, 40)] {
            assert_eq!(compare_with_scans(&node, &table, &clauses, &span), 2, "{order}");
        }
    }
}

#[test]
fn a_walk_is_chosen_unless_a_lookup_uses_more_of_the_filter() {
    let (node, _) = indexed(EngineKind::RocksDb, 1_000, &["a", "b,m"]);
    for (clauses, expected) in [
        ("a > 990 ORDER BY a LIMIT 3", "walk a"),
        ("b = 1 ORDER BY a LIMIT 3", "walk a"),
        ("b = 1 ORDER BY m DESC LIMIT 3", "walk b,m"),
        ("b = 1 ORDER BY _key DESC LIMIT 3", "walk _key"),
        ("a = 37 ORDER BY _key DESC LIMIT 3", "a: 1"),
        ("a = 37 ORDER BY b LIMIT 3", "a: 1"),
        ("b IN (1, 2) ORDER BY m LIMIT 3", "the filter matches too many rows"),
        ("x = 1 ORDER BY a", "no index fits the filter"),
    ] {
        let plan = plan(&node, &query(clauses), &WalkProgress::default());
        assert_eq!(describe(&plan), expected, "{clauses}");
    }
}

#[test]
fn a_walk_gives_way_to_a_scan_and_begins_again_if_its_build_has_other_bounds() {
    let (mut node, _) = indexed(EngineKind::RocksDb, 1_000, &["a"]);
    let query = query("x = 1 ORDER BY a LIMIT 3");
    let begun = WalkProgress { examined: 100, ..first_walk(&node, &query).progress };
    assert!(matches!(plan(&node, &query, &begun), Plan::Walk(it) if it.progress == begun));
    let long = WalkProgress { examined: 300, ..begun.clone() };
    assert_eq!(describe(&plan(&node, &query, &long)), "no index fits the filter");

    let middle = key(500).into_bytes();
    let left = Span { start: Vec::new(), end: middle.clone() };
    node.replicas = vec![left, Span { start: middle.clone(), end: Vec::new() }];
    node.remove_builds();
    node.settle();
    let Plan::Walk(walk) = plan(&node, &query, &begun) else { panic!("two builds serve") };
    assert_eq!((walk.span.end, walk.progress.examined), (middle, 0));
}
