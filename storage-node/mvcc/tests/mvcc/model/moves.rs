//! What reads cost behind dead keys and old versions: the moves of RocksDB's iterators, and the deletions that they skip.

use super::replica::{TestReplica, TestView};
use rangedb_engine::{EngineKind, Family};
use rangedb_mvcc::history::Position;
use rangedb_mvcc::key::encode_key;
use rangedb_mvcc::live_size::{RangeContents, live_size};
use rangedb_mvcc::record::Origin;
use rangedb_mvcc::txn::{
    ActionError, ConflictRule, Link, Transaction, WriteOp, acquire, check_reads,
    prepare_checked_write, prepare_write, roll_back,
};
use rangedb_mvcc::{
    DEAD_RUN_KEYS_MIN, Mutation, PAGE_WORK_BYTES_MAX, Page, ReadContext, SHORT_VALUE_BYTES_MAX,
    ScanOptions, delete, expire, get, multi_get, put,
};
use rangedb_types::key::next_key;
use rangedb_types::{RequestId, Span, Timestamp, TransactionId};
use std::ops::Range;

const ID: RequestId = RequestId(1);

fn job(number: u64) -> Vec<u8> {
    format!("q/{number:07}").into_bytes()
}

fn queue() -> Span {
    Span::of_prefix(b"q/")
}

fn rest_after(resume: &[u8], reverse: bool) -> Span {
    match reverse {
        true => Span { end: resume.to_vec(), ..queue() },
        false => Span { start: resume.to_vec(), ..queue() },
    }
}

fn transaction(start_ts: Timestamp, primary: &[u8]) -> Transaction {
    Transaction {
        id: TransactionId::new(start_ts),
        snapshot_ts: start_ts,
        primary: primary.to_vec(),
        lifetime_ms: 1,
        sequence: 0,
        acquired_digest: 0,
        is_aligned: false,
        link: None,
    }
}

impl TestReplica {
    fn on_rocksdb() -> Self {
        Self::new(EngineKind::RocksDb, DEAD_RUN_KEYS_MIN)
    }

    fn write_jobs(&mut self, jobs: Range<u64>, write: impl Fn(&[u8], Timestamp) -> Vec<Mutation>) {
        self.apply(|now| jobs.flat_map(|number| write(&job(number), now)).collect());
    }

    fn put_jobs(&mut self, jobs: Range<u64>, ttl_ms: u64) {
        self.write_jobs(jobs, |key, now| put(key, b"v", ttl_ms, now, ID));
    }

    /// As a transaction does, which also leaves removed intents.
    fn delete_jobs(&mut self, jobs: Range<u64>) {
        self.write_jobs(jobs, |key, now| {
            [delete(key, now, ID), vec![Mutation::remove(Family::Lock, encode_key(key))]].concat()
        });
    }

    /// Ends so many transactions that change nothing: every other one commits a check, and the rest roll back.
    fn check_job(&mut self, transactions: u64) {
        for number in 0..transactions {
            let (txn, view) = (transaction(self.now().next(), &job(0)), self.view());
            self.apply(|now| match number % 2 {
                0 => prepare_checked_write(job(0).into(), WriteOp::Check).into_version(&txn, now),
                _ => roll_back(&*view.snapshot, txn.id, &job(0)).expect("not committed"),
            });
        }
    }

    fn moves_of<T>(&self, read: impl FnOnce() -> T) -> u64 {
        let moves = || {
            self.engine.stats().iterator_moves + self.engine.snapshot().skipped_deletions() as u64
        };
        let before = moves();
        read();
        moves() - before
    }

    /// Scans twice, each time through the pages up to the first entry. A write overtakes each scan, so that the first
    /// cannot confirm a run.
    fn scan_twice(&mut self, reverse: bool) {
        for _ in 0..2 {
            let (view, read) = (self.view(), ReadContext::at(self.now()));
            self.apply(|now| put(b"other", b"v", 0, now, ID));
            let options = ScanOptions { reverse, limit: 1, ..ScanOptions::default() };
            let mut rest = Some(queue());
            while let Some(span) = rest {
                let page =
                    rangedb_mvcc::scan(&*view.snapshot, &view.tombstones, &span, read, &options);
                let Page { entries, resume, .. } = page.expect("readable");
                rest = resume.filter(|_| entries.is_empty()).map(|it| rest_after(&it, reverse));
            }
        }
    }

    /// The moves of a transaction that reads the first job, and of the checks of its commit, which deletes the job.
    fn moves_to_take(&self, number: u64, reverse: bool) -> u64 {
        let (view, now, key) = (self.view(), self.now().next(), job(number));
        let transaction = transaction(now, &key);
        let read_span = match reverse {
            true => Span { start: key.clone(), ..queue() },
            false => Span { end: next_key(&key), ..queue() },
        };
        self.moves_of(|| {
            // A pessimistic transaction also looks for its own intents.
            let read = ReadContext { reader: now, ..ReadContext::at(now) };
            let options = ScanOptions { reverse, limit: 1, ..ScanOptions::default() };
            assert_eq!(view.scan(&queue(), read, options).0[0].key, key);
            assert_eq!(view.check(&read_span, now).expect("no conflict").resume, None);
            let (snapshot, key) = (&*view.snapshot, key.into());
            prepare_write(snapshot, &view.tombstones, &transaction, key, WriteOp::Delete)
                .expect("no conflict")
        })
    }

    fn moves_to_count(&self, expected: usize) -> u64 {
        let options = ScanOptions { count_only: true, ..ScanOptions::default() };
        let count = || self.view().scan(&queue(), ReadContext::at(self.now()), options).1;
        self.moves_of(|| assert_eq!(count(), expected))
    }
}

/// The moves to take and to count the job behind so many dead ones: after the sweep, after garbage collection, and on a
/// replica that has only ever seen the collected span.
fn moves_behind(dead: u64, expires: bool, reverse: bool) -> Vec<u64> {
    let mut replica = TestReplica::on_rocksdb();
    // A snapshot keeps compactions from dropping the deletions.
    let _pinned = replica.view();
    let (jobs, live) = (1..dead + 1, if reverse { 0 } else { dead + 1 });
    replica.put_jobs(jobs.clone(), expires.into());
    replica.delete_jobs(if expires { 0..0 } else { jobs.clone() });
    replica.put_jobs(live..live + 1, 0);
    let measure = |it: &TestReplica| [it.moves_to_take(live, reverse), it.moves_to_count(1)];

    replica.scan_twice(reverse);
    if expires {
        replica.write_jobs(jobs, |key, now| vec![expire(key, now)]);
    }
    let swept = measure(&replica);
    replica.collect_garbage(replica.now());
    let collected = measure(&replica);
    replica.forget_runs();
    let (plain, now) = (replica.view().without_runs(), replica.now());
    assert!(replica.moves_of(|| plain.check(&queue(), now)) > dead, "the deletions are counted");
    replica.scan_twice(reverse);
    [swept, collected, measure(&replica)].concat()
}

fn assert_at_most_twice(small: &[u64], large: &[u64]) {
    println!("{small:?} moves, then {large:?}");
    assert!(small.iter().zip(large).all(|(small, large)| (1..=2 * small).contains(large)));
}

#[test]
fn the_first_key_costs_no_more_behind_100_000_deleted_keys_than_behind_1_000() {
    for reverse in [false, true] {
        let [few, many] = [1_000, 100_000].map(|dead| moves_behind(dead, false, reverse));
        assert_at_most_twice(&few, &many);
    }
}

#[test]
fn the_first_key_costs_no_more_behind_100_000_expired_keys_than_behind_1_000() {
    for reverse in [false, true] {
        let [few, many] = [1_000, 100_000].map(|dead| moves_behind(dead, true, reverse));
        assert_at_most_twice(&few, &many);
    }
}

#[test]
fn a_page_ends_by_the_bytes_that_it_passes_whatever_it_returns() {
    const PAGE_KEYS_MAX: u64 = (PAGE_WORK_BYTES_MAX / SHORT_VALUE_BYTES_MAX) as u64;
    const KEYS: u64 = PAGE_KEYS_MAX * 5 / 4;
    let mut replica = TestReplica::on_rocksdb();
    replica.put_jobs(KEYS..KEYS + 1, 0);
    let before = replica.now();
    replica.write_jobs(0..KEYS, |key, now| put(key, &[7; SHORT_VALUE_BYTES_MAX], 0, now, ID));
    let (TestView { snapshot, tombstones }, now) = (replica.view(), replica.now());
    for reverse in [false, true] {
        let all = ScanOptions { reverse, ..ScanOptions::default() };
        for (options, at, expected) in [
            (ScanOptions { count_only: true, ..all }, now, KEYS + 1),
            (ScanOptions { keys_only: true, ..all }, now, KEYS + 1),
            (all, before, 1),
        ] {
            let (mut rest, mut found) = (Some(queue()), 0);
            while let Some(span) = rest.take() {
                let moves = replica.moves_of(|| {
                    let read = ReadContext::at(at);
                    let page =
                        rangedb_mvcc::scan(&*snapshot, &tombstones, &span, read, &options).unwrap();
                    found += page.count as u64;
                    rest = page.resume.map(|it| rest_after(&it, reverse));
                });
                assert!((1..=PAGE_KEYS_MAX).contains(&moves), "{options:?}: {moves} moves");
            }
            assert_eq!(found, expected, "{options:?}");
        }
    }
    let halves = [Span { end: job(KEYS / 2), ..queue() }, Span { start: job(KEYS / 2), ..queue() }];
    let id = TransactionId::new(now.next());
    let checked =
        check_reads(&*snapshot, &tombstones, id, (now, now), &[job(0)], &halves, usize::MAX);
    assert!(checked.unwrap().resume.is_some_and(|key| key < job(PAGE_KEYS_MAX)));
}

#[test]
fn the_last_jobs_of_a_queue_cost_no_more_than_the_first() {
    const JOBS: u64 = 6_000;
    const WINDOW: u64 = 500;
    // A queue that runs empty gets its puts into a dead run.
    for (backlog, burst) in [(100, 1), (0, 1), (0, 20)] {
        let (mut replica, mut moves) = (TestReplica::on_rocksdb(), Vec::new());
        replica.put_jobs(0..backlog, 0);
        for number in 0..JOBS {
            if number.is_multiple_of(burst) {
                replica.put_jobs(number + backlog..number + backlog + burst, 0);
            }
            let taking = replica.moves_to_take(number, false);
            replica.delete_jobs(number..number + 1);
            let polling = replica.moves_of(|| {
                for age in [0, 50] {
                    let read =
                        ReadContext::at(Timestamp::new(replica.index.saturating_sub(age), 0));
                    let options = ScanOptions { limit: 1, ..ScanOptions::default() };
                    replica.view().scan(&queue(), read, options);
                }
            });
            moves.push(taking + polling);
            if number % 2_000 == 1_000 {
                replica.collect_garbage(Timestamp::new(replica.index - 500, 0));
            }
        }
        let windows: Vec<u64> = moves.chunks(WINDOW as usize).map(|it| it.iter().sum()).collect();
        assert_at_most_twice(&vec![windows[0]; windows.len()], &windows);
    }
}

#[test]
fn checks_scans_and_histories_cost_no_more_at_5_000_versions_a_key_than_at_50() {
    const KEYS: u64 = 20;
    let [few, many] = [50, 5_000].map(|versions| {
        let mut replica = TestReplica::on_rocksdb();
        (0..versions).for_each(|_| replica.put_jobs(0..KEYS, 0));
        let (view, now, middle) = (replica.view(), replica.now(), Timestamp::new(versions / 2, 0));
        let scan = |reverse| {
            let options = ScanOptions { reverse, ..ScanOptions::default() };
            view.scan(&queue(), ReadContext::at(middle), options).1
        };
        let history = || view.history(&queue(), &Position::after(middle.prev()), middle).changes;
        [
            replica.moves_of(|| assert_eq!(view.check(&queue(), now).unwrap().resume, None)),
            replica.moves_of(|| assert_eq!([scan(false), scan(true)], [KEYS as usize; 2])),
            replica.moves_of(|| assert_eq!(history().len(), KEYS as usize)),
        ]
    });
    assert_at_most_twice(&few, &many);
}

/// Everything that looks for the version of the first job. Each returns whether it has succeeded.
const JOB_READS: [fn(&TestView, &Transaction) -> bool; 11] = [
    |it, txn| get(&*it.snapshot, &it.tombstones, &job(0), ReadContext::at(txn.snapshot_ts)).is_ok(),
    |it, _| multi_get(&*it.snapshot, &it.tombstones, &[&job(0)], ReadContext::LATEST).is_ok(),
    |it, _| it.scan(&queue(), ReadContext::LATEST, ScanOptions::default()).1 > 0,
    |it, _| {
        let options = ScanOptions { reverse: true, ..ScanOptions::default() };
        it.scan(&queue(), ReadContext::LATEST, options).1 > 0
    },
    |it, txn| it.check(&queue(), txn.snapshot_ts).is_ok(),
    |it, txn| {
        let times = (txn.snapshot_ts, Timestamp::MAX);
        check_reads(&*it.snapshot, &it.tombstones, txn.id, times, &[job(0)], &[], 1).is_ok()
    },
    |it, txn| {
        prepare_write(&*it.snapshot, &it.tombstones, txn, job(0).into(), WriteOp::Check).is_ok()
    },
    |it, txn| acquire(&*it.snapshot, &it.tombstones, txn, job(0).into(), WriteOp::Check, 0).is_ok(),
    |it, txn| {
        let two_way = Some(ConflictRule { wins_ties: true, sent_after: Timestamp(1) });
        let txn = Transaction { link: Some(Link { id: 1, two_way }), ..txn.clone() };
        let origin = Origin { version: Timestamp(2), expiry: None };
        let write = WriteOp::Replicated { value: None, origin };
        prepare_write(&*it.snapshot, &it.tombstones, &txn, job(0).into(), write).is_ok()
    },
    |it, txn| !it.history(&queue(), &Position::default(), txn.snapshot_ts).changes.is_empty(),
    |it, _| {
        let contents = RangeContents { snapshot: &*it.snapshot, tombstones: &it.tombstones };
        live_size(contents, &queue()).is_ok()
    },
];

#[test]
fn a_key_costs_no_more_after_2_000_checks_and_rollbacks_than_after_100() {
    // The key is absent, present or deleted.
    for (put_jobs, deleted_jobs) in [(1..2, 0..0), (0..2, 0..0), (0..2, 0..1)] {
        let [few, many] = [100, 2_000].map(|checks| {
            let mut replica = TestReplica::on_rocksdb();
            replica.put_jobs(put_jobs.clone(), 0);
            replica.delete_jobs(deleted_jobs.clone());
            replica.check_job(checks);
            JOB_READS.map(|read| {
                replica.forget_runs();
                // Further checks overtake each read, so that only the second one confirms the gap.
                let [_, _, third] = [(); 3].map(|()| {
                    let (view, txn) = (replica.view(), transaction(replica.now().next(), &job(0)));
                    replica.check_job(2);
                    replica.moves_of(|| assert!(read(&view, &txn)))
                });
                third
            })
        });
        assert_at_most_twice(&few, &many);
    }
}

#[test]
fn repeated_commits_find_their_outcomes_among_records_that_reads_skip() {
    let mut replica = TestReplica::on_rocksdb();
    replica.check_job(200);
    let TestView { snapshot, tombstones } = replica.view();
    let read = || assert_eq!(get(&*snapshot, &tombstones, &job(0), ReadContext::LATEST), Ok(None));
    read();
    assert!(replica.moves_of(read) < 5);
    let [committed, rolled_back] = [100, 101].map(|start_ms| {
        let txn = transaction(Timestamp::new(start_ms, 1), &job(0));
        prepare_write(&*snapshot, &tombstones, &txn, job(0).into(), WriteOp::Check)
    });
    assert_eq!(committed, Err(ActionError::Committed { version: Timestamp::new(101, 0) }));
    assert_eq!(rolled_back, Err(ActionError::Aborted { key: job(0) }));
}
