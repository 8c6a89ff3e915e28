//! The live sizes of the ranges that this node leads, in key spaces with a byte limit.
//!
//! All calls block. Invariant: after each update, the size of a range is that in the snapshot which was taken for it,
//! unless the range is marked as outdated.

use crate::execution::keyspaces::{Keyspace, LedRange};
use rangedb_engine::{Engine, Snapshot};
use rangedb_multiraft::store::{IndexCursor, ReplicaHandle, Store};
use rangedb_mvcc::TombstoneSet;
use rangedb_mvcc::live_size::{
    LiveSize, RangeContents, intent_bytes, live_size, updated_live_size,
};
use rangedb_mvcc::state::{AppliedState, RangeRecord as _, RangeState};
use rangedb_types::{RangeDescriptor, Span, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often the ranges of the key spaces are listed, and their sizes on disk measured.
const LIST_INTERVAL: Duration = Duration::from_secs(1);
const DISK_INTERVAL: Duration = Duration::from_secs(3);
/// After this time an update begins no further scan. The next one continues.
const SCAN_TIME_MAX: Duration = Duration::from_millis(100);

/// The part of a range that belongs to one key space: usually all of it.
#[derive(Clone, Debug)]
pub(super) struct MeasuredPart {
    pub(super) prefix: Vec<u8>,
    pub(super) span: Span,
    pub(super) size: LiveSize,
    /// Zero in a cache, which evicts after the commit.
    pub(super) intent_bytes: u64,
    /// `None` until it is measured.
    pub(super) disk_bytes: Option<u64>,
}

#[derive(Clone, Debug)]
pub(super) struct MeasuredRange {
    pub(super) range: RangeDescriptor,
    pub(super) parts: Vec<MeasuredPart>,
    /// The term in which this node led the range when it was measured.
    term: u64,
    applied_index: u64,
    tombstones: TombstoneSet,
    /// The sizes are too old to be updated, and the range must be scanned again.
    pub(super) is_outdated: bool,
}

/// Measures the ranges that this node leads.
pub(super) struct LiveSizes {
    store: Store,
    engine: Arc<dyn Engine>,
    /// The state to which the sizes belong.
    snapshot: Option<Arc<dyn Snapshot>>,
    /// Ordered by range id, as `replicas` is.
    ranges: Vec<MeasuredRange>,
    /// Replicas of all ranges that overlap the key spaces.
    replicas: Vec<Arc<ReplicaHandle>>,
    /// `None`: the replicas must be listed in the next update.
    listed_at: Option<Instant>,
    disk_measured_at: Option<Instant>,
    prefixes: Vec<Vec<u8>>,
}

impl LiveSizes {
    pub(super) fn new(store: Store, engine: Arc<dyn Engine>) -> Self {
        Self {
            store,
            engine,
            snapshot: None,
            ranges: Vec::new(),
            replicas: Vec::new(),
            listed_at: None,
            disk_measured_at: None,
            prefixes: Vec::new(),
        }
    }

    /// Forgets everything, while no key space has a limit.
    pub(super) fn clear(&mut self) {
        if self.snapshot.is_some() {
            *self = Self::new(self.store.clone(), Arc::clone(&self.engine));
        }
    }

    /// The measured ranges that overlap the key space, each with its part.
    pub(super) fn parts_of(&self, prefix: &[u8]) -> Vec<(&MeasuredRange, &MeasuredPart)> {
        let mut found = Vec::new();
        for range in &self.ranges {
            let part = range.parts.iter().find(|part| part.prefix == prefix);
            found.extend(part.map(|part| (range, part)));
        }
        found
    }

    /// Measures the present state. `has_new_ranges`: the list of replicas may be incomplete.
    pub(super) fn update(&mut self, keyspaces: &[Arc<Keyspace>], has_new_ranges: bool) {
        self.listed_at.take_if(|_| has_new_ranges);
        self.list_replicas(keyspaces);
        let begun = Instant::now();
        let mut has_scanned = false;
        // Before the snapshot, which then has all writes of earlier leaders.
        let mut led = Vec::new();
        for handle in &self.replicas {
            let Some(leadership) = handle.leadership() else { continue };
            led.push((handle, leadership, handle.index_cursor()));
        }
        let after = self.engine.snapshot();
        let before = self.snapshot.replace(Arc::clone(&after));
        let mut known = std::mem::take(&mut self.ranges);
        known.reverse();
        for (handle, leadership, cursor) in led {
            let (range_id, term) = (handle.range_id(), leadership.term);
            let led = LedRange { range_id, version: leadership.epoch.version, term };
            while known.pop_if(|it| it.range.range_id < range_id).is_some() {}
            let mut old = known.pop_if(|old| old.led_range() == led);
            match (&mut old, &before) {
                (Some(range), Some(_)) if range.is_outdated => {}
                (Some(range), Some(before)) => {
                    let updated = range.update((handle, &cursor), (&**before, &*after), keyspaces);
                    range.is_outdated = !updated.unwrap_or_else(|error| {
                        tracing::debug!(%range_id, %error, "could not measure changes");
                        false
                    });
                }
                // Another range may begin where this one ends now.
                _ => self.listed_at = None,
            }
            let is_current = old.as_ref().is_some_and(|range| !range.is_outdated);
            if is_current || (has_scanned && begun.elapsed() > SCAN_TIME_MAX) {
                self.ranges.extend(old);
                continue;
            }
            has_scanned = true;
            match MeasuredRange::scan(&*after, &cursor, led, keyspaces) {
                Ok(new) => self.ranges.extend(new),
                Err(error) => tracing::debug!(%range_id, %error, "could not measure a range"),
            }
        }
        self.measure_disk();
    }

    fn list_replicas(&mut self, keyspaces: &[Arc<Keyspace>]) {
        let prefixes: Vec<_> = keyspaces.iter().map(|it| it.rule.prefix.clone()).collect();
        if prefixes != self.prefixes {
            self.prefixes = prefixes;
            self.listed_at = None;
            for range in &mut self.ranges {
                let parts = parts(&range.range.span, keyspaces).map(|(prefix, _)| prefix);
                range.is_outdated |= !parts.eq(range.parts.iter().map(|part| &part.prefix));
            }
        }
        if self.listed_at.is_some_and(|at| at.elapsed() < LIST_INTERVAL) {
            return;
        }
        self.listed_at = Some(Instant::now());
        let mut ids = BTreeSet::new();
        for keyspace in keyspaces {
            for range in self.store.overlapping(&keyspace.span) {
                ids.insert(range.range_id);
            }
        }
        self.replicas = ids.into_iter().filter_map(|id| self.store.replica(id)).collect();
    }

    fn measure_disk(&mut self) {
        let is_due = self.disk_measured_at.is_none_or(|at| at.elapsed() >= DISK_INTERVAL);
        if is_due {
            self.disk_measured_at = Some(Instant::now());
        }
        for part in self.ranges.iter_mut().flat_map(|range| &mut range.parts) {
            if is_due || part.disk_bytes.is_none() {
                let bounds = rangedb_mvcc::bounds(&part.span);
                let disk_bytes = self.engine.approximate_size(&bounds.lower, &bounds.upper);
                part.disk_bytes = Some(disk_bytes);
            }
        }
    }
}

/// Prefix and part of each key space that overlaps a range.
fn parts<'a>(
    range: &'a Span,
    keyspaces: &'a [Arc<Keyspace>],
) -> impl Iterator<Item = (&'a Vec<u8>, Span)> {
    keyspaces
        .iter()
        .filter_map(|keyspace| Some((&keyspace.rule.prefix, range.intersect(&keyspace.span)?)))
}

/// The uncommitted bytes of a part, if they count against the limit of its key space.
fn counted_intent_bytes(
    snapshot: &dyn Snapshot,
    span: &Span,
    keyspaces: &[Arc<Keyspace>],
) -> rangedb_mvcc::Result<u64> {
    let is_counted = keyspaces.iter().any(|it| !it.is_cache() && it.span.covers(span));
    if is_counted { intent_bytes(snapshot, span) } else { Ok(0) }
}

impl MeasuredRange {
    pub(super) const fn led_range(&self) -> LedRange {
        LedRange {
            range_id: self.range.range_id,
            version: self.range.epoch.version,
            term: self.term,
        }
    }

    /// Measures all parts; `None` if the snapshot has no replica of the range.
    fn scan(
        snapshot: &dyn Snapshot,
        cursor: &IndexCursor,
        LedRange { range_id, term, .. }: LedRange,
        keyspaces: &[Arc<Keyspace>],
    ) -> rangedb_mvcc::Result<Option<Self>> {
        // The bounds are those of the snapshot, which may be older than the ones that the replica has now.
        let Some(state) = RangeState::load(snapshot, range_id)? else { return Ok(None) };
        let applied = AppliedState::load(snapshot, range_id)?.unwrap_or_default();
        let range = state.descriptor;
        let tombstones = cursor.at(snapshot, range_id, &range.span)?.tombstones;
        let contents = RangeContents { snapshot, tombstones: &tombstones };
        let mut measured = Vec::new();
        for (prefix, span) in parts(&range.span, keyspaces) {
            let (prefix, size) = (prefix.clone(), live_size(contents, &span)?);
            let intent_bytes = counted_intent_bytes(snapshot, &span, keyspaces)?;
            measured.push(MeasuredPart { prefix, span, size, intent_bytes, disk_bytes: None });
        }
        let (parts, applied_index) = (measured, applied.index);
        Ok(Some(Self { range, parts, term, applied_index, tombstones, is_outdated: false }))
    }

    /// Adds what the log says was written between two snapshots. False if the log does not tell.
    fn update(
        &mut self,
        (handle, cursor): (&ReplicaHandle, &IndexCursor),
        (before, after): (&dyn Snapshot, &dyn Snapshot),
        keyspaces: &[Arc<Keyspace>],
    ) -> rangedb_mvcc::Result<bool> {
        let applied = AppliedState::load(after, self.range.range_id)?.unwrap_or_default().index;
        if applied == self.applied_index {
            return Ok(true);
        }
        let Some(written) = handle.written_keys(self.applied_index, applied, Timestamp::MAX) else {
            return Ok(false);
        };
        let tombstones = cursor.at(after, self.range.range_id, &self.range.span)?.tombstones;
        let states = (
            RangeContents { snapshot: before, tombstones: &self.tombstones },
            RangeContents { snapshot: after, tombstones: &tombstones },
        );
        for part in &mut self.parts {
            let changes = (&written.keys[..], &written.deleted[..]);
            part.size = updated_live_size(part.size, states, &part.span, changes)?;
            part.intent_bytes = counted_intent_bytes(after, &part.span, keyspaces)?;
        }
        self.tombstones = tombstones;
        self.applied_index = applied;
        Ok(true)
    }
}
