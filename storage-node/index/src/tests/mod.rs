//! Tests of indexes on every engine.

mod bounds;
mod histories;
mod plans;
mod slices;
mod upkeep;
mod walks;

use crate::build::Build;
use crate::entries::{self, FAMILY};
use crate::{Builder, Index, IndexDefinition, IndexedEngine, Indexes, PageSource, Plan, Step};
use rangedb_engine::{
    Durability, Engine, EngineKind, EngineSettings, Family, Snapshot, WriteBatch,
};
use rangedb_mvcc::key::versioned_key;
use rangedb_mvcc::slices::SLICE_BYTES;
use rangedb_mvcc::{ReadContext, TombstoneSet};
use rangedb_query::{Dialect, Query};
use rangedb_types::{FeatureGate, FeatureLevel, RequestId, Span, Timestamp};
use std::sync::Arc;
use tempfile::TempDir;

const PREFIX: &str = "r/";

/// The engine and the indexes of a node, with the spans of its replicas.
struct Node {
    inner: Arc<dyn Engine>,
    engine: Arc<dyn Engine>,
    indexes: Arc<Indexes>,
    builder: Builder,
    replicas: Vec<Span>,
    slice_bytes: u64,
    version: u64,
    folder: TempDir,
}

fn key(number: usize) -> String {
    format!("{PREFIX}{number:06}")
}

fn span(start: usize, end: usize) -> Span {
    Span { start: key(start).into(), end: key(end).into() }
}

fn add_put(batch: &mut WriteBatch, key: &str, value: &str, version: u64) {
    let at = Timestamp(version);
    for mutation in rangedb_mvcc::put(key.as_bytes(), value.as_bytes(), 0, at, RequestId(1)) {
        mutation.add_to(batch);
    }
}

impl Node {
    fn new(kind: EngineKind) -> Self {
        Self::with_slices(kind, SLICE_BYTES)
    }

    fn with_slices(kind: EngineKind, slice_bytes: u64) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("engine");
        std::fs::create_dir(&path).unwrap();
        let inner = rangedb_engine::open(kind, &path, &EngineSettings::default()).unwrap();
        let (engine, indexes, builder) = Self::start(&inner, slice_bytes);
        let replicas = vec![Span::all()];
        Self { inner, engine, indexes, builder, replicas, slice_bytes, version: 0, folder }
    }

    fn start(
        inner: &Arc<dyn Engine>,
        slice_bytes: u64,
    ) -> (Arc<dyn Engine>, Arc<Indexes>, Builder) {
        let indexes = Arc::new(Indexes::load(&*inner.snapshot(), FeatureGate::default()).unwrap());
        let engine: Arc<dyn Engine> =
            Arc::new(IndexedEngine::new(Arc::clone(inner), Arc::clone(&indexes)));
        let builder = Builder::new(Arc::clone(&engine), Arc::clone(&indexes), slice_bytes);
        (engine, indexes, builder)
    }

    /// Loses all that is not in the engine.
    fn restart(&mut self) {
        (self.engine, self.indexes, self.builder) = Self::start(&self.inner, self.slice_bytes);
    }

    /// Each index is named after its fields, which are separated by commas.
    fn define(&self, names: &[&str]) {
        let index = |name: &&str| {
            let fields = name.split(',').map(str::to_owned).collect();
            let (name, prefix) = ((*name).to_owned(), PREFIX.into());
            let level = FeatureLevel::SIXTH;
            Index::new(IndexDefinition { id: 1, name, prefix, fields, level }).unwrap()
        };
        self.indexes.define(names.iter().map(index).collect());
    }

    fn review(&mut self, has_space: bool) {
        let replicas = self.replicas.clone();
        self.builder.review(|| replicas, has_space).unwrap();
    }

    /// Runs the builder until it has nothing to do.
    fn settle(&mut self) {
        loop {
            self.review(true);
            if self.builder.step().unwrap() == Step::Idle {
                return;
            }
        }
    }

    /// Settles, and returns the number of versions that new builds have read.
    fn settle_counting(&mut self) -> u64 {
        let newest = self.builds().iter().map(|build| build.id).max();
        self.settle();
        self.builds().iter().filter(|it| Some(it.id) > newest).map(|it| it.entries()).sum()
    }

    fn builds(&self) -> Vec<Arc<Build>> {
        self.indexes.table.read().builds().cloned().collect()
    }

    fn remove_builds(&self) {
        let mut changes = self.indexes.lock_changes();
        self.indexes.remove(&*self.engine, &mut changes, Durability::Buffered, |_| true).unwrap();
    }

    /// Removes versions as the removal of a replica does.
    fn clear(&self, span: &Span) {
        let (mut batch, bounds) = (WriteBatch::new(), rangedb_mvcc::bounds(span));
        batch.delete_span(Family::Write, &bounds.lower, &bounds.upper);
        self.write(&batch);
    }

    fn write(&self, batch: &WriteBatch) {
        self.engine.write(batch, Durability::Buffered).unwrap();
    }

    /// Writes the keys with these numbers at a new version.
    fn put(&mut self, numbers: std::ops::Range<usize>, value: impl Fn(usize) -> String) {
        self.version += 1;
        let mut batch = WriteBatch::new();
        for number in numbers {
            add_put(&mut batch, &key(number), &value(number), self.version);
        }
        self.write(&batch);
    }

    /// Removes versions as garbage collection does.
    fn collect(&self, numbers: std::ops::Range<usize>, version: u64) {
        let mut batch = WriteBatch::new();
        for number in numbers {
            batch.delete(Family::Write, &versioned_key(key(number).as_bytes(), Timestamp(version)));
        }
        self.write(&batch);
    }

    fn plan(&self, span: &Span, filter: &str) -> Plan {
        self.indexes.plan(source(&*self.engine.snapshot(), span), &query(filter), None).unwrap()
    }

    /// The plan for all keys of the prefix.
    fn explain(&self, filter: &str) -> String {
        describe(&self.plan(&Span::of_prefix(PREFIX.as_bytes()), filter))
    }

    /// The keys of all entries in the engine.
    fn entries(&self) -> Vec<Vec<u8>> {
        let (snapshot, all) = (self.engine.snapshot(), entries::all_bounds());
        let mut iter = snapshot.iterator(FAMILY, &all.lower, &all.upper).unwrap();
        let (mut keys, mut valid) = (Vec::new(), iter.seek_to_first().unwrap());
        while valid {
            keys.push(iter.key().to_vec());
            valid = iter.next().unwrap();
        }
        keys
    }
}

/// A read below all versions, for which only the entries of collected keys are outdated.
fn source<'a>(snapshot: &'a dyn Snapshot, span: &'a Span) -> PageSource<'a> {
    static NONE: TombstoneSet = TombstoneSet::empty();
    let context = ReadContext::at(Timestamp::ZERO);
    PageSource { snapshot, tombstones: &NONE, span, context, is_late: &|| false }
}

fn query(filter: &str) -> Query {
    Query::parse(&format!("SELECT _key FROM '{PREFIX}' WHERE {filter}"), &[], Dialect::Sixth)
        .unwrap()
}

/// The index and the number of its candidates, or the reason for a scan.
fn describe(plan: &Plan) -> String {
    match plan {
        Plan::Scan { reason } => (*reason).to_owned(),
        Plan::Index { name, keys, .. } => format!("{name}: {}", keys.len()),
        Plan::Walk(walk) => format!("walk {}", walk.index.as_ref().map_or("_key", |it| &it.name)),
    }
}
