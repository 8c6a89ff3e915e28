//! The work for a large range goes by slices. It is counted in versions that new builds read.

use super::{Node, add_put, key, span};
use crate::Step;
use crate::review::{SpanSizes, review};
use rangedb_engine::{BatchOp, EngineKind, WriteBatch};
use rangedb_types::Span;
use std::cell::Cell;
use std::sync::LazyLock;

/// The samples of a B+tree are exact for values of this size.
const VALUE_BYTES: u64 = 64 << 10;
const SLICE_ROWS: u64 = 8;
/// Sizes are estimates.
const BUILD_ROWS_MAX: u64 = 2 * SLICE_ROWS;

fn row(number: usize) -> String {
    static PADDING: LazyLock<String> = LazyLock::new(|| {
        let part = |at: u64| format!("{:016x}", at.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        (0..VALUE_BYTES / 16).map(part).collect::<Vec<_>>().concat()
    });
    format!(r#"{{"a":{number},"padding":"{}"}}"#, *PADDING)
}

fn empty_node(kind: EngineKind) -> Node {
    let node = Node::with_slices(kind, SLICE_ROWS * VALUE_BYTES);
    node.define(&["a"]);
    node
}

fn fill(node: &mut Node, rows: usize) {
    node.put(0..rows, row);
    node.engine.flush().unwrap();
    // RocksDB would compress the flushed file again in the background, and change its size amid a search.
    node.engine.compact(&[], &[0xff]).unwrap();
}

fn assert_builds_are_slices(node: &Node) {
    let rows: Vec<_> = node.builds().iter().map(|build| build.entries()).collect();
    assert!(rows.iter().all(|rows| *rows <= BUILD_ROWS_MAX), "{rows:?}");
}

/// Adds a version as the installation of a snapshot does.
fn load(node: &mut Node, number: usize) {
    let (mut batch, folder) =
        (WriteBatch::new(), tempfile::tempdir_in(node.folder.path()).unwrap());
    node.version += 1;
    add_put(&mut batch, &key(number), r#"{"a":1}"#, node.version);
    let mut loader = node.engine.bulk_loader(folder.path()).unwrap();
    for op in batch.iter() {
        let BatchOp::Put { family, key, value } = op else { unreachable!() };
        loader.add(family, key, value).unwrap();
    }
    loader.ingest().unwrap();
}

#[test]
fn a_restart_garbage_and_a_snapshot_cost_a_slice_at_any_size() {
    for (kind, rows) in EngineKind::ALL.into_iter().flat_map(|kind| [(kind, 40), (kind, 160)]) {
        let mut node = empty_node(kind);
        fill(&mut node, rows);
        node.review(true);
        while node.entries().len() < rows / 2 {
            assert_eq!(node.builder.step().unwrap(), Step::Built, "{kind}");
        }
        let left = (rows - node.entries().len()) as u64;
        assert_eq!(node.explain("a = 1"), "the index is being built", "{kind}");
        node.restart();
        node.define(&["a"]);
        assert_eq!(node.settle_counting(), left, "{kind}");
        assert_builds_are_slices(&node);

        node.clear(&span(20, 21));
        let for_garbage = node.settle_counting();
        assert!((1..=BUILD_ROWS_MAX).contains(&for_garbage), "{kind}: {for_garbage} of {rows}");
        load(&mut node, 30);
        let for_snapshot = node.settle_counting();
        assert!((1..=BUILD_ROWS_MAX).contains(&for_snapshot), "{kind}: {for_snapshot} of {rows}");
        assert_eq!(node.explain("a IN (1, 20, 39)"), "a: 3", "{kind}");
    }
}

#[test]
fn a_build_that_has_grown_is_divided_into_slices_and_serves_meanwhile() {
    const ROWS: usize = 256;
    let mut node = empty_node(EngineKind::RocksDb);
    node.settle();
    fill(&mut node, ROWS);
    for _ in 0..3 {
        node.review(true);
        assert_eq!(node.builder.step().unwrap(), Step::Built);
        assert_eq!(node.explain("a IN (0, 255)"), "a: 2");
    }
    node.settle();
    assert_builds_are_slices(&node);
    assert_eq!(node.entries().len(), ROWS);
}

#[test]
fn a_build_is_measured_once_after_a_restart_and_once_for_each_doubling() {
    // Returns the number of measurements and of wanted builds, if slices have one byte.
    let review_with = |node: &Node, bytes: u64| {
        let count = Cell::new(0);
        let bytes_of = |_: &Span| {
            count.set(count.get() + 1);
            bytes
        };
        let sizes = SpanSizes { slice_bytes: 1, bytes_of: &bytes_of };
        let defined = node.indexes.defined().unwrap();
        let review = review(&node.indexes.table.read(), &defined, &node.replicas, true, sizes);
        (count.get(), review.wanted.len())
    };
    let mut node = empty_node(EngineKind::Memory);
    node.put(0..300, |_| "{}".to_owned());
    node.settle();
    node.restart();
    node.define(&["a"]);
    assert_eq!([1, 1].map(|bytes| review_with(&node, bytes)), [(1, 0), (0, 0)]);
    node.put(300..600, |_| "{}".to_owned());
    assert_eq!([9, 9, 1, 1].map(|it| review_with(&node, it)), [(1, 1), (1, 1), (1, 0), (0, 0)]);
}
