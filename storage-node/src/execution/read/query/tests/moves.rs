//! What a query costs behind outdated entries, in moves of RocksDB's iterators.

use super::{ID, OrderStore, answer, key, order};
use rangedb_types::Timestamp;
use std::ops::Range;
use std::time::Duration;

/// The numbers of all orders are below this prime.
const NUMBERS: u64 = 1_000_003;
const RUNS: u64 = 12;
/// So many orders finish during each run of the query, and so many arrive.
const FINISHING: u64 = 10;

/// Orders finish in the order of their arrival. Each has the number of the last one plus `stride`.
struct Orders {
    index: &'static str,
    clauses: &'static str,
    open: u64,
    stride: u64,
}

impl Orders {
    fn put(&self, store: &OrderStore, arrivals: Range<u64>, state: &str) {
        let version = store.now;
        let numbers = arrivals.map(|it| (it + 1) * self.stride % NUMBERS);
        store.apply(
            numbers.flat_map(|it| rangedb_mvcc::put(&key(it), &order(state, it), 0, version, ID)),
        );
    }

    fn store(&self, done: u64) -> OrderStore {
        let mut store = OrderStore::new(&[self.index]);
        self.put(&store, 0..done + self.open, "open");
        store.next_version();
        self.put(&store, 0..done, "done");
        store
    }

    fn assert_equals_scan_at_every_version(&self, store: &OrderStore) {
        for ms in 1..=store.now.physical_ms() {
            let [indexed, scanned] = [false, true].map(|no_index| {
                let mut read = store.read(self.clauses);
                (read.at.version, read.options.no_index) = (Timestamp::new(ms, 0), no_index);
                answer(&store.view(), read, Duration::from_secs(1)).unwrap()
            });
            assert_eq!(indexed.len(), 10);
            assert_eq!(indexed, scanned, "{} at {ms}", self.clauses);
        }
    }

    /// The moves of each run. Writes overtake all of them.
    fn moves_behind(&self, done: u64) -> Vec<u64> {
        let mut store = self.store(done);
        let run = |run: u64| {
            let (view, read) = (store.view(), store.read(self.clauses));
            let first = done + run * FINISHING;
            store.next_version();
            self.put(&store, first..first + FINISHING, "done");
            self.put(&store, first + self.open..first + self.open + FINISHING, "open");
            let before = store.engine.stats().iterator_moves;
            assert_eq!(answer(&view, read, Duration::from_secs(1)).unwrap().len(), 10);
            store.engine.stats().iterator_moves - before
        };
        let moves = (0..RUNS).map(run).collect();
        self.assert_equals_scan_at_every_version(&store);
        moves
    }

    fn assert_at_most_twice(&self, done: u64) {
        let [few, many] = [1_000, done].map(|done| self.moves_behind(done));
        println!(
            "{}; {}; stride {}: {few:?} moves, then {many:?}",
            self.index, self.clauses, self.stride
        );
        assert!(few.iter().zip(&many).skip(2).all(|(few, many)| (1..=2 * few).contains(many)));
    }
}

const OPEN: Orders =
    Orders { index: "state", clauses: "state = 'open' LIMIT 10", open: 50, stride: 1 };

#[tokio::test(start_paused = true)]
async fn from_its_third_run_a_query_costs_no_more_behind_100_000_outdated_entries_than_behind_1_000()
 {
    Orders { open: 2_000, ..OPEN }.assert_at_most_twice(100_000);
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_plan_skips_outdated_entries() {
    let sorted = Orders { index: "state,due", ..OPEN };
    for orders in [
        Orders { clauses: "state IN ('open', 'new') AND due % 4 = 0 LIMIT 10", ..OPEN },
        Orders { clauses: "state = 'open' ORDER BY due LIMIT 10", ..sorted },
        Orders {
            clauses: "state = 'open' ORDER BY due DESC LIMIT 10",
            stride: NUMBERS - 1,
            ..sorted
        },
        sorted,
        // Scattered keys: new orders arrive among the outdated entries.
        Orders { stride: 618_034, open: 15, ..OPEN },
    ] {
        orders.assert_at_most_twice(4_000);
    }
}

#[tokio::test(start_paused = true)]
async fn a_limited_lookup_by_a_part_of_the_fields_counts_no_finished_rows() {
    Orders { index: "state,due", open: 2_000, ..OPEN }.assert_at_most_twice(10_000);
}

#[tokio::test(start_paused = true)]
async fn a_limited_lookup_by_a_part_of_the_fields_continues_after_its_first_batch() {
    let clauses = "state = 'open' AND due + 1 > 1020 LIMIT 10";
    let orders = Orders { index: "state,due", clauses, open: 1_100, ..OPEN };
    orders.assert_equals_scan_at_every_version(&orders.store(2));
}
