//! The history of spans against a model that keeps every change in memory: both ways to find the changes return exactly
//! those of the model, page by page.

mod deleted_spans;
mod links;
mod read_through;

use bytes::Bytes;
use proptest::prelude::*;
use rangedb_engine::{Durability, Engine, EngineKind, EngineSettings, Family, WriteBatch, open};
use rangedb_mvcc::history::{
    Change, ChangeKind, HistoryPage, HistoryQuery, Position, check_settled, history_by_scan,
    history_of_keys,
};
use rangedb_mvcc::key::versioned_key;
use rangedb_mvcc::txn::{
    FinalOutcome, Transaction, WriteOp, prepare_deletion, prepare_write, resolve,
};
use rangedb_mvcc::{
    Mutation, ReadContext, TombstoneSet, Value, delete, delete_range, expire, put,
    tombstones_for_split,
};
use rangedb_types::{RequestId, Span, Timestamp, TransactionId};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Steps of one history. Each takes a millisecond of oracle time, so that values expire meanwhile.
const STEPS_MAX: u64 = 60;

#[derive(Clone, Debug)]
enum Step {
    Put(Vec<u8>, Content),
    Delete(Vec<u8>),
    Expire(Vec<u8>),
    DeleteRange(Span),
    /// Puts, and deletions where there is no content. Committed or rolled back.
    Transact(BTreeMap<Vec<u8>, Option<Content>>, bool),
    /// The deletion of a span as a transaction. Committed or rolled back.
    TransactDeletion(Span, bool),
    Split(Vec<u8>),
    Flush,
}

#[derive(Clone, Copy, Debug)]
struct Content {
    length: usize,
    ttl_ms: u64,
}

/// A question for the history, without its borrowed parts.
#[derive(Clone, Debug)]
struct Query {
    spans: Vec<Span>,
    position: Position,
    until: Timestamp,
    previous_values: bool,
    bytes_max: usize,
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    let byte = || prop::sample::select(vec![0u8, 1, b'a', 0xff]);
    prop::collection::vec(byte(), 1..3)
}

fn span() -> impl Strategy<Value = Span> {
    (key(), key(), any::<bool>()).prop_map(|(a, b, bounded)| {
        let (start, end) = if a <= b { (a, b) } else { (b, a) };
        let end = if start == end || !bounded { vec![] } else { end };
        Span { start, end }
    })
}

fn content() -> impl Strategy<Value = Content> {
    let length = prop_oneof![4 => 0usize..10, 1 => 1020usize..1030];
    (length, prop_oneof![2 => Just(0u64), 1 => 1u64..20])
        .prop_map(|(length, ttl_ms)| Content { length, ttl_ms })
}

fn step() -> impl Strategy<Value = Step> {
    let writes = prop::collection::btree_map(key(), prop::option::weighted(0.8, content()), 1..5);
    prop_oneof![
        8 => (key(), content()).prop_map(|(key, content)| Step::Put(key, content)),
        3 => key().prop_map(Step::Delete),
        2 => key().prop_map(Step::Expire),
        2 => span().prop_map(Step::DeleteRange),
        4 => (writes, any::<bool>()).prop_map(|(writes, commits)| Step::Transact(writes, commits)),
        2 => (span(), any::<bool>()).prop_map(|(of, commits)| Step::TransactDeletion(of, commits)),
        2 => key().prop_map(Step::Split),
        1 => Just(Step::Flush),
    ]
}

fn timestamp() -> impl Strategy<Value = Timestamp> {
    (0..STEPS_MAX + 2, 0u64..8).prop_map(|(ms, logical)| Timestamp::new(ms, logical))
}

fn query() -> impl Strategy<Value = Query> {
    let bounds = prop::collection::btree_set(key(), 1..7);
    let position = (timestamp(), prop::option::of(key()))
        .prop_map(|(after, from_key)| Position { after, from_key });
    let position = prop_oneof![1 => Just(Position::default()), 3 => position];
    let until = prop_oneof![1 => Just(Timestamp::new(STEPS_MAX + 1, 0)), 1 => timestamp()];
    let bytes_max = prop_oneof![0usize..30, 200usize..5_000];
    (bounds, position, until, any::<bool>(), bytes_max).prop_map(
        |(bounds, position, until, previous_values, bytes_max)| {
            let bounds: Vec<_> = bounds.into_iter().collect();
            // The last one is unbounded if the number is odd.
            let spans = bounds.chunks(2).map(|pair| Span {
                start: pair[0].clone(),
                end: pair.get(1).cloned().unwrap_or_default(),
            });
            let spans = spans.collect();
            Query { spans, position, until, previous_values, bytes_max }
        },
    )
}

#[derive(Default)]
struct Model {
    versions: BTreeMap<Vec<u8>, BTreeMap<Timestamp, ChangeKind>>,
    deletions: Vec<(Span, Timestamp)>,
}

impl Model {
    fn add(&mut self, key: &[u8], version: Timestamp, kind: ChangeKind) {
        self.versions.entry(key.to_vec()).or_default().insert(version, kind);
    }

    fn get(&self, key: &[u8], read_ts: Timestamp) -> Option<Value> {
        let (&version, kind) = self.versions.get(key)?.range(..=read_ts).next_back()?;
        let ChangeKind::Put { value, expiry } = kind else { return None };
        let hides =
            |(span, at): &(Span, Timestamp)| span.contains(key) && *at <= read_ts && version < *at;
        let is_gone =
            expiry.is_some_and(|expiry| expiry <= read_ts) || self.deletions.iter().any(hides);
        (!is_gone).then(|| Value { bytes: value.clone(), version, expiry: *expiry })
    }

    fn split(&mut self, at: &[u8]) {
        let mut right = Vec::new();
        for (span, version) in &mut self.deletions {
            if span.start.as_slice() < at && (span.end.is_empty() || span.end.as_slice() > at) {
                let end = std::mem::replace(&mut span.end, at.to_vec());
                right.push((Span { start: at.to_vec(), end }, *version));
            }
        }
        self.deletions.extend(right);
    }

    /// All changes that the query asks for, in their order.
    fn changes(&self, query: &Query) -> Vec<Change> {
        let mut changes = Vec::new();
        let is_asked_for = |key: &[u8]| query.spans.iter().any(|span| span.contains(key));
        for (key, versions) in self.versions.iter().filter(|(key, _)| is_asked_for(key)) {
            changes.extend(versions.iter().map(|(&version, kind)| {
                let previous = self.get(key, version.prev()).filter(|_| query.previous_values);
                Change {
                    key: key.clone().into(),
                    version,
                    kind: kind.clone(),
                    previous,
                    origin: Timestamp::ZERO,
                }
            }));
        }
        for (deleted, version) in &self.deletions {
            let from = query.position.from_key.clone().filter(|_| *version == query.position.after);
            let rest = Span { start: from.unwrap_or_default(), end: Vec::new() };
            let parts =
                query.spans.iter().filter_map(|span| span.intersect(deleted)?.intersect(&rest));
            changes.extend(parts.map(|part| Change {
                key: part.start.into(),
                version: *version,
                kind: ChangeKind::DeleteRange { end: part.end.into() },
                previous: None,
                origin: Timestamp::ZERO,
            }));
        }
        let Position { after, from_key } = &query.position;
        changes.retain(|change| {
            let is_rest = change.version == *after
                && from_key.as_ref().is_some_and(|from| change.key[..] >= from[..]);
            change.version <= query.until && (change.version > *after || is_rest)
        });
        changes.sort_by(|a, b| (a.version, &a.key).cmp(&(b.version, &b.key)));
        changes
    }
}

/// An engine, and the keys of the write family that were ever written.
struct Store {
    engine: Arc<dyn Engine>,
    written: Vec<Bytes>,
    _folder: tempfile::TempDir,
}

impl Store {
    fn open() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let settings = EngineSettings::default();
        let engine = open(EngineKind::RocksDb, folder.path(), &settings).expect("open");
        Self { engine, written: Vec::new(), _folder: folder }
    }

    fn write(&mut self, mutations: &[Mutation]) {
        let mut batch = WriteBatch::new();
        mutations.iter().for_each(|mutation| mutation.add_to(&mut batch));
        self.engine.write(&batch, Durability::Buffered).expect("write");
        let is_record = |it: &&Mutation| it.family == Family::Write && it.value.is_some();
        self.written.extend(mutations.iter().filter(is_record).map(|it| it.key.clone()));
    }

    fn tombstones(&self) -> TombstoneSet {
        TombstoneSet::load(&*self.engine.snapshot(), &Span::all()).expect("tombstones")
    }

    fn prewrite(&mut self, transaction: &Transaction, writes: Vec<(Vec<u8>, WriteOp)>) {
        let (snapshot, tombstones) = (self.engine.snapshot(), self.tombstones());
        let intents = writes.into_iter().flat_map(|(key, write_op)| {
            prepare_write(&*snapshot, &tombstones, transaction, key.into(), write_op)
                .expect("no other transaction is pending")
                .into_intent(transaction, transaction.id.start_ts, None)
        });
        let intents: Vec<_> = intents.collect();
        self.write(&intents);
    }

    fn prewrite_deletion(&mut self, transaction: &Transaction, span: &Span) {
        let (snapshot, tombstones) = (self.engine.snapshot(), self.tombstones());
        let request = (RequestId(transaction.id.start_ts.0.into()), Timestamp::ZERO);
        let deletion =
            prepare_deletion(&*snapshot, &tombstones, transaction, span.clone(), request)
                .expect("no other transaction is pending");
        let (intent, _) = deletion.into_intent(transaction, transaction.id.start_ts);
        self.write(&intent);
    }

    /// Commits or rolls back.
    fn end(&mut self, transaction: &Transaction, commit_ts: Option<Timestamp>) {
        let (snapshot, tombstones) = (self.engine.snapshot(), self.tombstones());
        let final_outcome = FinalOutcome { id: transaction.id, primary: None, commit_ts };
        let page = resolve(&*snapshot, &tombstones, &final_outcome, &Span::all(), usize::MAX);
        self.write(&page.expect("resolve").mutations);
    }
}

fn transaction(start_ts: Timestamp, primary: &[u8]) -> Transaction {
    Transaction {
        id: TransactionId::new(start_ts),
        snapshot_ts: Timestamp::ZERO,
        primary: primary.to_vec(),
        lifetime_ms: 3_000,
        sequence: 1,
        acquired_digest: 0,
        is_aligned: false,
        link: None,
    }
}

/// The value of a step, and the change that it makes when it is committed.
fn value(number: u64, content: Content, commit_ts: Timestamp) -> (Bytes, ChangeKind) {
    let value = Bytes::from(vec![number as u8; content.length]);
    let expiry_ms = commit_ts.physical_ms() + content.ttl_ms + 1;
    let expiry = (content.ttl_ms > 0).then(|| Timestamp::new(expiry_ms, 0));
    (value.clone(), ChangeKind::Put { value, expiry })
}

/// Applies a step to the engine and to the model.
fn apply(store: &mut Store, model: &mut Model, number: u64, step: &Step) {
    let (at, commit_ts) = (Timestamp::new(number, 0), Timestamp::new(number, 5));
    let id = RequestId(number.into());
    match step {
        Step::Put(key, content) => {
            let (value, change) = value(number, *content, at);
            store.write(&put(key, &value, content.ttl_ms, at, id));
            model.add(key, at, change);
        }
        Step::Delete(key) => {
            store.write(&delete(key, at, id));
            model.add(key, at, ChangeKind::Delete);
        }
        Step::Expire(key) => {
            store.write(&[expire(key, at)]);
            model.add(key, at, ChangeKind::Expire);
        }
        Step::DeleteRange(span) => {
            store.write(&delete_range(span, at, id));
            model.deletions.push((span.clone(), at));
        }
        Step::Transact(writes, commits) => {
            let primary = writes.keys().next().expect("a transaction has writes");
            let transaction = transaction(at, primary);
            let (mut operations, mut changes) = (Vec::new(), Vec::new());
            for (key, content) in writes {
                let (write_op, change) = match content {
                    Some(content) => {
                        let (value, change) = value(number, *content, commit_ts);
                        (WriteOp::Put { value, ttl_ms: content.ttl_ms }, change)
                    }
                    None => (WriteOp::Delete, ChangeKind::Delete),
                };
                operations.push((key.clone(), write_op));
                changes.push((key, change));
            }
            store.prewrite(&transaction, operations);
            store.end(&transaction, commits.then_some(commit_ts));
            if *commits {
                changes.into_iter().for_each(|(key, change)| model.add(key, commit_ts, change));
            }
        }
        Step::TransactDeletion(span, commits) => {
            let transaction = transaction(at, &span.start);
            store.prewrite(&transaction, vec![(span.start.clone(), WriteOp::Check)]);
            store.prewrite_deletion(&transaction, span);
            store.end(&transaction, commits.then_some(commit_ts));
            if *commits {
                model.deletions.push((span.clone(), commit_ts));
            }
        }
        Step::Split(key) => {
            let snapshot = store.engine.snapshot();
            let cuts = tombstones_for_split(&*snapshot, &Span::all(), &[key]).expect("cuts");
            store.write(&cuts);
            model.split(key);
        }
        Step::Flush => store.engine.flush().expect("flush"),
    }
}

fn byte_size(change: &Change) -> usize {
    let content = match &change.kind {
        ChangeKind::Put { value, .. } => value.len(),
        ChangeKind::DeleteRange { end } => end.len(),
        ChangeKind::Delete | ChangeKind::Expire => 0,
    };
    change.key.len() + content + change.previous.as_ref().map_or(0, |value| value.bytes.len())
}

/// Reads the whole history, page by page.
fn read_pages(query: &Query, find: impl Fn(&HistoryQuery<'_>) -> HistoryPage) -> Vec<Change> {
    let (mut position, mut changes) = (query.position.clone(), Vec::new());
    loop {
        let page = find(&HistoryQuery {
            spans: &query.spans,
            position: &position,
            until: query.until,
            previous_values: query.previous_values,
            bytes_max: query.bytes_max,
            records_max: usize::MAX,
            time_left: &|| Duration::MAX,
        });
        assert_eq!(page.searched_end, None);
        let bytes: usize = page.changes.iter().map(byte_size).sum();
        assert!(bytes <= query.bytes_max || page.changes.len() == 1, "{bytes} bytes");
        changes.extend(page.changes);
        let Some(resume) = page.resume else { return changes };
        let order = |at: &Position| (at.after, at.from_key.clone());
        assert!(order(&resume) > order(&position), "{resume:?} does not follow {position:?}");
        position = resume;
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn histories_contain_every_change_once(
        steps in prop::collection::vec(step(), 1..STEPS_MAX as usize),
        queries in prop::collection::vec(query(), 1..30),
        noise in prop::collection::vec((key(), timestamp()), 0..20),
    ) {
        let (mut store, mut model) = (Store::open(), Model::default());
        for (number, step) in (1u64..).zip(&steps) {
            apply(&mut store, &mut model, number, step);
        }
        // A transaction that is still pending has changed nothing.
        let (start_ts, key) = (Timestamp::new(STEPS_MAX, 1), b"pending".to_vec());
        let pending = transaction(start_ts, &key);
        let write_op = WriteOp::Put { value: Bytes::from_static(b"v"), ttl_ms: 0 };
        store.prewrite(&pending, vec![(key, write_op)]);
        store.prewrite_deletion(&pending, &Span::all());

        // The log may name a key several times, and versions that were never committed.
        let mut written = store.written.clone();
        written.extend(noise.iter().map(|(key, at)| Bytes::from(versioned_key(key, *at))));
        written.extend(store.written.iter().rev().step_by(3).cloned());
        let (snapshot, tombstones) = (store.engine.snapshot(), store.tombstones());
        for query in &queries {
            let expected = model.changes(query);
            let scanned = read_pages(query, |page| {
                history_by_scan(&*snapshot, &tombstones, page).expect("a page")
            });
            prop_assert_eq!(&scanned, &expected, "by a scan: {:?}", query);
            let found = read_pages(query, |page| {
                history_of_keys(&*snapshot, &tombstones, &written, page).expect("a page")
            });
            prop_assert_eq!(&found, &expected, "by the written keys: {:?}", query);
            for (at, is_settled) in [(start_ts.prev(), true), (start_ts, false)] {
                let context = ReadContext::at(at);
                let checked = check_settled(&*snapshot, &tombstones, &query.spans, &context);
                prop_assert_eq!(checked.is_ok(), is_settled);
            }
        }
    }
}

/// A feed asks for the spans of its watches, and these change between two pages.
#[test]
fn a_deletion_is_not_lost_when_the_spans_grow_between_two_pages() {
    let span = |start: &str, end: &str| Span { start: start.into(), end: end.into() };
    let (mut store, mut model) = (Store::open(), Model::default());
    apply(&mut store, &mut model, 1, &Step::Put(b"n".to_vec(), Content { length: 9, ttl_ms: 0 }));
    apply(&mut store, &mut model, 2, &Step::DeleteRange(span("a", "z")));
    let (snapshot, tombstones) = (store.engine.snapshot(), store.tombstones());
    let page = |spans: &[Span], position: &Position| {
        let query = HistoryQuery {
            spans,
            position,
            until: Timestamp::MAX,
            previous_values: false,
            bytes_max: 1,
            records_max: usize::MAX,
            time_left: &|| Duration::MAX,
        };
        let scanned = history_by_scan(&*snapshot, &tombstones, &query).expect("a page");
        let found = history_of_keys(&*snapshot, &tombstones, &store.written, &query);
        assert_eq!(found.expect("a page"), scanned);
        scanned
    };
    let resume = page(&[span("m", "p")], &Position::default()).resume.expect("the page is full");
    let rest = page(&[Span::all()], &resume).changes;
    let rest: Vec<_> = rest.into_iter().map(|change| (change.key, change.kind)).collect();
    assert_eq!(rest, [(Bytes::from("m"), ChangeKind::DeleteRange { end: "z".into() })]);
}

/// The scan keeps only the oldest of them, and the next page finds the others.
#[test]
fn a_history_may_have_more_changes_than_a_scan_remembers() {
    const CHANGES: u64 = 70_000;
    const KEYS: u64 = 1_000;
    let mut store = Store::open();
    let (mut mutations, mut expected) = (Vec::new(), Vec::new());
    for number in 0..CHANGES {
        // Three keys share a version.
        let (key, at) = ((number % KEYS).to_be_bytes(), Timestamp(number / 3 + 1));
        mutations.extend(put(&key, b"", 0, at, RequestId(0)));
        expected.push((at, Bytes::copy_from_slice(&key)));
    }
    store.write(&mutations);
    expected.sort();
    let (snapshot, tombstones) = (store.engine.snapshot(), store.tombstones());
    let query = Query {
        spans: vec![Span::all()],
        position: Position::default(),
        until: Timestamp(CHANGES),
        previous_values: false,
        bytes_max: usize::MAX,
    };
    // An odd number of names, so that a limit also falls between two names of one record.
    let first = store.written[..1].iter();
    let written: Vec<_> =
        first.chain(store.written.iter().flat_map(|key| [key, key])).cloned().collect();
    let scan = |page: &HistoryQuery<'_>| history_by_scan(&*snapshot, &tombstones, page);
    let of_keys =
        |page: &HistoryQuery<'_>| history_of_keys(&*snapshot, &tombstones, &written, page);
    let order = |changes: Vec<Change>| -> Vec<_> {
        changes.into_iter().map(|change| (change.version, change.key)).collect()
    };
    assert!(order(read_pages(&query, |page| scan(page).expect("a page"))) == expected);
    assert!(order(read_pages(&query, |page| of_keys(page).expect("a page"))) == expected);

    // A scan that is limited ends between two keys.
    let (mut rest, mut found, mut parts) = (Span::all(), Vec::new(), 0);
    loop {
        let page = history_by_scan(
            &*snapshot,
            &tombstones,
            &HistoryQuery {
                spans: std::slice::from_ref(&rest),
                position: &Position::default(),
                until: query.until,
                previous_values: false,
                bytes_max: usize::MAX,
                records_max: 20_001,
                time_left: &|| Duration::MAX,
            },
        );
        let page = page.expect("a page");
        assert_eq!(page.resume, None);
        found.extend(order(page.changes));
        parts += 1;
        let Some(end) = page.searched_end else { break };
        rest.start = end;
    }
    found.sort();
    assert!(found == expected && parts == 4, "{parts} parts");
}

#[test]
fn a_slow_node_returns_short_pages_that_miss_nothing() {
    const KEYS: u64 = 3_000;
    let mut store = Store::open();
    let put_key = |key: u64| put(&key.to_be_bytes(), b"", 0, Timestamp(KEYS - key), RequestId(0));
    store.write(&(0..KEYS).flat_map(put_key).collect::<Vec<_>>());
    let (snapshot, tombstones) = (store.engine.snapshot(), store.tombstones());
    let (mut parts, mut versions) = (vec![(Span::all(), Position::default())], Vec::new());
    let (mut short_scans, mut short_pages) = (0, 0);
    while let Some((mut span, position)) = parts.pop() {
        // The scan is late at its first check. A page then has a third of 300 ms, and takes 2 ms for each value.
        let times_ms = RefCell::new([2_000].into_iter().chain((0..=300).rev().step_by(2)));
        let query = HistoryQuery {
            spans: std::slice::from_ref(&span),
            position: &position,
            until: Timestamp::MAX,
            previous_values: false,
            bytes_max: usize::MAX,
            records_max: usize::MAX,
            time_left: &|| Duration::from_millis(times_ms.borrow_mut().next().unwrap_or(0)),
        };
        let page = history_by_scan(&*snapshot, &tombstones, &query).expect("a page");
        assert!((1..=51).contains(&page.changes.len()), "{} changes", page.changes.len());
        versions.extend(page.changes.iter().map(|change| change.version.0));
        if let Some(start) = page.searched_end {
            let end = std::mem::replace(&mut span.end, start.clone());
            parts.push((Span { start, end }, position));
            short_scans += 1;
        }
        short_pages += usize::from(page.resume.is_some());
        parts.extend(page.resume.map(|resume| (span, resume)));
    }
    versions.sort_unstable();
    assert!(versions.into_iter().eq(1..=KEYS));
    assert!(short_scans == 2 && short_pages > 30, "{short_scans} and {short_pages}");
}

#[test]
fn a_slow_node_ends_a_page_among_listed_versions_that_are_gone() {
    let store = Store::open();
    let (snapshot, tombstones) = (store.engine.snapshot(), store.tombstones());
    let gone = |version| Bytes::from(versioned_key(b"k", Timestamp(version)));
    let written: Vec<_> = (1..=3_000).map(gone).collect();
    let query = HistoryQuery {
        spans: &[Span::all()],
        position: &Position::default(),
        until: Timestamp(3_000),
        previous_values: false,
        bytes_max: usize::MAX,
        records_max: usize::MAX,
        time_left: &|| Duration::ZERO,
    };
    let page = history_of_keys(&*snapshot, &tombstones, &written, &query).expect("a page");
    assert_eq!(page.resume.map(|it| it.after), Some(Timestamp(1_024)));
}
