//! One range on a real engine, whose entries are staged and written as by an apply thread.

use rangedb_engine::{
    Durability, Engine, EngineKind, EngineSettings, Family, Snapshot, WriteBatch, open,
};
use rangedb_mvcc::gc::{GcLimits, find_garbage, obsolete_tombstones};
use rangedb_mvcc::history::{HistoryPage, HistoryQuery, Position, history_by_scan};
use rangedb_mvcc::state::{AppliedState, RangeRecord as _};
use rangedb_mvcc::txn::{ActionError, CheckedReads, check_reads};
use rangedb_mvcc::{
    DeadRunPool, DeadRuns, Entry, Mutation, ReadContext, ScanOptions, TombstoneSet, scan,
};
use rangedb_types::{RangeId, Span, Timestamp, TransactionId};
use std::cell::Cell;
use std::sync::Arc;

const RANGE: RangeId = RangeId(1);
/// The keys that the check of a one-phase commit visits.
const CHECKED_KEYS_MAX: usize = 10_000;

thread_local! {
    pub static SKIPS: Cell<u64> = const { Cell::new(0) };
}

pub struct TestReplica {
    pub engine: Arc<dyn Engine>,
    tombstones: TombstoneSet,
    pool: Arc<DeadRunPool>,
    /// Also the time in milliseconds.
    pub index: u64,
    _folder: tempfile::TempDir,
}

impl TestReplica {
    pub fn new(kind: EngineKind, keys_min: usize) -> Self {
        let folder = tempfile::tempdir().expect("folder");
        let (path, settings) = (folder.path().join("data"), EngineSettings::default());
        let engine = open(kind, &path, &settings).expect("engine");
        let pool = DeadRunPool::new(keys_min, || SKIPS.set(SKIPS.get() + 1));
        let tombstones = TombstoneSet::empty();
        let mut replica = Self { engine, tombstones, pool, index: 0, _folder: folder };
        replica.forget_runs();
        replica
    }

    /// As after a restart, a split, a merge or a snapshot.
    pub fn forget_runs(&mut self) {
        let runs = DeadRuns::new(&*self.engine.snapshot(), RANGE, &self.pool);
        self.tombstones.track(runs.expect("readable"));
    }

    pub fn now(&self) -> Timestamp {
        Timestamp::new(self.index, 0)
    }

    pub fn apply(&mut self, mutations: impl FnOnce(Timestamp) -> Vec<Mutation>) {
        self.index += 1;
        let (mutations, mut batch) = (mutations(self.now()), WriteBatch::new());
        mutations.iter().for_each(|mutation| mutation.add_to(&mut batch));
        self.tombstones.stage(self.index, batch.iter());
        for mutation in mutations.iter().filter(|it| it.family == Family::RangeTombstone) {
            self.tombstones.apply(&mutation.key, mutation.value.as_deref()).expect("valid");
        }
        AppliedState { index: self.index, ..AppliedState::default() }.put(&mut batch, RANGE);
        self.engine.write(&batch, Durability::Buffered).expect("written");
    }

    pub fn collect_garbage(&mut self, safe_point: Timestamp) {
        let limits = GcLimits { versions_max: usize::MAX, removals_max: usize::MAX };
        let TestView { snapshot, tombstones } = self.view();
        let page = find_garbage(&*snapshot, &tombstones, &Span::all(), safe_point, limits);
        self.apply(|_| page.expect("readable").removals);
        self.apply(|_| obsolete_tombstones(&tombstones, safe_point));
    }

    pub fn view(&self) -> TestView {
        TestView { snapshot: self.engine.snapshot(), tombstones: self.tombstones.clone() }
    }
}

pub struct TestView {
    pub snapshot: Arc<dyn Snapshot>,
    pub tombstones: TombstoneSet,
}

impl TestView {
    pub fn without_runs(&self) -> Self {
        let tombstones = TombstoneSet::load(&*self.snapshot, &Span::all()).expect("readable");
        Self { snapshot: Arc::clone(&self.snapshot), tombstones }
    }

    /// The entries of the first page, and their number.
    pub fn scan(
        &self,
        span: &Span,
        read: ReadContext<'_>,
        options: ScanOptions,
    ) -> (Vec<Entry>, usize) {
        let page = scan(&*self.snapshot, &self.tombstones, span, read, &options).expect("readable");
        (page.entries, page.count)
    }

    pub fn check(&self, span: &Span, at: Timestamp) -> Result<CheckedReads, ActionError> {
        let (id, times) = (TransactionId::new(Timestamp::MAX), (at, Timestamp::MAX));
        let (keys, spans): (&[&[u8]], _) = (&[], std::slice::from_ref(span));
        check_reads(&*self.snapshot, &self.tombstones, id, times, keys, spans, CHECKED_KEYS_MAX)
    }

    pub fn history(&self, span: &Span, position: &Position, until: Timestamp) -> HistoryPage {
        let query = HistoryQuery {
            spans: std::slice::from_ref(span),
            position,
            until,
            previous_values: false,
            bytes_max: usize::MAX,
            records_max: usize::MAX,
            time_left: &|| std::time::Duration::MAX,
        };
        history_by_scan(&*self.snapshot, &self.tombstones, &query).expect("readable")
    }
}
