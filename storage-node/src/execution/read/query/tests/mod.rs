//! Whole queries on one node whose index has outdated entries.

mod histories;
mod moves;

use super::super::reader::ReadAt;
use super::super::view::RangeSnapshot;
use super::page::{QueryOptions, QueryRead, execute};
use crate::execution::error::RequestError;
use crate::execution::state::RangeMetadata;
use rangedb_engine::{Durability, Engine, EngineKind, EngineSettings, WriteBatch};
use rangedb_index::{Builder, Index, IndexDefinition, IndexedEngine, Indexes, Step, WalkProgress};
use rangedb_mvcc::slices::SLICE_BYTES;
use rangedb_mvcc::{Mutation, TombstoneSet};
use rangedb_query::{Cells, Dialect, Merger, Query};
use rangedb_types::{FeatureGate, FeatureLevel, RequestId, Span, Timestamp};
use std::sync::Arc;
use std::time::Duration;

const ID: RequestId = RequestId(1);
const PAGES_MAX: usize = 1_000;

fn key(number: u64) -> Vec<u8> {
    format!("o/{number:07}").into_bytes()
}

fn all_orders() -> Span {
    Span::of_prefix(b"o/")
}

fn order(state: &str, due: u64) -> Vec<u8> {
    format!(r#"{{"state":"{state}","due":{due}}}"#).into_bytes()
}

struct OrderStore {
    plain: Arc<dyn Engine>,
    engine: Arc<dyn Engine>,
    indexes: Arc<Indexes>,
    now: Timestamp,
    folder: tempfile::TempDir,
}

impl OrderStore {
    /// Each index is named after its fields, which are separated by commas.
    fn new(names: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (path, settings) = (folder.path().join("data"), EngineSettings::default());
        let plain = rangedb_engine::open(EngineKind::RocksDb, &path, &settings).unwrap();
        let (engine, now) = (Arc::clone(&plain), Timestamp::new(1, 0));
        let mut store = Self { plain, engine, indexes: Arc::default(), now, folder };
        store.start(names);
        store.build(&[Span::all()]);
        store
    }

    fn start(&mut self, names: &[&str]) {
        self.indexes =
            Arc::new(Indexes::load(&*self.plain.snapshot(), FeatureGate::default()).unwrap());
        self.engine =
            Arc::new(IndexedEngine::new(Arc::clone(&self.plain), Arc::clone(&self.indexes)));
        self.define(names);
    }

    fn define(&self, names: &[&str]) {
        let index = |name: &&str| {
            let fields = name.split(',').map(str::to_owned).collect();
            let (name, prefix) = ((*name).to_owned(), "o/".into());
            let level = FeatureLevel::SIXTH;
            Index::new(IndexDefinition { id: 1, name, prefix, fields, level }).unwrap()
        };
        self.indexes.define(names.iter().map(index).collect());
    }

    fn builder(&self) -> Builder {
        Builder::new(Arc::clone(&self.engine), Arc::clone(&self.indexes), SLICE_BYTES)
    }

    /// Replaces all builds by one for each index and replica.
    fn rebuild(&self, names: &[&str], replicas: &[Span]) {
        self.define(&[]);
        self.builder().review(Vec::new, true).unwrap();
        self.define(names);
        self.build(replicas);
    }

    fn build(&self, replicas: &[Span]) {
        let mut builder = self.builder();
        loop {
            builder.review(|| replicas.to_vec(), true).unwrap();
            if builder.step().unwrap() == Step::Idle {
                return;
            }
        }
    }

    fn next_version(&mut self) -> Timestamp {
        self.now = Timestamp::new(self.now.physical_ms() + 1, 0);
        self.now
    }

    fn apply(&self, mutations: impl IntoIterator<Item = Mutation>) {
        let mut batch = WriteBatch::new();
        mutations.into_iter().for_each(|it| it.add_to(&mut batch));
        self.engine.write(&batch, Durability::Buffered).unwrap();
    }

    fn view(&self) -> RangeSnapshot {
        let snapshot = self.engine.snapshot();
        let tombstones = TombstoneSet::load(&*snapshot, &Span::all()).unwrap();
        let metadata = Arc::new(RangeMetadata { tombstones, ..RangeMetadata::default() });
        RangeSnapshot { snapshot, metadata }
    }

    /// The first page of a query of the present state.
    fn read(&self, clauses: &str) -> QueryRead {
        let options = QueryOptions {
            sql: format!("SELECT _key FROM 'o/' WHERE {clauses}"),
            parameters: Vec::new(),
            dialect: Dialect::Sixth,
            no_index: false,
            bytes_max: 1 << 20,
            rows_max: 0,
            cursor: String::new(),
            walk: None,
        };
        let at = ReadAt { version: self.now, ..ReadAt::default() };
        QueryRead { span: all_orders(), options, at, indexes: Arc::clone(&self.indexes) }
    }
}

/// Reads all pages, as a gateway does. The clock of the tests is paused, so a page is late only if `time` is zero.
fn answer(
    view: &RangeSnapshot,
    mut read: QueryRead,
    time: Duration,
) -> Result<Vec<Cells>, RequestError> {
    let query = Query::parse(&read.options.sql, &[], read.options.dialect).unwrap();
    read.options.walk = (!query.row_orders().is_empty()).then(WalkProgress::default);
    let (mut merger, mut rows) = (Merger::new(Arc::new(query)), Vec::new());
    for _ in 0..PAGES_MAX {
        read.options.rows_max = merger.rows_wanted().unwrap_or(0);
        let page = execute(view, &read, time)?;
        rows.extend(merger.add(&page.partial).unwrap());
        let Some(resume) = page.resume.filter(|_| merger.rows_wanted() != Some(0)) else {
            merger.finish().unwrap();
            rows.extend(merger.take_rows(usize::MAX).unwrap());
            return Ok(rows);
        };
        read.options.no_index |= matches!(page.plan, rangedb_index::Plan::Scan { .. });
        (read.span.start, read.options.walk) = (resume, page.walk);
    }
    panic!("the query does not end: {:?}", read.options);
}
