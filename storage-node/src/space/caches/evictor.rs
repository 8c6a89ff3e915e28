//! Removes keys of one key space until enough bytes are free.
//!
//! Invariant: a key is removed only if its newest version is still the one that was visited, and no transaction has
//! locked it. `TransactionStep::RemoveValues` checks both.

use super::live_sizes::MeasuredPart;
use super::sampler::{Candidate, EvictionSampler, PARTS};
use crate::execution::LocalReplicas;
use crate::execution::concurrent::run_concurrently;
use crate::execution::keyspaces::{Eviction, Keyspace, metrics};
use crate::space::remover::{KEYS_PER_PROPOSAL, KeyRemover, PROPOSALS_MAX};
use bytes::Bytes;
use rangedb_engine::Engine;
use rangedb_host::blocking;
use rangedb_mvcc::live_size::{LiveEntry, RangeContents, live_page};
use rangedb_types::{RangeDescriptor, RangeId, Span, Timestamp};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The entries that are visited together, from this many ranges.
const ENTRIES_MIN: u64 = 256;
const ENTRIES_MAX: u64 = 16 << 10;
const RANGES_MAX: usize = 8;
/// After this time the sizes are measured again before more keys are removed.
const ROUND_MAX: Duration = Duration::from_millis(300);

/// The position in one range.
#[derive(Clone, Debug, Default)]
struct Cursor {
    /// The next key to visit; empty: the first one.
    next: Vec<u8>,
    /// How often the whole range was visited. Ranges that were visited less often come first.
    laps: f64,
}

/// A visited entry, and the range that has it.
struct Visited {
    range: Arc<RangeDescriptor>,
    key: Vec<u8>,
    version: Timestamp,
    candidate: Candidate,
}

/// One proposal.
struct Removal {
    range: Arc<RangeDescriptor>,
    /// Keys with the versions that were visited.
    values: Vec<(Bytes, Timestamp)>,
    /// Of keys and values.
    bytes: u64,
}

/// Evicts the keys of one key space.
#[derive(Default)]
pub(super) struct Evictor {
    /// The kind of the sampled ranks.
    eviction: Eviction,
    sampler: EvictionSampler,
    cursors: HashMap<RangeId, Cursor>,
}

/// A block of neighbouring keys to visit.
struct Block {
    range: Arc<RangeDescriptor>,
    span: Span,
    /// The average size of an entry. It counts for long values, which are not read.
    entry_bytes: u64,
}

impl Evictor {
    /// Starts anew if the kind of eviction has changed, because the ranks of two kinds cannot be compared.
    pub(super) fn set_eviction(&mut self, eviction: Eviction) {
        if self.eviction != eviction {
            *self = Self { eviction, ..Self::default() };
        }
    }

    /// Removes keys of the measured parts, which are ordered by range id, until `excess_bytes` are free. False if none
    /// of the keys can be evicted.
    pub(super) async fn evict(
        &mut self,
        context: &KeyRemover,
        keyspace: &Arc<Keyspace>,
        parts: &[(RangeDescriptor, MeasuredPart)],
        mut excess_bytes: u64,
    ) -> bool {
        let begun = Instant::now();
        let keys: u64 = parts.iter().map(|(_, part)| part.size.keys).sum();
        let bytes: u64 = parts.iter().map(|(_, part)| part.size.bytes).sum();
        if keys == 0 {
            return true;
        }
        let find = |id: &RangeId| parts.binary_search_by_key(id, |(range, _)| range.range_id);
        self.cursors.retain(|id, _| find(id).is_ok());
        while excess_bytes > 0 && begun.elapsed() < ROUND_MAX {
            let entries = excess_bytes / (bytes / keys).max(1) * PARTS;
            let entries = entries.clamp(ENTRIES_MIN, ENTRIES_MAX);
            let visited = self.visit(context, keyspace, parts, entries).await;
            let candidates: Vec<Candidate> = visited.iter().map(|entry| entry.candidate).collect();
            let chosen = self.sampler.choose(&candidates, keys, excess_bytes);
            if self.sampler.is_exhausted(keys) {
                return false;
            }
            let free_bytes = remove(context, &visited, &chosen).await;
            if free_bytes == 0 && !chosen.is_empty() {
                // Leadership has moved, or the node is overloaded. The next round tries again.
                return true;
            }
            excess_bytes = excess_bytes.saturating_sub(free_bytes);
        }
        true
    }

    /// Visits the next entries, in the ranges that were visited least.
    async fn visit(
        &mut self,
        context: &KeyRemover,
        keyspace: &Arc<Keyspace>,
        parts: &[(RangeDescriptor, MeasuredPart)],
        entries: u64,
    ) -> Vec<Visited> {
        let blocks = self.next_blocks(parts);
        let entries_max = usize::try_from(entries).unwrap_or(usize::MAX) / blocks.len().max(1) + 1;
        let (engine, keyspace) = (Arc::clone(&context.engine), Arc::clone(keyspace));
        let replicas = Arc::clone(&context.replicas);
        let read = move || {
            let mut read = Vec::new();
            for block in &blocks {
                let entries = read_block(&*engine, &*replicas, &keyspace, block, entries_max);
                read.push((block.range.range_id, entries));
            }
            read
        };
        let read = blocking(read).catch_panic().await.unwrap_or_default();
        let mut visited = Vec::new();
        for (range_id, result) in read {
            let cursor = self.cursors.entry(range_id).or_default();
            let part = parts.iter().find(|(range, _)| range.range_id == range_id);
            let keys = part.map_or(1, |(_, part)| part.size.keys.max(1));
            match result {
                Ok((entries, resume)) => {
                    // A range of deleted keys must not stay the first one forever.
                    cursor.laps += entries.len().max(1) as f64 / keys as f64;
                    cursor.next = resume.unwrap_or_default();
                    visited.extend(entries);
                }
                Err(error) => {
                    cursor.laps += 1.0;
                    tracing::debug!(%range_id, %error, "could not read a range to evict keys");
                }
            }
        }
        visited
    }

    fn next_blocks(&mut self, parts: &[(RangeDescriptor, MeasuredPart)]) -> Vec<Block> {
        let known = self.cursors.values().map(|cursor| cursor.laps);
        // A new range begins like those that were visited least, so that it does not take all visits.
        let first_laps = known.min_by(f64::total_cmp).unwrap_or_default();
        let mut order: Vec<(f64, &(RangeDescriptor, MeasuredPart))> = Vec::new();
        for part in parts.iter().filter(|(_, part)| part.size.keys > 0) {
            let cursor = self.cursors.entry(part.0.range_id);
            let new = || Cursor { next: Vec::new(), laps: first_laps };
            let laps = cursor.or_insert_with(new).laps;
            order.insert(order.partition_point(|(other, _)| *other <= laps), (laps, part));
            order.truncate(RANGES_MAX);
        }
        let mut blocks = Vec::new();
        for (_, (range, part)) in order {
            let mut span = part.span.clone();
            let next = &self.cursors[&range.range_id].next;
            if span.contains(next) {
                span.start.clone_from(next);
            }
            let entry_bytes = part.size.bytes / part.size.keys;
            blocks.push(Block { range: Arc::new(range.clone()), span, entry_bytes });
        }
        blocks
    }
}

type BlockEntries = (Vec<Visited>, Option<Vec<u8>>);

/// Reads a block, and where the next one begins.
fn read_block(
    engine: &dyn Engine,
    replicas: &dyn LocalReplicas,
    keyspace: &Keyspace,
    block: &Block,
    entries_max: usize,
) -> rangedb_mvcc::Result<BlockEntries> {
    let range_id = block.range.range_id;
    let cursor = replicas.replica(range_id).map(|it| it.index_cursor()).unwrap_or_default();
    let snapshot = engine.snapshot();
    let tombstones = cursor.at(&*snapshot, range_id, &block.range.span)?.tombstones;
    let contents = RangeContents { snapshot: &*snapshot, tombstones: &tombstones };
    let page = live_page(contents, &block.span, entries_max)?;
    let mut visited = Vec::with_capacity(page.entries.len());
    for entry in page.entries {
        let value_bytes = entry.value_bytes.map(|bytes| (entry.key.len() + bytes) as u64);
        let bytes = value_bytes.unwrap_or(block.entry_bytes);
        let candidate = Candidate { rank: rank(keyspace, &entry), bytes };
        let LiveEntry { key, version, .. } = entry;
        visited.push(Visited { range: Arc::clone(&block.range), key, version, candidate });
    }
    Ok((visited, page.resume))
}

/// The order of evictions: by the last use, or by the expiry.
fn rank(keyspace: &Keyspace, entry: &LiveEntry) -> Option<u64> {
    match keyspace.rule.eviction {
        Eviction::None => None,
        Eviction::Lru => Some(keyspace.recency.last_use_ms(&entry.key, entry.version)),
        Eviction::Ttl => entry.expiry.map(Timestamp::physical_ms),
    }
}

/// Removes the chosen entries. Returns how many bytes were removed.
async fn remove(context: &KeyRemover, visited: &[Visited], chosen: &[usize]) -> u64 {
    let (removals, mut sum) = (removals(visited, chosen), 0);
    let work = |removal: Removal| propose(context, removal);
    run_concurrently(removals, PROPOSALS_MAX, work, |bytes: u64| sum += bytes).await;
    sum
}

/// Divides the chosen entries by range, and into proposals.
fn removals(visited: &[Visited], chosen: &[usize]) -> Vec<Removal> {
    let mut removals: Vec<Removal> = Vec::new();
    for at in chosen {
        let Visited { range, key, version, candidate } = &visited[*at];
        let fits = |last: &mut Removal| {
            last.range.range_id == range.range_id && last.values.len() < KEYS_PER_PROPOSAL
        };
        let new = || Removal { range: Arc::clone(range), values: Vec::new(), bytes: 0 };
        let mut removal = removals.pop_if(fits).unwrap_or_else(new);
        removal.values.push((Bytes::copy_from_slice(key), *version));
        removal.bytes += candidate.bytes;
        removals.push(removal);
    }
    removals
}

/// Returns how many bytes were removed.
async fn propose(context: &KeyRemover, removal: Removal) -> u64 {
    let Removal { range, values, bytes } = removal;
    let count = values.len() as u64;
    match context.remove(&range, values).await {
        Ok(removed) => {
            metrics::EVICTIONS.inc_by(removed);
            // Some keys may have been written or locked meanwhile.
            bytes * removed / count
        }
        Err(error) => {
            // Another leader removes keys of this range now, or the next round does.
            tracing::trace!(range_id = %range.range_id, %error, "keys were not evicted");
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::execution::LocalReplica as _;
    use crate::execution::keyspaces::{KeyspaceRule, SLOTS_TOTAL_MAX};
    use crate::testing::{BEGINNING, TestNode};
    use rangedb_engine::{Durability, Snapshot, WriteBatch};
    use rangedb_mvcc::live_size::live_size;
    use rangedb_mvcc::{ReadContext, get, put};
    use rangedb_types::RequestId;

    const KEYS: u64 = 200;
    const USED: u64 = 50;
    const EXCESS: u64 = 40;

    fn key(number: u64) -> Vec<u8> {
        format!("c/{number:03}").into_bytes()
    }

    #[tokio::test]
    async fn the_keys_that_were_not_used_for_the_longest_time_are_removed() {
        let node = TestNode::start();
        let rule = KeyspaceRule {
            prefix: b"c/".to_vec(),
            bytes_max: 1 << 20,
            eviction: Eviction::Lru,
            ttl_default_ms: 0,
        };
        let keyspace = Arc::new(Keyspace::new(rule));
        keyspace.recency.set_time(BEGINNING);
        keyspace.recency.fit(KEYS, SLOTS_TOTAL_MAX);
        let mut batch = WriteBatch::new();
        for number in 0..KEYS {
            let version = Timestamp::new(BEGINNING.physical_ms() - KEYS + number, 0);
            let writes = put(&key(number), b"v", 0, version, RequestId(1));
            writes.iter().for_each(|mutation| mutation.add_to(&mut batch));
        }
        node.engine.write(&batch, Durability::Buffered).unwrap();
        // The oldest versions.
        (0..USED).for_each(|number| keyspace.recency.record_use(&key(number)));

        let tombstones = rangedb_mvcc::TombstoneSet::empty();
        let measure = |snapshot: &dyn Snapshot| {
            live_size(RangeContents { snapshot, tombstones: &tombstones }, &keyspace.span).unwrap()
        };
        let size = measure(&*node.engine.snapshot());
        assert_eq!(size.keys, KEYS);
        let (prefix, span) = (keyspace.rule.prefix.clone(), keyspace.span.clone());
        let part = MeasuredPart { prefix, span, size, intent_bytes: 0, disk_bytes: None };
        let parts = [((*node.replica.descriptor()).clone(), part)];
        let context = KeyRemover {
            engine: Arc::clone(&node.engine),
            replicas: Arc::clone(&node.replicas),
            states: Arc::clone(&node.states),
            executor: Arc::clone(&node.executor),
            timestamps: node.oracle.clone(),
        };
        let excess_bytes = EXCESS * size.bytes / KEYS;
        assert!(Evictor::default().evict(&context, &keyspace, &parts, excess_bytes).await);
        let snapshot = node.engine.snapshot();
        assert_eq!(measure(&*snapshot).keys, KEYS - EXCESS);
        for number in (0..USED).chain(KEYS - USED..KEYS) {
            let value = get(&*snapshot, &tombstones, &key(number), ReadContext::LATEST).unwrap();
            assert!(value.is_some(), "key {number} was used lately");
        }
    }
}
