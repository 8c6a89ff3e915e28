//! The size that follows from the written keys, against a scan of everything.

use super::*;
use crate::gc::{GcLimits, find_garbage, obsolete_tombstones};
use crate::txn::roll_back;
use crate::{Mutation, delete, delete_range, expire, put};
use proptest::prelude::*;
use rangedb_engine::{Durability, Engine, EngineKind, EngineSettings, WriteBatch};
use rangedb_types::{RequestId, TransactionId};
use std::sync::Arc;

const LONG: usize = crate::SHORT_VALUE_BYTES_MAX + 1;

struct Fixture {
    engine: Arc<dyn Engine>,
    now: u64,
    /// Keys of the write family, as the log would name them.
    written: Vec<Bytes>,
    deleted: Vec<Span>,
    last_put: Vec<Mutation>,
    _folder: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("data");
        let engine =
            rangedb_engine::open(EngineKind::RocksDb, &path, &EngineSettings::default()).unwrap();
        let (written, deleted) = (Vec::new(), Vec::new());
        Self { engine, now: 0, written, deleted, last_put: Vec::new(), _folder: folder }
    }

    fn apply(&mut self, mutations: &[Mutation]) {
        let mut batch = WriteBatch::new();
        for mutation in mutations {
            mutation.add_to(&mut batch);
            if mutation.family == Family::Write && mutation.value.is_some() {
                self.written.push(mutation.key.clone());
            }
        }
        self.engine.write(&batch, Durability::Buffered).unwrap();
    }

    fn execute(&mut self, step: &Step) {
        self.now += 10;
        let (now, id) = (Timestamp(self.now), RequestId(1));
        match step {
            Step::Put(key, bytes) => {
                self.last_put = put(&[*key], &vec![7; *bytes], 0, now, id);
                self.apply(&self.last_put.clone());
            }
            Step::WriteAgain => {
                let snapshot = self.engine.snapshot();
                let is_kept = |it: &Mutation| snapshot.get(it.family, &it.key).unwrap().is_some();
                // As when a primary is marked as resolved.
                if self.last_put.iter().all(is_kept) {
                    self.apply(&self.last_put.clone());
                }
            }
            Step::Delete(key) => self.apply(&delete(&[*key], now, id)),
            Step::Expire(key) => self.apply(&[expire(&[*key], now)]),
            Step::DeleteRange(start, end) => {
                let span = Span { start: vec![*start], end: vec![*end] };
                self.apply(&delete_range(&span, now, id));
                self.deleted.push(span);
            }
            Step::RollBack(key) => {
                let mutations =
                    roll_back(&*self.engine.snapshot(), TransactionId::new(now), &[*key]).unwrap();
                self.apply(&mutations);
            }
            Step::Collect => self.collect(now),
        }
    }

    fn collect(&mut self, safe_point: Timestamp) {
        let limits = GcLimits { versions_max: 10_000, removals_max: 10_000 };
        let snapshot = self.engine.snapshot();
        let tombstones = TombstoneSet::load(&*snapshot, &Span::all()).unwrap();
        let page = find_garbage(&*snapshot, &tombstones, &Span::all(), safe_point, limits).unwrap();
        self.apply(&page.removals);
        self.apply(&obsolete_tombstones(&tombstones, safe_point));
    }
}

#[derive(Clone, Debug)]
enum Step {
    Put(u8, usize),
    WriteAgain,
    Delete(u8),
    Expire(u8),
    DeleteRange(u8, u8),
    RollBack(u8),
    Collect,
}

fn step() -> impl Strategy<Value = Step> {
    let key = || 1..12_u8;
    prop_oneof![
        8 => (key(), prop_oneof![3 => 0..20_usize, 1 => Just(LONG)])
            .prop_map(|(key, bytes)| Step::Put(key, bytes)),
        1 => Just(Step::WriteAgain),
        2 => key().prop_map(Step::Delete),
        2 => key().prop_map(Step::Expire),
        1 => (key(), 1..6_u8).prop_map(|(start, count)| Step::DeleteRange(start, start + count)),
        2 => key().prop_map(Step::RollBack),
        1 => Just(Step::Collect),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn the_updated_size_equals_a_scan(
        rounds in prop::collection::vec(prop::collection::vec(step(), 0..8), 1..12),
        start in 1..6_u8,
        end in 6..12_u8,
    ) {
        let mut fixture = Fixture::new();
        let (range, span) = (Span::all(), Span { start: vec![start], end: vec![end] });
        let mut before = fixture.engine.snapshot();
        let mut size = LiveSize::default();
        for round in rounds {
            round.iter().for_each(|step| fixture.execute(step));
            let after = fixture.engine.snapshot();
            let [old, new] =
                [&before, &after].map(|it| TombstoneSet::load(&**it, &range).unwrap());
            let old = RangeContents { snapshot: &*before, tombstones: &old };
            let new = RangeContents { snapshot: &*after, tombstones: &new };
            let written = std::mem::take(&mut fixture.written);
            let deleted = std::mem::take(&mut fixture.deleted);
            size = updated_live_size(size, (old, new), &span, (&written, &deleted)).unwrap();
            prop_assert_eq!(size, live_size(new, &span).unwrap(), "after {:?}", round);
            before = after;
        }
    }
}

#[test]
fn keys_and_present_values_are_counted() {
    let mut fixture = Fixture::new();
    let size = |fixture: &Fixture| {
        let snapshot = fixture.engine.snapshot();
        let tombstones = TombstoneSet::load(&*snapshot, &Span::all()).unwrap();
        let contents = RangeContents { snapshot: &*snapshot, tombstones: &tombstones };
        live_size(contents, &Span::all()).unwrap()
    };
    fixture.execute(&Step::Put(1, LONG));
    for _ in 0..24 {
        fixture.execute(&Step::Put(2, 10));
    }
    fixture.execute(&Step::RollBack(2));
    fixture.execute(&Step::Put(3, 5));
    assert_eq!(size(&fixture), LiveSize { keys: 3, bytes: (1 + LONG + 1 + 10 + 1 + 5) as u64 });
    fixture.execute(&Step::Expire(2));
    fixture.execute(&Step::DeleteRange(3, 9));
    assert_eq!(size(&fixture), LiveSize { keys: 1, bytes: (1 + LONG) as u64 });
}

#[test]
fn pages_continue_behind_deleted_keys() {
    let mut fixture = Fixture::new();
    for key in 1..=200 {
        fixture.execute(&Step::Put(key, 1));
        if key < 100 {
            fixture.execute(&Step::Delete(key));
        }
    }
    let snapshot = fixture.engine.snapshot();
    let tombstones = TombstoneSet::empty();
    let contents = RangeContents { snapshot: &*snapshot, tombstones: &tombstones };
    let (mut span, mut found, mut pages) = (Span::all(), Vec::new(), 0);
    loop {
        let page = live_page(contents, &span, 3).unwrap();
        assert!(page.entries.len() <= 3);
        found.extend(page.entries.into_iter().map(|entry| entry.key));
        pages += 1;
        let Some(resume) = page.resume else { break };
        span.start = resume;
    }
    assert_eq!(found, (100..=200).map(|key: u8| vec![key]).collect::<Vec<_>>());
    assert!(pages > 34, "some pages had only deleted keys");
}
