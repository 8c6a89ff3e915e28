//! What catching up costs in the engine. Every reader is also compared with what was written.

use super::counted::CountedSnapshot;
use super::*;
use crate::execution::state::{ChangeLists, RangeMetadata};
use crate::execution::{LocalReplica, resolve_target, write_path};
use crate::testing::{EPOCH, RANGE, TestNode};
use rangedb_engine::{Durability, Engine, EngineKind, EngineSettings, WriteBatch};
use rangedb_index::{Builder, IndexedEngine, Indexes, Step};
use rangedb_mvcc::key::versioned_key;
use rangedb_mvcc::slices::SLICE_BYTES;
use rangedb_mvcc::state::{GcState, RangeRecord};
use rangedb_mvcc::{Mutation, TombstoneSet};
use rangedb_types::{FeatureGate, ReplicaId, RequestId};
use std::time::Duration;

const ID: RequestId = RequestId(1);
const OWNER: ListOwner =
    ListOwner { range_id: RangeId(1), replica_id: ReplicaId(1), bounds_version: 1 };
/// About 400 changes.
const PAGE_BYTES: usize = 4 << 10;

type Written = (Timestamp, Vec<u8>);

fn key(number: usize) -> Vec<u8> {
    format!("h/{number:07}").into_bytes()
}

fn prefix() -> Span {
    Span::of_prefix(b"h/")
}

struct Node {
    plain: Arc<dyn Engine>,
    engine: Arc<dyn Engine>,
    states: ExecutionStates,
    written: Vec<Written>,
    now: Timestamp,
    folder: tempfile::TempDir,
}

impl Node {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (path, settings) = (folder.path().join("data"), EngineSettings::default());
        let engine = rangedb_engine::open(EngineKind::RocksDb, &path, &settings).unwrap();
        let (states, now) = (ExecutionStates::default(), Timestamp(1));
        let plain = Arc::clone(&engine);
        let mut node = Self { plain, engine, states, written: Vec::new(), now, folder };
        node.restart();
        node
    }

    /// Loses all that is not in the engine. Placement has sent the secondary indexes, but not the key spaces.
    fn restart(&mut self) {
        let indexes = Indexes::load(&*self.plain.snapshot(), FeatureGate::default()).unwrap();
        indexes.define(Vec::new());
        let indexes = Arc::new(indexes);
        self.engine = Arc::new(IndexedEngine::new(Arc::clone(&self.plain), Arc::clone(&indexes)));
        self.states = ExecutionStates::default();
        self.states.indexes = indexes;
    }

    fn set_long_history(&self, span: Span, replicas: &[Span]) {
        self.states.indexes.define_long_histories(&[span]);
        self.build(replicas);
    }

    /// Runs the builder until it has nothing to do.
    fn build(&self, replicas: &[Span]) {
        let indexes = Arc::clone(&self.states.indexes);
        let mut builder = Builder::new(Arc::clone(&self.engine), indexes, SLICE_BYTES);
        loop {
            builder.review(|| replicas.to_vec(), true).unwrap();
            if builder.step().unwrap() == Step::Idle {
                return;
            }
        }
    }

    /// Writes keys between those of [`key`], before any backlog.
    fn add_untouched(&mut self, count: usize) {
        self.change((0..count).map(|n| [key(n % 500), format!("/{n}").into_bytes()].concat()));
    }

    fn apply(&self, mutations: impl IntoIterator<Item = Mutation>) {
        let mut batch = WriteBatch::new();
        mutations.into_iter().for_each(|it| it.add_to(&mut batch));
        self.engine.write(&batch, Durability::Buffered).unwrap();
    }

    /// Changes each key at a version of its own. Every tenth change is a deletion.
    fn change(&mut self, keys: impl IntoIterator<Item = Vec<u8>>) {
        let mut mutations = Vec::new();
        for key in keys {
            self.now = self.now.next();
            mutations.extend(match self.now.0 % 10 {
                0 => rangedb_mvcc::delete(&key, self.now, ID),
                _ => rangedb_mvcc::put(&key, b"v", 0, self.now, ID),
            });
            self.written.push((self.now, key));
        }
        self.apply(mutations);
    }

    /// Makes so many changes, whose order is not that of their keys. Returns the version before them.
    fn add_backlog(&mut self, changes: usize, keys: usize) -> Timestamp {
        let before = self.now;
        self.change((0..changes).map(|number| key(number * 7_919 % keys)));
        before
    }

    /// Reads a page as [`find_changes`] does without a cursor, and returns its work.
    fn page(
        &self,
        span: &Span,
        position: &Position,
        log: Option<&[Bytes]>,
    ) -> (HistoryPage, usize) {
        let tombstones = TombstoneSet::load(&*self.engine.snapshot(), &Span::all()).unwrap();
        let counted = Arc::new(CountedSnapshot::new(self.engine.snapshot()));
        let metadata = Arc::new(RangeMetadata { tombstones, ..RangeMetadata::default() });
        let view = RangeSnapshot { snapshot: Arc::<CountedSnapshot>::clone(&counted), metadata };
        let pages = Pages { view: &view, states: &self.states, owner: OWNER };
        let query = HistoryQuery {
            spans: std::slice::from_ref(span),
            position,
            until: self.now,
            previous_values: false,
            bytes_max: PAGE_BYTES,
            records_max: RECORDS_MAX / 32,
            time_left: &|| Duration::MAX,
        };
        let page = match (pages.take_list(&query), log) {
            (Some(found), _) => pages.read(found, &query),
            (None, Some(written)) => pages.read_written(written, &query),
            (None, None) => pages.read(pages.search_engine(&query).unwrap(), &query),
        };
        (page.unwrap(), counted.work())
    }

    /// Reads all changes above a version as a gateway does, and returns the work. Calls `between` after each page but the
    /// last of a part.
    fn catch_up(
        &mut self,
        span: &Span,
        after: Timestamp,
        mut between: impl FnMut(&mut Self),
    ) -> usize {
        let (mut parts, mut work) = (vec![span.clone()], 0);
        while let Some(mut part) = parts.pop() {
            let (mut position, mut found) = (Position::after(after), Vec::new());
            loop {
                let (page, page_work) = self.page(&part, &position, None);
                work += page_work;
                found.extend(page.changes.iter().map(|it| (it.version, it.key.to_vec())));
                if let Some(cut) = page.searched_end {
                    assert_eq!(position.after, after, "only the first page of a part cuts it");
                    let end = std::mem::replace(&mut part.end, cut.clone());
                    parts.push(Span { start: cut, end });
                }
                let Some(resume) = page.resume else { break };
                position = resume;
                between(self);
            }
            let expected = self.written.iter().filter(|it| it.0 > after && part.contains(&it.1));
            assert!(found.iter().eq(expected), "every change arrives once and in order");
        }
        work
    }
}

#[test]
fn ten_times_the_backlog_costs_at_most_twelve_times_the_work() {
    // One hot key, a few versions of many keys, and a new key for each change.
    for keys in [1, 500, 1_000_000] {
        let [small, large] = [3_000, 30_000].map(|changes| {
            let mut node = Node::new();
            let after = node.add_backlog(changes, keys);
            let work = node.catch_up(&prefix(), after, |_| ());
            assert_eq!(node.states.change_lists.used_bytes(), 0, "a finished list is dropped");
            work
        });
        assert!(large <= 12 * small && large <= 3 * 30_000, "{small} and {large} for {keys} keys");
    }
}

/// Links and the change log of backups ask for a newer version with each page.
#[test]
fn a_list_serves_a_reader_whose_history_grows_between_its_pages() {
    let mut node = Node::new();
    let after = node.add_backlog(7_000, 500);
    let work = node.catch_up(&prefix(), after, |node| node.change([key(3), key(400)]));
    assert!(work <= 4 * 7_000, "two scans and a lookup for each change, but {work}");
}

#[test]
fn a_long_log_is_searched_once_for_all_pages() {
    let mut node = Node::new();
    let after = node.add_backlog(2 * UNLISTED_KEYS_MAX, 500);
    let log: Vec<Bytes> =
        node.written.iter().map(|(version, key)| versioned_key(key, *version).into()).collect();
    let (mut page, _) = node.page(&prefix(), &Position::after(after), Some(&log[..]));
    let mut count = page.changes.len();
    while let Some(position) = page.resume.take() {
        page = node.page(&prefix(), &position, Some(&[][..])).0;
        count += page.changes.len();
    }
    assert_eq!(count, log.len());
}

#[test]
fn lists_that_are_shortened_or_lost_lose_no_change() {
    let mut node = Node::new();
    let after = node.add_backlog(6_000, 500);
    node.states.change_lists = ChangeLists::new(100 << 10);
    node.catch_up(&prefix(), after, |node| {
        assert!(node.states.change_lists.used_bytes() <= 100 << 10);
    });
    node.catch_up(&prefix(), after, |node| node.states.change_lists = ChangeLists::default());
}

#[test]
fn the_list_of_a_reader_that_has_gone_is_dropped() {
    let mut node = Node::new();
    let after = node.add_backlog(2_000, 500);
    node.page(&prefix(), &Position::after(after), None);
    let lists = &node.states.change_lists;
    lists.trim();
    assert!(lists.used_bytes() > 0);
    (0..10).for_each(|_| lists.trim());
    assert_eq!(lists.used_bytes(), 0);
}

/// The keys below this number, and the others.
fn halves(number: usize) -> [Span; 2] {
    [Span { start: Vec::new(), end: key(number) }, Span { start: key(number), end: Vec::new() }]
}

#[test]
fn with_a_long_history_the_work_grows_with_the_backlog_and_not_with_untouched_keys() {
    // The change log of backups reads all keys.
    for span in [prefix(), Span::all()] {
        let [base, more_keys, more_changes] = [(3_000, 1_000), (30_000, 1_000), (3_000, 10_000)]
            .map(|(untouched, changes)| {
                let mut node = Node::new();
                node.set_long_history(prefix(), &[Span::all()]);
                node.add_untouched(untouched);
                let after = node.add_backlog(changes, 500);
                node.change([b"a".to_vec(), b"z".to_vec()]);
                node.catch_up(&span, after, |_| ())
            });
        assert!(more_keys <= 2 * base, "{base} and {more_keys}");
        assert!(more_changes <= 12 * base, "{base} and {more_changes}");
    }
}

#[test]
fn the_index_by_version_outlasts_restarts_splits_and_merges() {
    let mut node = Node::new();
    node.add_untouched(7_000);
    let after = node.add_backlog(600, 500);
    let check = |node: &mut Node, spans: &[Span]| {
        node.add_backlog(100, 500);
        let work: usize = spans.iter().map(|span| node.catch_up(span, after, |_| ())).sum();
        assert!(work < 4_000, "the untouched keys are not scanned, but the work is {work}");
    };
    // Two builds, which have got the backlog by their backfill, serve a merged range.
    node.set_long_history(prefix(), &halves(100));
    node.build(&[Span::all()]);
    check(&mut node, &[prefix()]);
    node.build(&halves(300));
    check(&mut node, &halves(300));
    node.restart();
    node.build(&halves(300));
    check(&mut node, &[prefix()]);
}

#[test]
fn the_versions_of_a_raft_snapshot_are_found_before_and_after_the_next_build() {
    let mut node = Node::new();
    node.set_long_history(prefix(), &halves(250));
    let after = node.add_backlog(1_000, 500);
    let path = node.folder.path().join("load");
    std::fs::create_dir(&path).unwrap();
    let mut loader = node.engine.bulk_loader(&path).unwrap();
    node.now = node.now.next();
    for mutation in rangedb_mvcc::put(&key(9_999), b"v", 0, node.now, ID) {
        loader.add(mutation.family, &mutation.key, &mutation.value.unwrap()).unwrap();
    }
    loader.ingest().unwrap();
    node.written.push((node.now, key(9_999)));
    node.catch_up(&prefix(), after, |_| ());
    node.build(&halves(250));
    node.catch_up(&prefix(), after, |_| ());
}

#[test]
fn entries_of_collected_versions_are_no_changes_and_go_with_their_build() {
    let mut node = Node::new();
    node.set_long_history(prefix(), &[Span::all()]);
    let after = node.add_backlog(2_000, 500);
    let collected: Vec<_> = node.written.drain(..1_500).collect();
    let removal = |(version, key): &Written| {
        Mutation::remove(rangedb_engine::Family::Write, versioned_key(key, *version))
    };
    node.apply(collected.iter().map(removal));
    let before = node.catch_up(&prefix(), after, |_| ());
    node.build(&[Span::all()]);
    let work = node.catch_up(&prefix(), after, |_| ());
    assert!(work < before / 2, "{before} and {work}");
}

#[test]
fn a_reader_of_one_key_does_not_pass_the_changes_of_all_others() {
    let mut node = Node::new();
    node.set_long_history(prefix(), &[Span::all()]);
    let after = node.add_backlog(10_000, 500);
    let work = node.catch_up(&Span::of_key(&key(7)), after, |_| ());
    assert!(work < 1_000, "{work}");
}

/// A reader that continues after the last write is told of no gap.
#[tokio::test]
async fn an_erasure_is_reported_no_later_than_the_last_write_of_its_range() {
    let node = TestNode::start();
    let [after, written, safe_point] = [(); 3].map(|()| node.oracle.now());
    let mut state = GcState::new(safe_point);
    state.erase(&prefix(), safe_point);
    let key = <GcState as RangeRecord>::key(RANGE);
    let record = Mutation::put(rangedb_engine::Family::Meta, key, state.encode());
    let target = resolve_target(&node.replicas, &node.states, RANGE, EPOCH, Span::all).unwrap();
    let command = write_path::command(vec![record], written);
    LocalReplica::propose(&*node.replica, target.leadership, command).await.unwrap();
    let options = HistoryOptions {
        spans: vec![prefix()],
        position: Position::after(after),
        previous_values: false,
        bytes_max: PAGE_BYTES,
        log: None,
    };
    let at = ReadAt { version: node.oracle.now(), accepts_erased: true, ..ReadAt::default() };
    let (source, deadline) = (ReadSource::Leader(target), Instant::now() + Duration::from_secs(10));
    let read = node.reader.history(&source, Arc::clone(&node.states), options, at, deadline);
    let (page, _) = read.await.unwrap();
    assert_eq!(Vec::from_iter(page.changes.iter().map(|it| it.version)), [written]);
}
