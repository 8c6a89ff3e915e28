//! What reads cost behind dead keys and old versions: the moves of RocksDB's iterators, and the deletions that they skip.

use super::replica::TestReplica;
use rangedb_engine::{EngineKind, Family};
use rangedb_mvcc::history::Position;
use rangedb_mvcc::key::encode_key;
use rangedb_mvcc::txn::{Transaction, WriteOp, prepare_write};
use rangedb_mvcc::{DEAD_RUN_KEYS_MIN, Mutation, ReadContext, ScanOptions, delete, expire, put};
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

    fn moves_of<T>(&self, read: impl FnOnce() -> T) -> u64 {
        let moves = || {
            self.engine.stats().iterator_moves + self.engine.snapshot().skipped_deletions() as u64
        };
        let before = moves();
        read();
        moves() - before
    }

    /// Scans twice. A write overtakes each scan, so that the first cannot confirm a run.
    fn scan_twice(&mut self, reverse: bool) {
        for _ in 0..2 {
            let (view, read) = (self.view(), ReadContext::at(self.now()));
            self.apply(|now| put(b"other", b"v", 0, now, ID));
            view.scan(&queue(), read, ScanOptions { reverse, limit: 1, ..ScanOptions::default() });
        }
    }

    /// The moves of a transaction that reads the first job, and of the checks of its commit, which deletes the job.
    fn moves_to_take(&self, number: u64, reverse: bool) -> u64 {
        let (view, now, key) = (self.view(), self.now().next(), job(number));
        let transaction = Transaction {
            id: TransactionId::new(now),
            snapshot_ts: now,
            primary: key.clone(),
            lifetime_ms: 1,
            sequence: 0,
            is_aligned: false,
            link: None,
        };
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
