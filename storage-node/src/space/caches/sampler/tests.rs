//! Eviction under a skewed load, beside an exact LRU.

use super::*;
use crate::execution::keyspaces::{Recency, SLOTS_TOTAL_MAX};
use rangedb_types::{Random as _, SeededRandom, Timestamp};
use std::collections::{BTreeMap, HashMap};

const KEYS: u32 = 20_000;
const CAPACITY: usize = 2_000;
const READS: usize = 120_000;
/// Reads between two rounds of evictions.
const ROUND: usize = 100;
const BLOCK: usize = 128;
/// Blocks that one round may visit.
const BLOCKS_MAX: usize = 64;

/// Key numbers by a Zipf distribution: number `n` is read `n` times less often than number 1.
fn zipf(seed: u64) -> Vec<u32> {
    let mut sum = 0.0;
    let sums: Vec<f64> = (1..=KEYS)
        .map(|number| {
            sum += 1.0 / f64::from(number);
            sum
        })
        .collect();
    let mut random = SeededRandom::new(seed);
    let mut next = || {
        let at = random.next_u64() as f64 / u64::MAX as f64 * sum;
        sums.partition_point(|&below| below < at).min(KEYS as usize - 1)
    };
    (0..READS).map(|_| u32::try_from(next()).unwrap()).collect()
}

/// The part of the second half of the reads that find their key.
fn hit_rate(reads: &[u32], mut read: impl FnMut(usize, u32) -> bool) -> f64 {
    let hits = reads.iter().enumerate().map(|(at, key)| read(at, *key) && at >= READS / 2);
    hits.filter(|is_hit| *is_hit).count() as f64 / (READS / 2) as f64
}

fn exact_lru(reads: &[u32]) -> f64 {
    let (mut last_uses, mut order) = (HashMap::new(), BTreeMap::new());
    hit_rate(reads, |at, key| {
        let last_use = last_uses.insert(key, at);
        if let Some(last_use) = last_use {
            order.remove(&last_use);
        }
        order.insert(at, key);
        if last_uses.len() > CAPACITY {
            let (_, oldest) = order.pop_first().unwrap();
            last_uses.remove(&oldest);
        }
        last_use.is_some()
    })
}

/// A cache in which every read that finds nothing is followed by a write. A read takes a millisecond.
#[derive(Default)]
struct SampledCache {
    versions: BTreeMap<u32, Timestamp>,
    recency: Recency,
    sampler: EvictionSampler,
    cursor: u32,
    keys_max: usize,
}

impl SampledCache {
    fn read(&mut self, at: usize, key: u32) -> bool {
        let now = Timestamp::new(1_000_000 + at as u64, 0);
        if at.is_multiple_of(ROUND) {
            self.recency.set_time(now);
            self.recency.fit(self.versions.len() as u64, SLOTS_TOTAL_MAX);
            self.keys_max = self.keys_max.max(self.versions.len());
            self.evict();
        }
        let is_hit = self.versions.contains_key(&key);
        if is_hit {
            self.recency.record_use(&key.to_be_bytes());
        } else {
            self.versions.insert(key, now);
        }
        is_hit
    }

    fn evict(&mut self) {
        for _ in 0..BLOCKS_MAX {
            let keys = self.versions.len();
            if keys <= CAPACITY {
                return;
            }
            let (behind, before) =
                (self.versions.range(self.cursor..), self.versions.range(..self.cursor));
            let block: Vec<_> = behind.chain(before).take(BLOCK).map(|(k, v)| (*k, *v)).collect();
            self.cursor = block.last().unwrap().0 + 1;
            let rank = |key: u32, version| self.recency.last_use_ms(&key.to_be_bytes(), version);
            let entries: Vec<_> = block
                .iter()
                .map(|(key, version)| Candidate { rank: Some(rank(*key, *version)), bytes: 1 })
                .collect();
            for at in self.sampler.choose(&entries, keys as u64, (keys - CAPACITY) as u64) {
                self.versions.remove(&block[at].0);
            }
        }
    }
}

fn check(reads: &[u32]) {
    let mut cache = SampledCache::default();
    let (sampled, exact) = (hit_rate(reads, |at, key| cache.read(at, key)), exact_lru(reads));
    assert!(sampled > exact - 0.05, "{sampled} instead of {exact}");
    assert!(exact > 0.5 && sampled < exact + 0.05, "{sampled}, {exact}: the load is not skewed");
    assert!(cache.keys_max <= CAPACITY + 2 * ROUND, "{} keys", cache.keys_max);
}

#[test]
fn the_hit_rate_is_close_to_that_of_an_exact_lru() {
    // Keys in an order that has nothing to do with their use.
    let scattered: Vec<u32> = zipf(1).iter().map(|key| key * 7_919 % KEYS).collect();
    check(&scattered);
}

#[test]
fn blocks_of_keys_in_use_are_not_evicted_because_they_are_visited() {
    // Neighbouring keys are used equally often.
    check(&zipf(2));
}

#[test]
fn keys_without_a_rank_are_never_chosen() {
    let mut sampler = EvictionSampler::default();
    let stays = Candidate { rank: None, bytes: 10 };
    let expires = |rank| Candidate { rank: Some(rank), bytes: 10 };
    assert!(sampler.choose(&[stays; 50], 100, 10).is_empty());
    assert!(!sampler.is_exhausted(100));
    assert!(sampler.choose(&[stays; 50], 100, 10).is_empty());
    assert!(sampler.is_exhausted(100), "new data must be refused");
    let mixed = [stays, expires(7), stays, expires(5), expires(6), expires(9)];
    let chosen: Vec<_> = (0..40).flat_map(|_| sampler.choose(&mixed, 6, 10)).collect();
    assert!(!sampler.is_exhausted(6));
    assert!(!chosen.is_empty() && chosen.iter().all(|at| *at == 3), "{chosen:?}");
}

#[test]
fn a_sample_of_former_entries_is_replaced() {
    let mut sampler = EvictionSampler::default();
    let entries = |rank| vec![Candidate { rank: Some(rank), bytes: 1 }; 100];
    for _ in 0..20 {
        sampler.choose(&entries(1), 1_000, 0);
    }
    // Everything was deleted and written again.
    let rounds = (0..40).take_while(|_| sampler.choose(&entries(50), 1_000, 10).is_empty());
    assert!(rounds.count() < 12, "nothing is evicted any more");
}
