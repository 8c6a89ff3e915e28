//! Reads that skip dead runs and version gaps against reads that visit every record. `RANGEDB_TEST_SEED` repeats a history.

use super::replica::{SKIPS, TestReplica, TestView};
use rangedb_engine::EngineKind;
use rangedb_mvcc::history::Position;
use rangedb_mvcc::live_size::{RangeContents, live_size};
use rangedb_mvcc::txn::roll_back;
use rangedb_mvcc::{ReadContext, ScanOptions, delete, delete_range, expire, get, put};
use rangedb_types::{RequestId, Span, Timestamp, TransactionId};
use std::hash::{BuildHasher as _, RandomState};

const HISTORIES: u64 = 24;
const STEPS: u64 = 200;
const TTL_MS_MAX: u64 = 12;
const ID: RequestId = RequestId(1);

struct Choices {
    state: u64,
    keys: u64,
    /// Half of the changes are rollbacks.
    has_gaps: bool,
}

impl Choices {
    fn below(&mut self, bound: u64) -> u64 {
        self.state = self.state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.state >> 33) % bound
    }

    /// Every other key is the direct successor of another.
    fn key(&mut self) -> Vec<u8> {
        let number = self.below(self.keys) as u8;
        if number.is_multiple_of(2) { vec![number] } else { vec![number - 1, 0] }
    }

    fn span(&mut self) -> Span {
        let (a, b) = (self.key(), self.key());
        match self.below(6) {
            0 => Span { start: Vec::new(), end: a },
            kind if kind == 1 || a == b => Span { start: a, end: Vec::new() },
            _ => Span { start: a.clone().min(b.clone()), end: a.max(b) },
        }
    }
}

fn change(replica: &mut TestReplica, random: &mut Choices) {
    let (key, snapshot) = (random.key(), replica.engine.snapshot());
    // A version of its own, below those that are applied already, as that of a transaction may be.
    let late = Timestamp(Timestamp::new(random.below(replica.index + 1), 1).0 + replica.index);
    match random.below(if random.has_gaps { 200 } else { 100 }) {
        0 => replica.forget_runs(),
        1..3 => replica.collect_garbage(late),
        3..7 => replica.apply(|now| delete_range(&random.span(), now, ID)),
        7..12 => replica.apply(|_| put(&key, b"late", 0, late, ID)),
        12..15 => replica.apply(|_| delete(&key, late, ID)),
        15..22 | 100.. => replica
            .apply(|now| roll_back(&*snapshot, TransactionId::new(now), &key).expect("no intent")),
        22..35 => replica.apply(|now| put(&key, b"v", 0, now, ID)),
        35..60 => replica.apply(|now| put(&key, b"v", 1 + random.below(TTL_MS_MAX), now, ID)),
        60..70 => replica.apply(|now| vec![expire(&key, now)]),
        _ => replica.apply(|now| delete(&key, now, ID)),
    }
}

/// Compares everything that skips dead runs. The scans also record runs, the first of them in a random direction.
fn compare(view: &TestView, span: &Span, at: Timestamp, random: &mut Choices) {
    let (first, key) = (random.below(2) == 0, random.key());
    let kinds = [(first, 1, false), (first, 0, false), (!first, 2, false), (!first, 0, true)];
    let position = Position { after: at, from_key: Some(key.clone()) };
    let until = Timestamp(at.0.saturating_add(Timestamp::new(random.below(20), 0).0));
    let [skipping, visiting] = [view, &view.without_runs()].map(|view| {
        let scans = kinds.map(|(reverse, limit, count_only)| {
            let options = ScanOptions { reverse, limit, count_only, ..ScanOptions::default() };
            view.scan(span, ReadContext::at(at), options)
        });
        let contents = RangeContents { snapshot: &*view.snapshot, tombstones: &view.tombstones };
        let history = view.history(span, &position, until);
        let value = get(&*view.snapshot, &view.tombstones, &key, ReadContext::at(at));
        (value, scans, view.check(span, at), history, live_size(contents, span))
    });
    assert_eq!(skipping, visiting, "{span:?} at {at}");
}

fn run_history(seed: u64) {
    println!("seed {seed}");
    let kind = [EngineKind::RocksDb, EngineKind::BTree, EngineKind::Memory][(seed % 3) as usize];
    let keys = [4, 12, 30, 80][(seed % 4) as usize];
    let mut random = Choices { state: seed, keys, has_gaps: seed % 8 < 3 };
    let mut replica = TestReplica::new(kind, 1 + random.below(3) as usize);
    let mut views = Vec::new();
    for step in 1..=STEPS {
        change(&mut replica, &mut random);
        views.push(replica.view());
        // An earlier view stands for a scan that writes have overtaken.
        let age = [0, 0, 1, 2, random.below(step)][random.below(5) as usize].min(step - 1);
        let view = &views[(step - 1 - age) as usize];
        let at = Timestamp::new((replica.index + 3).saturating_sub(random.below(8)), 0);
        compare(view, &random.span(), at, &mut random);
        if step.is_multiple_of(STEPS / 2) {
            let versions = (0..replica.index + TTL_MS_MAX + 2).map(|ms| Timestamp::new(ms, 0));
            for at in versions.chain([Timestamp::MAX]).rev() {
                compare(view, &Span::all(), at, &mut random);
            }
        }
    }
}

#[test]
fn skipping_dead_runs_changes_no_result_at_any_version() {
    let given = std::env::var("RANGEDB_TEST_SEED").ok().map(|seed| seed.parse().unwrap());
    let first = given.unwrap_or_else(|| RandomState::new().hash_one(0) >> 1);
    for seed in first..first + HISTORIES {
        let before = SKIPS.get();
        run_history(seed);
        assert!(SKIPS.get() > before, "no run was skipped");
    }
}
