//! An in-memory index of the tombstones of a range, for reads.
//!
//! A tombstone `[start, end)` at `T` hides every version of a key in its span with a commit timestamp below `T`
//! from every read at or above `T`. Versions at or above `T` are not affected, nor are system keys.
//!
//! A deletion of several ranges is a transaction. Until it is resolved, each of its parts is an intent, which blocks
//! reads and writes of its span like the intent of a single key.

mod index;

use crate::dead_runs::DeadRuns;
use crate::key::{SpanBounds, bounds, decode_key, split_version, versioned_key};
use crate::record::{LockRecord, TombstoneRecord};
use crate::{Mutation, Result};
use index::{CommittedTombstone, TombstoneIndex, ordered_end};
use rangedb_engine::{BatchOp, Family, Snapshot};
use rangedb_types::key::is_system_key;
use rangedb_types::{RequestId, Span, Timestamp, is_before_end};
use std::sync::Arc;

/// The tombstones of one range in one state. A lookup or a change takes logarithmic time, and none if there are no
/// tombstones. Clones share their memory.
///
/// A set is only valid with a snapshot that has the same tombstones: with an older snapshot it shows a state that never
/// existed, with a newer one it may miss a deletion.
#[derive(Clone, Debug, Default)]
pub struct TombstoneSet {
    committed: TombstoneIndex,
    /// Deletions of transactions that are not resolved, ordered by start. Each has its span.
    intents: Vec<LockRecord>,
    /// Shared with the sets of earlier and later states. Without them, reads visit every key.
    dead_runs: Option<Arc<DeadRuns>>,
}

/// One stored tombstone.
pub(crate) struct Tombstone<'a> {
    pub(crate) start: Vec<u8>,
    pub(crate) timestamp: Timestamp,
    pub(crate) record: TombstoneRecord<'a>,
}

impl<'a> Tombstone<'a> {
    fn decode(key: &[u8], record: &'a [u8]) -> Result<Self> {
        let (start, timestamp) = decode_start(key)?;
        Ok(Self { start, timestamp, record: TombstoneRecord::decode(record)? })
    }

    fn span(&self) -> Span {
        Span { start: self.start.clone(), end: self.record.end.to_vec() }
    }

    fn intent(&self) -> Result<Option<LockRecord>> {
        let with_span = |lock| LockRecord { span: Some(self.span()), ..lock };
        Ok(self.record.intent.map(LockRecord::decode).transpose()?.map(with_span))
    }

    fn committed(&self) -> Arc<CommittedTombstone> {
        CommittedTombstone::new(self.span(), self.timestamp, self.record.request_id)
    }
}

fn decode_start(key: &[u8]) -> Result<(Vec<u8>, Timestamp)> {
    let (encoded, timestamp) = split_version(Family::RangeTombstone, key)?;
    Ok((decode_key(Family::RangeTombstone, encoded)?, timestamp))
}

/// The span of a record of the range tombstone family.
pub fn tombstone_span(key: &[u8], record: &[u8]) -> Result<Span> {
    Ok(Tombstone::decode(key, record)?.span())
}

impl TombstoneSet {
    pub const fn empty() -> Self {
        Self { committed: TombstoneIndex::new(), intents: Vec::new(), dead_runs: None }
    }

    /// Reads every tombstone that starts in `span`, which must be the range's whole span: no tombstone of a range
    /// starts outside of it.
    pub fn load(snapshot: &dyn Snapshot, span: &Span) -> Result<Self> {
        let (mut committed, mut intents) = (Vec::new(), Vec::new());
        for_each_tombstone(snapshot, span, |tombstone| {
            match tombstone.intent()? {
                Some(intent) => intents.push(intent),
                None => committed.push(tombstone.committed()),
            }
            Ok(())
        })?;
        Ok(Self { committed: TombstoneIndex::of(committed), intents, dead_runs: None })
    }

    /// Updates the set for a change of the range tombstone family. After an error, the set is invalid.
    pub fn apply(&mut self, key: &[u8], record: Option<&[u8]>) -> Result<()> {
        let (start, timestamp) = decode_start(key)?;
        self.committed.remove(&start, timestamp);
        self.intents.retain(|it| (it.start_ts, &span_of(it).start) != (timestamp, &start));
        let Some(record) = record else { return Ok(()) };
        let tombstone = Tombstone { start, timestamp, record: TombstoneRecord::decode(record)? };
        if let Some(intent) = tombstone.intent()? {
            let at = self.intents.partition_point(|it| span_of(it).start < tombstone.start);
            self.intents.insert(at, intent);
        } else {
            self.committed.insert(tombstone.committed());
        }
        Ok(())
    }

    /// Adds a tombstone that hides no stored version. The set must have none with the same start and timestamp.
    pub(crate) fn add_unstored(&mut self, span: Span, timestamp: Timestamp) {
        self.committed.insert(CommittedTombstone::new(span, timestamp, RequestId::default()));
    }

    /// Lets reads skip dead keys. From then on, every entry must be passed to [`Self::stage`].
    pub fn track(&mut self, dead_runs: DeadRuns) {
        self.dead_runs = Some(Arc::new(dead_runs));
    }

    /// Updates the dead runs for a log entry, before it is visible and before [`Self::apply`] gets its changes.
    pub fn stage<'a>(&self, index: u64, changes: impl Iterator<Item = BatchOp<'a>>) {
        let Some(mut runs) = self.dead_runs().map(|runs| runs.stage(index)) else { return };
        for change in changes {
            match change {
                BatchOp::Put { family: Family::Write, key, value } => runs.add_write(key, value),
                BatchOp::Put { family: Family::RangeTombstone, key, value } => {
                    // Keys may have been put under a tombstone that is written again, or by its own transaction.
                    if let Ok(tombstone) = Tombstone::decode(key, value)
                        && tombstone.record.intent.is_none()
                        && !tombstone.record.has_writes
                        && !self.contains(&tombstone)
                    {
                        runs.add_tombstone(&tombstone.span(), tombstone.timestamp);
                    }
                }
                _ => {}
            }
        }
    }

    pub(crate) fn dead_runs(&self) -> Option<&DeadRuns> {
        self.dead_runs.as_deref()
    }

    fn contains(&self, Tombstone { start, timestamp, .. }: &Tombstone<'_>) -> bool {
        let mut same = self.since(*timestamp).take_while(|it| it.timestamp == *timestamp);
        same.any(|it| it.span.start == *start)
    }

    /// The deletions of spans whose transactions are not resolved.
    pub fn intents(&self) -> &[LockRecord] {
        &self.intents
    }

    /// The intent that deletes a key, if there is one.
    pub fn intent_over(&self, key: &[u8]) -> Option<&LockRecord> {
        self.intents.iter().find(|intent| span_of(intent).contains(key) && !is_system_key(key))
    }

    /// The intents that overlap a span.
    pub fn intents_over<'a>(&'a self, span: &'a Span) -> impl Iterator<Item = &'a LockRecord> {
        self.intents.iter().filter(|intent| span_of(intent).overlaps(span))
    }

    pub fn is_empty(&self) -> bool {
        self.committed.is_empty() && self.intents.is_empty()
    }

    /// True if any tombstone is newer than `timestamp`.
    pub fn any_after(&self, timestamp: Timestamp) -> bool {
        self.committed.newest_timestamp() > Some(timestamp)
    }

    /// The newest timestamp at which any key of `span` was deleted.
    pub fn newest_over(&self, span: &Span) -> Option<Timestamp> {
        let (start, end) = ((false, span.start.as_slice()), ordered_end(span));
        let found = self
            .committed
            .greatest(|it| ((false, it.start) < end && start < it.end).then_some(it.newest));
        found.map(|tombstone| tombstone.timestamp)
    }

    /// True if a read at `read_ts` does not see the version `commit_ts` of `key`.
    pub fn hides(&self, key: &[u8], commit_ts: Timestamp, read_ts: Timestamp) -> bool {
        self.newest(key, read_ts).is_some_and(|deleted_at| commit_ts < deleted_at)
    }

    /// The newest timestamp, at or below `read_ts`, at which `key` was deleted.
    pub fn newest(&self, key: &[u8], read_ts: Timestamp) -> Option<Timestamp> {
        let tombstone = self.newest_tombstone(key, read_ts)?;
        (!is_system_key(key)).then_some(tombstone.timestamp)
    }

    /// The committed tombstones at or above a timestamp, by timestamp and start.
    pub(crate) fn since(&self, timestamp: Timestamp) -> impl Iterator<Item = &CommittedTombstone> {
        self.committed.since(timestamp)
    }

    /// The committed tombstones of a request above a timestamp.
    pub(crate) fn of_request(
        &self,
        request_id: RequestId,
        above: Timestamp,
    ) -> impl Iterator<Item = &CommittedTombstone> {
        self.committed.of_request(request_id, above)
    }

    fn newest_tombstone(&self, key: &[u8], read_ts: Timestamp) -> Option<&CommittedTombstone> {
        self.committed.greatest(|it| it.may_cover(key, read_ts).then_some(it.newest.min(read_ts)))
    }
}

/// The span of an intent of a [`TombstoneSet`].
fn span_of(intent: &LockRecord) -> &Span {
    intent.span.as_ref().expect("every intent of a tombstone has its span")
}

/// Calls `visit` with every stored tombstone that starts in `span`, in key order. Intents are among them.
pub(crate) fn for_each_tombstone(
    snapshot: &dyn Snapshot,
    span: &Span,
    mut visit: impl FnMut(Tombstone<'_>) -> Result<()>,
) -> Result<()> {
    let SpanBounds { lower, upper } = bounds(span);
    let mut iter = snapshot.iterator(Family::RangeTombstone, &lower, &upper)?;
    let mut valid = iter.seek_to_first()?;
    while valid {
        visit(Tombstone::decode(iter.key(), iter.value())?)?;
        valid = iter.next()?;
    }
    Ok(())
}

/// The mutations that cut every tombstone of `span` at the split keys of the range, which are in order. They belong in
/// the batch that applies the split.
pub fn tombstones_for_split(
    snapshot: &dyn Snapshot,
    span: &Span,
    split_keys: &[&[u8]],
) -> Result<Vec<Mutation>> {
    let mut mutations = Vec::new();
    let Some(last) = split_keys.last() else { return Ok(mutations) };
    let before_last = Span { start: span.start.clone(), end: last.to_vec() };
    for_each_tombstone(snapshot, &before_last, |tombstone| {
        let (start, end): (&[u8], _) = (&tombstone.start, tombstone.record.end);
        let after_start = &split_keys[split_keys.partition_point(|key| *key <= start)..];
        let cuts = &after_start[..after_start.partition_point(|key| is_before_end(key, end))];
        if !cuts.is_empty() {
            let starts = std::iter::once(start).chain(cuts.iter().copied());
            mutations.extend(starts.zip(cuts.iter().copied().chain([end])).map(|(start, end)| {
                let key = versioned_key(start, tombstone.timestamp);
                let record = TombstoneRecord { end, ..tombstone.record };
                Mutation::put(Family::RangeTombstone, key, record.encode())
            }));
        }
        Ok(())
    })?;
    Ok(mutations)
}

#[cfg(test)]
mod tests;
