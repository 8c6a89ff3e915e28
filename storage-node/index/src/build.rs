//! An index, and one build of it.

use rangedb_mvcc::key::encode_key;
use rangedb_mvcc::state::{BuildId, BuildRecord, IndexDefinition};
use rangedb_mvcc::{EntryRunMemory, EntryRuns, SpanBounds, bounds};
use rangedb_query::{Dialect, FieldPath, Fields, QueryError, encode_for_index};
use rangedb_types::{FeatureLevel, Span};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};

/// Stands for the fields of a value that was not parsed, or is invalid JSON. Every lookup includes these entries.
pub(crate) const UNPARSED: u8 = 0xfe;

/// Fewer removed versions are not worth a new build.
const WORN_REMOVALS_MIN: u64 = 256;
/// A build with fewer entries is not measured, so that a review of many small ranges stays short.
const GROWN_ENTRIES_MIN: u64 = 256;
/// Indexing a version costs about as much as passing so many entries.
const READS_PER_VERSION: u64 = 4;
/// The end of an encoded key, which occurs nowhere else in it.
pub(crate) const TERMINATOR: [u8; 2] = [0, 1];

/// A definition, prepared for use.
#[derive(Debug)]
pub struct Index {
    pub(crate) definition: IndexDefinition,
    /// The encoded keys of the index begin with it.
    pub(crate) encoded_prefix: Vec<u8>,
    pub(crate) fields: Fields,
    /// The keys that are to have builds: disjoint, and in key order.
    pub(crate) spans: Vec<Span>,
}

impl Index {
    /// Fails if a field of the index is not a valid path.
    pub fn new(definition: IndexDefinition) -> Result<Self, QueryError> {
        let paths = definition.fields.iter().map(|field| FieldPath::parse(field));
        let fields = Fields::new(paths.collect::<Result<_, _>>()?, Dialect::of(definition.level));
        let mut encoded_prefix = encode_key(&definition.prefix);
        encoded_prefix.truncate(encoded_prefix.len() - TERMINATOR.len());
        let spans = vec![Span::of_prefix(&definition.prefix)];
        Ok(Self { definition, encoded_prefix, fields, spans })
    }

    /// The index by version. Its definition does not name the spans, so its builds outlast a change of them.
    pub(crate) fn by_version(spans: Vec<Span>) -> Self {
        let (name, prefix, fields) = (String::new(), Vec::new(), Vec::new());
        let definition =
            IndexDefinition { id: 0, name, prefix, fields, level: FeatureLevel::SIXTH };
        Self { spans, ..Self::new(definition).expect("it has no field that could be invalid") }
    }

    pub(crate) const fn is_by_version(&self) -> bool {
        self.definition.fields.is_empty()
    }

    /// The parts of a replica that are to have builds.
    pub(crate) fn parts_of(&self, replica: &Span) -> Vec<Span> {
        let after = self.spans.partition_point(|span| span.start <= replica.start);
        let (before, later) = self.spans.split_at(after);
        let first = before.last().and_then(|span| span.intersect(replica));
        first.into_iter().chain(later.iter().map_while(|span| span.intersect(replica))).collect()
    }

    /// The same index with the entries of another dialect, which has builds of its own.
    pub(crate) fn in_dialect(&self, dialect: Dialect) -> Self {
        Self {
            definition: IndexDefinition { level: dialect.level(), ..self.definition.clone() },
            encoded_prefix: self.encoded_prefix.clone(),
            fields: Fields::new(self.fields.paths().to_vec(), dialect),
            spans: self.spans.clone(),
        }
    }
}

/// Appends the encoded fields of a value.
pub(crate) fn encode_fields(fields: &Fields, value: &[u8], entry: &mut Vec<u8>) {
    let row = fields.extract(value);
    if row.has_lost_fields() {
        entry.push(UNPARSED);
        return;
    }
    for field in 0..fields.paths().len() {
        encode_for_index(&row.value(field), entry);
    }
}

/// One index for one span of keys.
#[derive(Debug)]
pub(crate) struct Build {
    pub id: BuildId,
    pub index: Arc<Index>,
    pub span: Span,
    pub bounds: SpanBounds,
    pub runs: EntryRuns,
    /// Its record is written.
    is_ready: AtomicBool,
    /// As in the record.
    entries: AtomicU64,
    removals: AtomicU64,
    /// The sum of both counts when they were last taken for the record.
    stored_sum: AtomicU64,
    /// The entries when its size was last known to be within the limit; 0 if that was in an earlier run.
    measured_entries: AtomicU64,
    /// The entries or rows that queries have read because they needed only a part of the build.
    partial_reads: AtomicU64,
    /// It was made by an earlier run, whose last removals may not be counted.
    is_loaded: bool,
}

impl Build {
    pub fn new(id: BuildId, index: Arc<Index>, span: Span, memory: &EntryRunMemory) -> Self {
        Self {
            id,
            index,
            bounds: bounds(&span),
            span,
            runs: EntryRuns::new(memory),
            is_ready: AtomicBool::new(false),
            entries: AtomicU64::new(0),
            removals: AtomicU64::new(0),
            stored_sum: AtomicU64::new(0),
            measured_entries: AtomicU64::new(0),
            partial_reads: AtomicU64::new(0),
            is_loaded: false,
        }
    }

    pub fn of_record(
        id: BuildId,
        index: Arc<Index>,
        record: BuildRecord,
        memory: &EntryRunMemory,
    ) -> Self {
        Self {
            is_ready: AtomicBool::new(true),
            entries: AtomicU64::new(record.entries),
            removals: AtomicU64::new(record.removals),
            stored_sum: AtomicU64::new(record.entries + record.removals),
            is_loaded: true,
            ..Self::new(id, index, record.span, memory)
        }
    }

    pub fn record(&self) -> BuildRecord {
        BuildRecord {
            definition: self.index.definition.clone(),
            span: self.span.clone(),
            entries: self.entries(),
            removals: self.removals.load(Relaxed),
        }
    }

    /// True if a count has changed since the last call.
    pub fn take_has_changed(&self) -> bool {
        let sum = self.entries() + self.removals.load(Relaxed);
        self.stored_sum.swap(sum, Relaxed) != sum
    }

    pub fn overlaps(&self, other: &SpanBounds) -> bool {
        self.bounds.lower < other.upper && other.lower < self.bounds.upper
    }

    pub fn is_ready(&self) -> bool {
        self.is_ready.load(Acquire)
    }

    pub fn set_ready(&self) {
        self.set_measured();
        self.is_ready.store(true, Release);
    }

    /// The versions that got an entry. Those of one key may share theirs.
    pub fn entries(&self) -> u64 {
        self.entries.load(Relaxed)
    }

    pub fn count_entries(&self, count: u64) {
        self.entries.fetch_add(count, Relaxed);
    }

    pub fn count_removal(&self) {
        self.removals.fetch_add(1, Relaxed);
    }

    /// Counts the removal of an unknown number of versions.
    pub fn wear_out(&self) {
        self.removals.fetch_add(self.entries().max(WORN_REMOVALS_MIN), Relaxed);
    }

    /// True if half of its versions may be gone. A new build then reads no more versions than were removed.
    pub fn is_worn(&self) -> bool {
        self.removals.load(Relaxed) >= (self.entries() / 2).max(WORN_REMOVALS_MIN)
    }

    /// Records that its size is within the limit.
    pub fn set_measured(&self) {
        self.measured_entries.store(self.entries(), Relaxed);
    }

    /// True if half of its versions are newer than its last measurement. New builds then read at most twice as many as
    /// were written.
    pub fn has_doubled(&self) -> bool {
        self.entries() >= (2 * self.measured_entries.load(Relaxed)).max(GROWN_ENTRIES_MIN)
    }

    pub fn count_partial_reads(&self, count: u64) {
        self.partial_reads.fetch_add(count, Relaxed);
    }

    pub fn forget_partial_reads(&self) {
        self.partial_reads.store(0, Relaxed);
    }

    /// True if queries of its parts have cost more than a build for each part would.
    pub fn is_worth_dividing(&self) -> bool {
        self.partial_reads.load(Relaxed) > self.entries() * READS_PER_VERSION
    }

    pub fn may_have_stale_entries(&self) -> bool {
        self.is_loaded || self.removals.load(Relaxed) > 0
    }
}
