//! Answers gets from the version cache of the engine, on the thread that received them, and tells the engine which spans
//! clients read.
//!
//! Invariant: a cached get passes the same checks as one on a read thread. A get that would have to wait is left to the
//! read threads.

use super::latest::KEYS_PER_JOB_MAX;
use super::metrics;
use super::reader::{Get, ReadAt, Reader};
use super::values::GetResult;
use crate::execution::latch::ReadKeys;
use crate::execution::target::Target;
use bytes::Bytes;
use rangedb_engine::Engine;
use rangedb_mvcc::{Page, ScanOptions, Value, bounds};
use rangedb_types::{Span, planted};
use tokio::time::Instant;

impl Reader {
    /// Removes the gets that the cache answers, and returns their results.
    pub(crate) fn take_cached(&self, gets: &mut Vec<Get>) -> Vec<(u64, GetResult)> {
        let (mut answers, now) = (Vec::new(), Instant::now());
        gets.retain(|get| {
            let read = || self.get_cached(&get.target, &get.keys, get.bytes_max, get.independent);
            let found = if now < get.deadline { read() } else { None };
            let Some(values) = found else { return true };
            answers.push((get.tag, Ok(values)));
            false
        });
        if !answers.is_empty() {
            count_cached(answers.len() as u64);
        }
        answers
    }

    /// Looks up the latest value of a key in the version cache. The caller holds the key's latch exclusively.
    ///
    /// `None` unless the cache shows that the key has no intent, and that its newest record is this value, which does
    /// not expire. The leadership is not confirmed, so the result may only be used for a proposal. The bytes of a long
    /// value are left out.
    pub fn get_latched(&self, target: &Target, key: &[u8]) -> Option<Option<Value>> {
        let generation = target.replica().metadata_generation();
        let metadata = target.state().metadata.get(generation)?;
        let value = rangedb_mvcc::get_cached_version(&*self.engine, &metadata.tombstones, key)?;
        let expires = value.as_ref().is_some_and(|value| value.expiry.is_some());
        (!expires && target.replica().metadata_generation() == generation).then_some(value)
    }

    /// Tells the engine that a write has read its key, so that the span behind it may enter the version cache. Only a
    /// span shows that a key which nobody has read is absent. Blocks on the engine.
    pub fn report_check(&self, target: &Target, key: &[u8]) {
        report_read(&*self.engine, target, key, 1);
    }

    /// Answers a get at a closed version from the cache. The cache has only the latest values, so this returns `None`
    /// unless all of them were written at or below that version.
    pub(crate) fn get_cached_at(
        &self,
        target: &Target,
        keys: &[Bytes],
        bytes_max: usize,
        at: &ReadAt,
    ) -> Option<Vec<Option<Value>>> {
        let version = at.version;
        let values = self.get_cached(target, keys, bytes_max, at.independent)?;
        // An absent key cannot be answered from the cache: it may have existed at `version`, and been deleted since.
        let is_old = |value: &Option<Value>| value.as_ref().is_some_and(|it| it.version <= version);
        let oldest = target.cached_metadata()?.safe_points.of_keys(keys);
        if version < oldest || !values.iter().all(is_old) {
            return None;
        }
        count_cached(1);
        Some(values)
    }

    /// The latest values of the keys, from the version cache; `None` if a read thread is needed.
    fn get_cached(
        &self,
        target: &Target,
        keys: &[Bytes],
        bytes_max: usize,
        independent: bool,
    ) -> Option<Vec<Option<Value>>> {
        let replica = target.replica();
        if keys.len() > KEYS_PER_JOB_MAX || !replica.lease_holds(target.term()) {
            return None;
        }
        let latches = &target.state().latches;
        let writers = Some(latches.writers(ReadKeys::Listed(keys)))
            .filter(|it| it.is_empty() || planted!("cached-get-skips-writers"))?;
        // The generation is odd while the range's metadata changes. No metadata is cached for an odd generation, so the
        // get then falls back to a read thread.
        let generation = replica.metadata_generation();
        let metadata = target.state().metadata.get(generation)?;
        let (mut values, mut room) = (Vec::with_capacity(keys.len()), bytes_max);
        for key in keys {
            let value = rangedb_mvcc::get_cached(&*self.engine, &metadata.tombstones, key)?;
            // Only the oracle knows whether a value has expired.
            if value.as_ref().is_some_and(|value| value.expiry.is_some()) {
                return None;
            }
            room = room.checked_sub(value.as_ref().map_or(0, |value| value.bytes.len()))?;
            values.push(value);
        }
        let is_ordered = independent || keys.len() == 1 || latches.had_no_writers_since(writers);
        let is_confirmed = replica.metadata_generation() == generation
            && replica.lease_holds(target.term())
            && target.is_current();
        (is_ordered && is_confirmed).then_some(values)
    }
}

fn count_cached(gets: u64) {
    metrics::CACHED_GETS.inc_by(gets);
    metrics::CONFIRMED.with_label_values(&["lease"]).inc_by(gets);
}

/// Tells the engine that `keys` keys were read from `start` on, so that they may enter the version cache. Blocks on the
/// engine.
pub(super) fn report_read(engine: &dyn Engine, target: &Target, start: &[u8], keys: usize) {
    let rest = bounds(&Span { start: start.to_vec(), end: target.span().end.clone() });
    // A failure to fill the cache does not fail the read. The engine has recorded any damage.
    if let Err(error) = engine.cache_versions(&rest.lower, &rest.upper, keys) {
        tracing::debug!(%error, "could not load keys into the version cache");
    }
}

/// As [`report_read`], for a page of a scan. Reverse scans are left out, because they do not use the version cache.
pub(super) fn report_page(
    engine: &dyn Engine,
    target: &Target,
    page: &Page,
    options: &ScanOptions,
) {
    if let Some(first) = page.entries.first().filter(|_| !options.reverse) {
        report_read(engine, target, &first.key, page.count);
    }
}
