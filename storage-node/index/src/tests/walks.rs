//! Walks give the result of a scan, wherever their pages end, and are chosen where they help.

use super::{Node, PREFIX, describe, key, query, source, span};
use crate::{Index, IndexDefinition, Plan, Walk, WalkEntries, WalkProgress};
use rangedb_engine::EngineKind;
use rangedb_mvcc::key::encode_key;
use rangedb_query::{Cells, Collector, Dialect, Merger, Query};
use rangedb_types::{FeatureLevel, Span, Timestamp};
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

/// Reads a page that ends after one row. Returns true if the walk is finished.
fn read_page(
    node: &Node,
    table: &Table,
    query: &Query,
    walk: &Walk,
    progress: &mut WalkProgress,
    keys: &mut Vec<Vec<u8>>,
) -> bool {
    let (snapshot, index) = (node.engine.snapshot(), walk.index.as_ref().unwrap());
    let mut entries = WalkEntries::new(source(&*snapshot, &walk.span), walk, index, progress);
    while entries.advance().unwrap() {
        if let Some(key) = entries.key().unwrap() {
            let mut collector = Collector::new(query, usize::MAX, 0);
            collector.add(&key, table[&key].as_bytes(), 1).unwrap();
            entries.count_match(&mut collector).unwrap();
            keys.push(key);
            return !entries.advance().unwrap();
        }
    }
    true
}

#[test]
fn a_walk_ends_if_its_pages_alternate_between_replicas_with_other_builds() {
    const ROWS: usize = 8_000;
    const PAGES_MAX: usize = 100;
    let table: Table = (0..ROWS).map(|it| (key(it).into_bytes(), row(it))).collect();
    let all: Vec<_> = table.keys().cloned().collect();
    let nodes = [1_000, 2_000].map(|cut| {
        let mut node = Node::new(EngineKind::Memory);
        node.put(0..ROWS, row);
        node.replicas = vec![span(0, cut), span(cut, ROWS)];
        node.define(&["a"]);
        node.settle();
        node
    });
    for sql in ["SELECT min(a), max(a) FROM 'r/'", "SELECT _key FROM 'r/' ORDER BY a LIMIT 3"] {
        let query = Query::parse(sql, &[], Dialect::Sixth).unwrap();
        for first in 0..nodes.len() {
            let (mut rest, mut keys) = (span(0, ROWS), Vec::new());
            let mut progress = WalkProgress::default();
            let mut turns = nodes.iter().cycle().skip(first).take(PAGES_MAX);
            while !rest.is_empty() {
                let node = turns.next().expect("the query ends");
                let snapshot = node.engine.snapshot();
                let plan =
                    node.indexes.plan_with_walks(source(&*snapshot, &rest), &query, &progress);
                let Plan::Walk(walk) = plan.unwrap() else { panic!("{sql} leaves its walk") };
                progress = walk.progress.clone();
                match read_page(node, &table, &query, &walk, &mut progress, &mut keys) {
                    false => {}
                    true if !walk.is_last => progress = progress.next_order(),
                    true => (rest.start, progress) = (walk.span.end, WalkProgress::default()),
                }
            }
            keys.sort_unstable();
            keys.dedup();
            assert_eq!(result(&table, &query, &keys), result(&table, &query, &all), "{sql}");
        }
    }
}

#[test]
fn progress_that_a_replica_cannot_continue_ends_no_walk_early() {
    let (node, _) = indexed(EngineKind::Memory, 100, &["a"]);
    let (by_a, by_key) =
        (query("x = 1 ORDER BY a LIMIT 3"), query("x = 1 ORDER BY _key DESC LIMIT 3"));
    let (end, middle) = (Span::of_prefix(PREFIX.as_bytes()).end, key(50).into_bytes());
    let named = |fields: &[u8], end: &[u8]| [encode_key(fields), encode_key(end)].concat();
    let begun = |plan| WalkProgress { plan, matched: 1, ..WalkProgress::default() };
    for (query, bytes) in [
        (&by_a, vec![1]),
        (&by_a, b"ka\0\x01kr/0".to_vec()),
        (&by_a, named(b"a", b"before\0\x01the span")),
        (&by_a, named(b"a", b"")),
        (&by_key, encode_key(&middle)),
    ] {
        let Plan::Walk(walk) = plan(&node, query, &begun(bytes)) else { panic!("{query:?}") };
        assert_eq!((&walk.span.end, walk.progress.matched), (&end, 0));
    }
    let of_other_index = plan(&node, &by_a, &begun(named(b"a,b", &end)));
    assert_eq!(describe(&of_other_index), "no index fits the filter");
}

#[test]
fn a_walk_does_not_begin_again_beside_nodes_that_would_restore_its_end() {
    let mut node = Node::new(EngineKind::Memory);
    node.put(0..100, row);
    node.replicas = vec![span(0, 50), span(50, 100)];
    let (name, prefix, fields) = ("a".to_owned(), PREFIX.into(), vec!["a".to_owned()]);
    let definition = IndexDefinition { id: 1, name, prefix, fields, level: FeatureLevel::FIFTH };
    node.indexes.define(vec![Index::new(definition).unwrap()]);
    node.settle();
    let query = Query::parse("SELECT min(a) FROM 'r/'", &[], Dialect::Fifth).unwrap();
    let (snapshot, all) = (node.engine.snapshot(), span(0, 100));
    for (end, continues) in [(50, true), (100, false)] {
        let plan = [encode_key(b"a"), encode_key(key(end).as_bytes())].concat();
        let begun = WalkProgress { plan, examined: 1, ..WalkProgress::default() };
        match node.indexes.plan_with_walks(source(&*snapshot, &all), &query, &begun).unwrap() {
            Plan::Walk(walk) => assert!(continues && walk.progress == begun, "{end}"),
            other => assert!(!continues, "{other:?}"),
        }
    }
}
