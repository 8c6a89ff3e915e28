//! What catching up costs in the engine. Every reader is also compared with what was written.

use super::counted::CountedSnapshot;
use super::*;
use crate::execution::state::{ChangeLists, RangeMetadata};
use rangedb_engine::{Durability, Engine, EngineKind, EngineSettings, WriteBatch};
use rangedb_mvcc::key::versioned_key;
use rangedb_mvcc::{Mutation, TombstoneSet};
use rangedb_types::{ReplicaId, RequestId};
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
    engine: Arc<dyn Engine>,
    states: ExecutionStates,
    written: Vec<Written>,
    now: Timestamp,
    _folder: tempfile::TempDir,
}

impl Node {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (path, settings) = (folder.path().join("data"), EngineSettings::default());
        let engine = rangedb_engine::open(EngineKind::RocksDb, &path, &settings).unwrap();
        let (states, now) = (ExecutionStates::default(), Timestamp(1));
        Self { engine, states, written: Vec::new(), now, _folder: folder }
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
