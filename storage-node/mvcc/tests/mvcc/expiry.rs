//! Times to live: what reads, conditions and transactions see before, at and after an expiry, in all combinations with
//! later writes of the key, and the index of expiring keys.
//!
//! One engine holds a key for each combination. What a key shows at a timestamp follows from its own events alone.

use bytes::Bytes;
use rangedb_engine::{Durability, Engine, EngineKind, EngineSettings, Family, WriteBatch, open};
use rangedb_mvcc::expiry::{ExpiredVersion, add_entry, expired};
use rangedb_mvcc::key::versioned_key;
use rangedb_mvcc::record::{WriteKind, WriteRecord};
use rangedb_mvcc::txn::{ActionError, Transaction, WriteOp, check_reads, prepare_write};
use rangedb_mvcc::{
    Condition, ConditionError, Mutation, ReadContext, ScanOptions, TombstoneSet, Value,
    check_condition, delete, delete_range, expire, get, multi_get, put, scan,
};
use rangedb_types::{RequestId, Span, Timestamp, TransactionId};
use std::cmp::Reverse;
use std::sync::Arc;

/// The time to live of the first value, which is written at [`FIRST_MS`], so that it expires at 16 ms.
const TTL_MS: u64 = 5;
const FIRST_MS: u64 = 10;
/// When the second and the third event happen: before, at and after the expiry.
const SECOND_MS: [u64; 3] = [12, 16, 18];
const THIRD_MS: [u64; 3] = [15, 17, 19];
/// All events are over, and some values have not expired yet.
const END_MS: u64 = 20;
const LAST_EXPIRY_MS: u64 = 26;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Nothing,
    Put {
        ttl_ms: u64,
    },
    Delete,
    /// The storage node removes the key.
    Expire,
    DeleteRange,
    Rollback,
}

const EVENTS: [Event; 7] = [
    Event::Nothing,
    Event::Put { ttl_ms: 0 },
    Event::Put { ttl_ms: TTL_MS },
    Event::Delete,
    Event::Expire,
    Event::DeleteRange,
    Event::Rollback,
];

#[derive(Debug)]
struct Key {
    name: Bytes,
    /// In the order of time.
    events: Vec<(Timestamp, Event)>,
}

impl Key {
    /// Version and expiry of the value that the events up to a timestamp have left, also if it has expired.
    fn current(&self, read_ts: Timestamp) -> Option<(Timestamp, Option<Timestamp>)> {
        let mut current = None;
        for (at, event) in self.events.iter().filter(|(at, _)| *at <= read_ts) {
            match event {
                Event::Put { ttl_ms } => {
                    let expiry = Timestamp::new(at.physical_ms() + ttl_ms + 1, 0);
                    current = Some((*at, (*ttl_ms > 0).then_some(expiry)));
                }
                Event::Delete | Event::Expire | Event::DeleteRange => current = None,
                Event::Nothing | Event::Rollback => {}
            }
        }
        current
    }

    /// What a read at a timestamp returns.
    fn value(&self, read_ts: Timestamp) -> Option<Value> {
        let (version, expiry) = self.current(read_ts)?;
        let is_expired = read_ts != Timestamp::MAX && expiry.is_some_and(|at| at <= read_ts);
        (!is_expired).then(|| Value { bytes: self.name.clone(), version, expiry })
    }

    fn has(&self, event: Event) -> bool {
        self.events.iter().any(|(_, of_key)| *of_key == event)
    }

    fn mutations(&self) -> Vec<Mutation> {
        let (name, id) = (&self.name, RequestId(1));
        let of_event = |(at, event): &(Timestamp, Event)| match event {
            Event::Nothing => Vec::new(),
            Event::Put { ttl_ms } => put(name, name, *ttl_ms, *at, id),
            Event::Delete => delete(name, *at, id),
            Event::Expire => vec![expire(name, *at)],
            Event::DeleteRange => delete_range(&Span::of_key(name), *at, id),
            Event::Rollback => vec![rollback(name, *at)],
        };
        self.events.iter().flat_map(of_event).collect()
    }
}

fn rollback(key: &[u8], at: Timestamp) -> Mutation {
    let record = WriteRecord {
        kind: WriteKind::Rollback,
        start_ts: at,
        request_id: RequestId(0),
        writes_digest: 0,
        expiry: None,
        encryption_key_id: None,
        unresolved: false,
        intent_spans: &[],
        receipts: &[],
        origin: Timestamp::ZERO,
        short_value: None,
    };
    Mutation::put(Family::Write, versioned_key(key, at), record.encode())
}

/// Every combination of two events after the first value, in key order.
fn combinations() -> Vec<Key> {
    let mut keys = Vec::new();
    let first = (Timestamp::new(FIRST_MS, 0), Event::Put { ttl_ms: TTL_MS });
    for second in EVENTS {
        for third in EVENTS {
            for second_ms in SECOND_MS {
                for third_ms in THIRD_MS.into_iter().filter(|third_ms| *third_ms > second_ms) {
                    let name = Bytes::from(format!("{:04}", keys.len()));
                    let second = (Timestamp::new(second_ms, 0), second);
                    let third = (Timestamp::new(third_ms, 0), third);
                    keys.push(Key { name, events: vec![first, second, third] });
                }
            }
        }
    }
    keys
}

struct Store {
    engine: Arc<dyn Engine>,
    keys: Vec<Key>,
    _folder: tempfile::TempDir,
}

impl Store {
    /// Applies the events of all keys as a replica does.
    fn with_combinations() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let settings = EngineSettings::default();
        let engine = open(EngineKind::RocksDb, folder.path(), &settings).expect("open");
        let (keys, mut batch) = (combinations(), WriteBatch::new());
        for mutation in keys.iter().flat_map(Key::mutations) {
            mutation.add_to(&mut batch);
            if let (Family::Write, Some(value)) = (mutation.family, &mutation.value) {
                add_entry(&mut batch, &mutation.key, value);
            }
        }
        engine.write(&batch, Durability::Buffered).expect("write");
        Self { engine, keys, _folder: folder }
    }

    fn tombstones(&self) -> TombstoneSet {
        TombstoneSet::load(&*self.engine.snapshot(), &Span::all()).expect("tombstones")
    }
}

/// Just before, at and just after each millisecond.
fn timestamps(from_ms: u64, to_ms: u64) -> impl Iterator<Item = Timestamp> {
    (from_ms..=to_ms).flat_map(|ms| {
        let at = Timestamp::new(ms, 0);
        [at.prev(), at, at.next()]
    })
}

#[test]
fn reads_do_not_see_a_value_at_or_above_its_expiry() {
    let store = Store::with_combinations();
    let (snapshot, tombstones) = (store.engine.snapshot(), store.tombstones());
    let names: Vec<&[u8]> = store.keys.iter().map(|key| &key.name[..]).collect();
    for read_ts in timestamps(FIRST_MS, LAST_EXPIRY_MS).chain([Timestamp::MAX]) {
        let context = ReadContext::at(read_ts);
        let expected: Vec<_> = store.keys.iter().map(|key| key.value(read_ts)).collect();
        let many = multi_get(&*snapshot, &tombstones, &names, context).expect("multi_get");
        for ((key, found), expected) in store.keys.iter().zip(many).zip(&expected) {
            assert_eq!(found, *expected, "multi_get at {read_ts}: {key:?}");
            let found = get(&*snapshot, &tombstones, &key.name, context).expect("get");
            assert_eq!(found, *expected, "get at {read_ts}: {key:?}");
        }
        let values: Vec<_> = expected.into_iter().flatten().collect();
        let has_expiring = values.iter().any(|value| value.expiry.is_some());
        for reverse in [false, true] {
            let options = ScanOptions { reverse, ..ScanOptions::default() };
            let page = scan(&*snapshot, &tombstones, &Span::all(), context, &options);
            let page = page.expect("a page");
            assert_eq!((page.count, page.has_expiring), (values.len(), has_expiring));
            let mut found: Vec<_> = page
                .entries
                .into_iter()
                .map(|it| Value { bytes: it.value, version: it.version, expiry: it.expiry })
                .collect();
            if reverse {
                found.reverse();
            }
            assert_eq!(found, values, "a scan at {read_ts}, reverse: {reverse}");

            let options = ScanOptions { count_only: true, ..options };
            let page = scan(&*snapshot, &tombstones, &Span::all(), context, &options);
            let page = page.expect("a page");
            assert_eq!((page.count, page.has_expiring), (values.len(), has_expiring));
            assert!(page.entries.is_empty() && page.resume.is_none());
        }
    }
}

#[test]
fn conditions_compare_the_expiry_with_the_present_time() {
    let store = Store::with_combinations();
    let (snapshot, tombstones) = (store.engine.snapshot(), store.tombstones());
    for key in &store.keys {
        let check =
            |condition, now| check_condition(&*snapshot, &tombstones, &key.name, condition, now);
        let latest = key.current(Timestamp::MAX);
        let version_is = Condition::VersionIs(latest.unwrap_or_default().0);
        assert_eq!(check(Condition::None, Timestamp::ZERO), Ok(None), "it reads nothing");
        if latest.is_some_and(|(_, expiry)| expiry.is_some()) {
            for condition in [Condition::Absent, version_is] {
                let checked = check(condition, Timestamp::ZERO);
                assert_eq!(checked, Err(ConditionError::TimeNeeded), "{key:?}");
            }
        }
        for now in timestamps(END_MS, LAST_EXPIRY_MS) {
            let current = key.value(now);
            let (absent, present) = match &current {
                Some(value) => {
                    (Err(ConditionError::Failed { current: current.clone() }), Ok(value.expiry))
                }
                None => (Ok(None), Err(ConditionError::Failed { current: None })),
            };
            assert_eq!(check(Condition::Absent, now), absent, "{key:?} at {now}");
            assert_eq!(check(version_is, now), present, "{key:?} at {now}");
        }
    }
}

/// An expiry between the snapshot and the commit of a transaction is a conflict, like a write.
#[test]
fn transactions_find_an_expiry_between_snapshot_and_commit() {
    let store = Store::with_combinations();
    let (snapshot, tombstones) = (store.engine.snapshot(), store.tombstones());
    let mut conflicts = 0;
    for snapshot_ts in [END_MS, END_MS + 2].map(|ms| Timestamp::new(ms, 0)) {
        let id = TransactionId::new(snapshot_ts);
        for key in &store.keys {
            let transaction = Transaction {
                id,
                snapshot_ts,
                primary: key.name.to_vec(),
                lifetime_ms: 3_000,
                sequence: 1,
                acquired_digest: 0,
                is_aligned: false,
                link: None,
            };
            let check = |commit_ts, keys: &[Bytes], spans: &[Span]| {
                let times = (snapshot_ts, commit_ts);
                check_reads(&*snapshot, &tombstones, id, times, keys, spans, usize::MAX)?
                    .check_expiry(commit_ts)
            };
            let write = |commit_ts| {
                let (name, write_op) = (key.name.clone(), WriteOp::Delete);
                prepare_write(&*snapshot, &tombstones, &transaction, name, write_op)?
                    .check_expiry(commit_ts)
            };
            let expiry = key.value(snapshot_ts).and_then(|value| value.expiry);
            for commit_ts in timestamps(END_MS + 3, LAST_EXPIRY_MS) {
                let results = [
                    check(commit_ts, std::slice::from_ref(&key.name), &[]),
                    check(commit_ts, &[], &[Span::of_key(&key.name)]),
                    write(commit_ts),
                ];
                if let Some(version) = expiry.filter(|expiry| *expiry <= commit_ts) {
                    let key = key.name.to_vec();
                    let conflict = Err(ActionError::WriteConflict { key, version });
                    assert!(results.iter().all(|result| *result == conflict), "{results:?}");
                    conflicts += 1;
                } else {
                    assert!(results.iter().all(Result::is_ok), "{key:?}, {commit_ts}: {results:?}");
                }
            }
        }
    }
    assert!(conflicts > 100, "{conflicts} conflicts");
}

#[test]
fn the_first_of_several_values_to_expire_decides() {
    let store = Store::with_combinations();
    let (snapshot, tombstones) = (store.engine.snapshot(), store.tombstones());
    let snapshot_ts = Timestamp::new(END_MS, 0);
    let is_plain = |key: &&Key| !key.has(Event::DeleteRange);
    let names: Vec<_> = store.keys.iter().filter(is_plain).map(|key| key.name.clone()).collect();
    let expiries = store
        .keys
        .iter()
        .filter(is_plain)
        .filter_map(|key| Some((key.value(snapshot_ts)?.expiry?, key.name.to_vec())));
    let first = expiries.min().expect("some values expire");
    let (id, times) = (TransactionId::new(snapshot_ts), (snapshot_ts, Timestamp::MAX));
    let checked = check_reads(&*snapshot, &tombstones, id, times, &names, &[], usize::MAX);
    assert_eq!(checked.expect("nothing was written since").expires, Some(first));
}

#[test]
fn the_index_lists_versions_in_the_order_in_which_they_expire() {
    let store = Store::with_combinations();
    let snapshot = store.engine.snapshot();
    let mut expected = Vec::new();
    for key in &store.keys {
        for (version, event) in &key.events {
            if let Event::Put { ttl_ms: TTL_MS } = event {
                let expiry = Timestamp::new(version.physical_ms() + TTL_MS + 1, 0);
                expected.push(ExpiredVersion { key: key.name.to_vec(), version: *version, expiry });
            }
        }
    }
    expected.sort_by_key(|it| (it.expiry, it.key.clone(), Reverse(it.version)));
    for until in timestamps(FIRST_MS + TTL_MS, LAST_EXPIRY_MS) {
        let (mut found, mut after) = (Vec::new(), None);
        loop {
            let page = expired(&*snapshot, after.as_ref(), until, 50).expect("a page");
            let Some(last) = page.last().cloned() else { break };
            found.extend(page);
            after = Some(last);
        }
        let due = expected.iter().filter(|it| it.expiry <= until);
        assert!(found.iter().eq(due), "{} versions until {until}", found.len());
    }

    // The entry of a version that was replaced or removed is obsolete.
    let mut batch = WriteBatch::new();
    let mut left = 0;
    for entry in &expected {
        let key = store.keys.iter().find(|key| key.name[..] == entry.key[..]).expect("its key");
        let is_current = entry.is_current(&*snapshot).expect("is_current");
        if !key.has(Event::DeleteRange) {
            let newest = key.current(Timestamp::MAX).map(|(version, _)| version);
            assert_eq!(is_current, newest == Some(entry.version), "{key:?}");
        }
        if is_current {
            left += 1;
        } else {
            entry.remove_entry(&mut batch);
        }
    }
    store.engine.write(&batch, Durability::Buffered).expect("write");
    let snapshot = store.engine.snapshot();
    let rest = expired(&*snapshot, None, Timestamp::new(LAST_EXPIRY_MS, 0), usize::MAX);
    assert_eq!(rest.expect("a page").len(), left);
    assert!(left > 0 && left < expected.len(), "{left} of {}", expected.len());
}

/// Regression: a key with a long time to live left an entry for each of its versions until that time.
#[test]
fn garbage_collection_removes_the_index_entries_of_its_versions() {
    use rangedb_mvcc::gc::{GcLimits, find_garbage};
    let dir = tempfile::tempdir().expect("a folder");
    let engine = open(EngineKind::RocksDb, dir.path(), &EngineSettings::default()).expect("open");
    let apply = |mutations: Vec<Mutation>| {
        let mut batch = WriteBatch::new();
        for Mutation { family, key, value } in mutations {
            match &value {
                Some(value) => batch.put(family, &key, value),
                None => batch.delete(family, &key),
            }
            value.inspect(|record| add_entry(&mut batch, &key, record));
        }
        engine.write(&batch, Durability::Buffered).expect("write");
    };
    for ms in 1..=3 {
        apply(put(b"k", b"v", 60_000, Timestamp::new(ms, 0), RequestId(1)).into_iter().collect());
    }
    let (tombstones, safe_point) = (TombstoneSet::default(), Timestamp::new(4, 0));
    let limits = GcLimits { versions_max: 100, removals_max: 100 };
    let page = find_garbage(&*engine.snapshot(), &tombstones, &Span::all(), safe_point, limits);
    apply(page.expect("a page").removals);
    let entries = expired(&*engine.snapshot(), None, Timestamp::new(100_000, 0), 10).expect("read");
    assert_eq!(entries.iter().map(|it| it.version.physical_ms()).collect::<Vec<_>>(), [3]);
}
