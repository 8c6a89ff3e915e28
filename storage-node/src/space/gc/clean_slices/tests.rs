//! What collections by slice read and remove, on real engines.

use super::super::TrackedEngine;
use super::*;
use rangedb_engine::{Durability, Engine, EngineKind, EngineSettings};
use rangedb_mvcc::gc::{GcLimits, find_garbage, obsolete_span, obsolete_tombstones};
use rangedb_mvcc::slices::Slicer;
use rangedb_mvcc::{Mutation, TombstoneSet, delete, delete_range, put};
use rangedb_types::{RequestId, Timestamp};
use std::ops::Range;
use std::sync::Arc;

/// About 1,500 records.
const SLICE_BYTES: u64 = 200 << 10;

fn key(number: u32) -> Vec<u8> {
    format!("key-{number:06}").into_bytes()
}

fn span(numbers: Range<u32>) -> Span {
    Span { start: key(numbers.start), end: key(numbers.end) }
}

fn puts(numbers: Range<u32>, version: u64) -> Vec<Mutation> {
    let put = |number| put(&key(number), &[7; 100], 0, Timestamp(version), RequestId(1));
    numbers.flat_map(put).collect()
}

struct Node {
    engine: TrackedEngine,
    clean: Arc<CleanSlices>,
    folder: tempfile::TempDir,
}

impl Node {
    /// With so many keys at version 1, which a first pass has read.
    fn collected(kind: EngineKind, keys: u32) -> Self {
        let (folder, clean) =
            (tempfile::tempdir().unwrap(), Arc::new(CleanSlices::new(SLICE_BYTES)));
        let path = folder.path().join("data");
        let engine = rangedb_engine::open(kind, &path, &EngineSettings::default()).unwrap();
        let node = Self { engine: TrackedEngine::new(engine, Arc::clone(&clean)), clean, folder };
        node.apply(&puts(0..keys, 1));
        node.engine.flush().unwrap();
        // RocksDB would compress the flushed file again in the background, and change its size amid a search.
        node.engine.compact(&[], &[0xff]).unwrap();
        assert_eq!(node.collect(&Span::all(), 1), (keys as usize, 0));
        node
    }

    fn apply(&self, mutations: &[Mutation]) {
        let mut batch = WriteBatch::new();
        mutations.iter().for_each(|mutation| mutation.add_to(&mut batch));
        self.engine.write(&batch, Durability::Buffered).unwrap();
    }

    /// The steps of a pass, without Raft. Returns the records that were read, and those that were removed.
    fn collect(&self, range: &Span, safe_point: u64) -> (usize, usize) {
        let limits = GcLimits { versions_max: usize::MAX, removals_max: usize::MAX };
        let (safe_point, slicer) = (Timestamp(safe_point), Slicer::new(&self.engine));
        let tombstones = TombstoneSet::load(&*self.engine.snapshot(), range).unwrap();
        let hidden = obsolete_span(&tombstones, safe_point);
        let (parts, _) = self.clean.unclean_parts(range, hidden.as_ref());
        let (mut visited, mut removed) = (0, 0);
        for slice in parts.iter().flat_map(|part| slicer.slices(part, SLICE_BYTES).unwrap()) {
            let mut read = self.clean.begin_read(&slice);
            let snapshot = self.engine.snapshot();
            let page = find_garbage(&*snapshot, &tombstones, &slice, safe_point, limits).unwrap();
            read.add(&page);
            self.apply(&page.removals);
            self.clean.end_read(&read);
            visited += page.visited;
            removed += page.removals.len();
        }
        self.apply(&obsolete_tombstones(&tombstones, safe_point));
        (visited, removed)
    }
}

#[test]
fn a_collection_after_overwrites_of_neighbours_reads_no_more_of_ten_times_the_data() {
    let visited = [4_000, 40_000].map(|keys| {
        let node = Node::collected(EngineKind::RocksDb, keys);
        node.apply(&puts(0..100, 2));
        let (visited, removed) = node.collect(&Span::all(), 2);
        assert_eq!(removed, 100);
        assert_eq!(node.collect(&Span::all(), 3), (0, 0));
        assert_eq!(node.clean.unclean_parts(&Span::all(), None), (Vec::new(), keys as usize));
        visited
    });
    assert!(visited[0] < 4_000 && visited[1] < 2 * visited[0], "{visited:?}");
}

#[test]
fn other_bounds_cause_no_reading() {
    let node = Node::collected(EngineKind::RocksDb, 4_000);
    for range in [span(0..10), span(10..3_000), span(3_000..4_000), Span::all()] {
        assert_eq!(node.collect(&range, 5), (0, 0));
    }
    assert_eq!(node.clean.unclean_parts(&span(5..10), None), (Vec::new(), 0));
}

#[test]
fn no_kind_of_garbage_is_left_in_a_slice_that_was_clean() {
    for kind in EngineKind::ALL {
        let (node, all) = (Node::collected(kind, 4_000), Span::all());
        node.apply(&puts(10..20, 5));
        assert_eq!(node.collect(&all, 4).1, 0);
        assert_eq!(node.collect(&all, 5).1, 10, "{kind}: versions that were too recent");

        node.apply(&delete(&key(3_999), Timestamp(6), RequestId(2)));
        assert_eq!(node.collect(&all, 6).1, 2, "{kind}: a deletion");

        node.apply(&delete_range(&span(1_000..3_000), Timestamp(8), RequestId(3)));
        assert_eq!(node.collect(&all, 7), (0, 0));
        assert_eq!(node.collect(&all, 8).1, 2_000, "{kind}: a range tombstone");

        let staging = node.folder.path().join("staging");
        std::fs::create_dir(&staging).unwrap();
        let mut loader = node.engine.bulk_loader(&staging).unwrap();
        for Mutation { family, key, value } in puts(500..600, 9) {
            loader.add(family, &key, &value.unwrap()).unwrap();
        }
        loader.ingest().unwrap();
        assert_eq!(node.collect(&all, 9).1, 100, "{kind}: a bulk load");
    }
}

#[test]
fn a_slice_that_is_written_while_it_is_read_is_not_clean() {
    let (node, slice) = (Node::collected(EngineKind::Memory, 10), span(0..5));
    let unclean = || node.clean.unclean_parts(&slice, None).0;
    let overtaken = node.clean.begin_read(&slice);
    node.apply(&puts(4..5, 2));
    let later = node.clean.begin_read(&slice);
    node.clean.end_read(&overtaken);
    assert_eq!(unclean(), std::slice::from_ref(&slice));
    node.apply(&puts(5..6, 2));
    node.clean.end_read(&later);
    assert!(unclean().is_empty(), "the key at its end belongs to the next slice");
}
