//! Whatever happens to the rows and the replicas, a query has the same answer with and without indexes, at every retained
//! version and on every snapshot.

use super::{ID, OrderStore, RangeSnapshot, RequestError, all_orders, answer, key, order};
use rangedb_mvcc::gc::{GcLimits, find_garbage};
use rangedb_mvcc::txn::{Transaction, WriteOp, commit, prepare_checked_write};
use rangedb_mvcc::{Mutation, delete, delete_range, put};
use rangedb_types::{Random as _, SeededRandom, Span, Timestamp, TransactionId};
use std::time::Duration;

const KEYS: u64 = 12;
const EVENTS: usize = 1_500;
const STATES: [&str; 3] = ["done", "new", "open"];
const CLAUSES: [&str; 8] = [
    "state = 'open'",
    "state = 'open' LIMIT 1",
    "state IN ('new', 'open') AND due + 1 = 2 LIMIT 1",
    "state = 'open' AND due IN (0, 2) LIMIT 2",
    "state > 'done' LIMIT 3",
    "state = 'open' ORDER BY due LIMIT 3",
    "state = 'open' ORDER BY due DESC LIMIT 3",
    "state > 'done' ORDER BY state DESC LIMIT 5",
];

/// The keys of the two ranges.
fn halves() -> [Span; 2] {
    [Span { end: key(KEYS / 2), ..all_orders() }, Span { start: key(KEYS / 2), ..all_orders() }]
}

/// The key of an intent, with its transaction and the version at which that is committed.
type CommittedIntent = (u64, TransactionId, Timestamp);

/// A snapshot, with the keys and versions that may be read from it.
#[derive(Clone)]
struct Readable {
    view: RangeSnapshot,
    span: Span,
    oldest: Timestamp,
    newest: Timestamp,
    intent: Option<CommittedIntent>,
}

struct OrderHistory {
    store: OrderStore,
    random: SeededRandom,
    indexes: &'static [&'static str],
    safe_point: Timestamp,
    intent: Option<CommittedIntent>,
    /// A write of the second range, whose replica is a follower that has not applied it yet.
    unapplied: Vec<Mutation>,
    /// The last snapshots, as slow queries hold them.
    held: Vec<Readable>,
}

impl OrderHistory {
    fn pick<T: Clone>(random: &mut SeededRandom, among: &[T]) -> T {
        among[random.below(among.len() as u64) as usize].clone()
    }

    fn event(&mut self) {
        // Either of them is an event of its own, so that it is the newest put that the index has seen.
        if !self.unapplied.is_empty() {
            return self.store.apply(std::mem::take(&mut self.unapplied));
        }
        let RangeSnapshot { snapshot, metadata } = self.store.view();
        if let Some((number, id, version)) = self.intent.take() {
            return self.store.apply(commit(&*snapshot, id, &key(number), version, None).unwrap());
        }
        let (number, now) = (self.random.below(KEYS), self.store.next_version());
        let value = order(Self::pick(&mut self.random, &STATES), self.random.below(3));
        let write = |ttl_ms| put(&key(number), &value, ttl_ms, now, ID);
        match self.random.below(100) {
            0..10 => self.store.apply(write(5)),
            10..20 => self.store.apply(delete(&key(number), now, ID)),
            20 => self.store.apply(delete_range(&halves()[0], now, ID)),
            21..45 => self.prewrite(number, &value),
            45..60 if number >= KEYS / 2 => self.unapplied = write(0),
            60..63 => {
                self.safe_point = Timestamp::new(now.physical_ms().saturating_sub(3), 0);
                let limits = GcLimits { versions_max: usize::MAX, removals_max: usize::MAX };
                let garbage = find_garbage(
                    &*snapshot,
                    &metadata.tombstones,
                    &Span::all(),
                    self.safe_point,
                    limits,
                );
                self.store.apply(garbage.unwrap().removals);
            }
            63 => self.store.rebuild(self.indexes, &halves()),
            64..66 => self.store.rebuild(self.indexes, &[Span::all()]),
            66..68 => self.store.build(&[Span::all()]),
            68..73 => {
                self.held.clear();
                self.store.start(self.indexes);
            }
            73 if number < 3 => self.load(&write(0)[0]),
            _ => self.store.apply(write(0)),
        }
    }

    fn prewrite(&mut self, number: u64, value: &[u8]) {
        let (start_ts, version) = (self.store.now, self.store.next_version());
        let txn = Transaction {
            id: TransactionId::new(start_ts),
            snapshot_ts: start_ts,
            primary: key(number),
            lifetime_ms: 1,
            sequence: 0,
            acquired_digest: 0,
            is_aligned: false,
            link: None,
        };
        let write = WriteOp::Put { value: value.to_vec().into(), ttl_ms: 0 };
        self.store.apply(
            prepare_checked_write(key(number).into(), write).into_intent(&txn, version, None),
        );
        self.intent = Some((number, txn.id, version));
    }

    /// As the installation of a snapshot does.
    fn load(&self, Mutation { family, key, value }: &Mutation) {
        let folder = tempfile::tempdir_in(self.store.folder.path()).unwrap();
        let mut loader = self.store.engine.bulk_loader(folder.path()).unwrap();
        loader.add(*family, key, value.as_ref().unwrap()).unwrap();
        loader.ingest().unwrap();
    }

    fn hold_snapshot(&mut self) {
        let [first, _] = halves();
        let span = if self.unapplied.is_empty() { all_orders() } else { first };
        let (view, oldest, newest) = (self.store.view(), self.safe_point, self.store.now);
        self.held.insert(0, Readable { view, span, oldest, newest, intent: self.intent });
        self.held.truncate(3);
    }

    fn check(&mut self) {
        let Readable { view, span, oldest, newest, intent } =
            Self::pick(&mut self.random, &self.held);
        let mut read = self.store.read(Self::pick(&mut self.random, &CLAUSES));
        let retained_ms = newest.physical_ms() - oldest.physical_ms();
        let age_ms = if self.random.below(3) == 0 { self.random.below(retained_ms + 1) } else { 0 };
        let version = Timestamp::new(newest.physical_ms() - age_ms, 0);
        (read.span, read.at.version) = (span, version);
        match intent {
            Some((_, id, commit_ts)) if commit_ts <= version => {
                read.at.committed.push((id, commit_ts))
            }
            Some((_, id, _)) => read.at.bypass.push(id),
            None => {}
        }
        let found = answer(&view, read.clone(), Duration::from_secs(self.random.below(3)));
        let sql = read.options.sql.clone();
        // A walk needs committed intents resolved.
        let may_be_locked = sql.contains("ORDER") && !read.at.committed.is_empty();
        if !(may_be_locked && matches!(found, Err(RequestError::KeyLocked { .. }))) {
            read.options.no_index = true;
            let scanned = answer(&view, read, Duration::from_secs(1)).unwrap();
            assert_eq!(found.unwrap(), scanned, "{:?}: {sql} at {version}", self.indexes);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_index_with_outdated_entries_changes_no_answer_in_random_histories() {
    let given = std::env::var("RANGEDB_TEST_SEED").ok().and_then(|text| text.parse().ok());
    let seed: u64 = given.unwrap_or_else(|| rangedb_host::SystemRandom.next_u64());
    eprintln!("seed: RANGEDB_TEST_SEED={seed}");
    let sets: [&[&str]; 3] = [&["state"], &["state,due"], &["state", "due"]];
    for (offset, indexes) in (0..).zip(sets) {
        let mut history = OrderHistory {
            store: OrderStore::new(indexes),
            random: SeededRandom::new(seed.wrapping_add(offset)),
            indexes,
            safe_point: Timestamp::ZERO,
            intent: None,
            unapplied: Vec::new(),
            held: Vec::new(),
        };
        for _ in 0..EVENTS {
            history.event();
            history.hold_snapshot();
            history.check();
        }
    }
}

/// Smaller parts of a build, as in the random histories, are scanned.
#[tokio::test(start_paused = true)]
async fn a_query_of_one_range_hides_no_entry_that_another_range_applies_late() {
    const SPLIT: u64 = 5_000;
    let mut store = OrderStore::new(&["state,due"]);
    let (opened, late) = (store.next_version(), store.next_version());
    store.apply(put(&key(0), &order("open", 0), 0, opened, ID));
    store.apply((0..SPLIT).flat_map(|it| put(&key(it), &order("done", 0), 0, late, ID)));
    let before = store.view();
    store.apply(put(&key(SPLIT), &order("open", 1), 0, late, ID));
    for clauses in ["state = 'open'", "state = 'open' ORDER BY due LIMIT 1"] {
        let mut read = store.read(clauses);
        read.span.end = key(SPLIT);
        assert!(answer(&before, read, Duration::from_secs(1)).unwrap().is_empty());
    }
    let all = answer(&store.view(), store.read("state = 'open'"), Duration::from_secs(1));
    assert_eq!(all.unwrap().len(), 1);
}
