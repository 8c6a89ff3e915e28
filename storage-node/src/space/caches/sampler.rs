//! Chooses the entries to evict, without an order of all entries.
//!
//! Pure. A cursor visits the key space in blocks. The entries of a block are compared with a sample of those that were
//! visited before, which represents the whole key space: only entries among the lowest ranks of the sample are chosen.
//! So a block of entries that are in use is left as it is. The idea is that of the sampled eviction of Redis; here the
//! sample comes from neighbouring keys, which are cheap to read.

use std::collections::VecDeque;

/// The sample has at most this many entries. They are spread over one visit of the whole key space.
const SAMPLES_MAX: usize = 4096;
/// Nothing is chosen before the sample has this many entries, or the whole key space was visited.
const SAMPLES_MIN: usize = 1024;
/// Entries are chosen among the lowest ranks that together have one of so many parts of the bytes. More parts are more
/// accurate, but more entries must be visited for each that is evicted.
pub(super) const PARTS: u64 = 4;

/// An entry that was visited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    /// Entries with lower ranks are evicted first. `None`: the entry is never evicted.
    pub(super) rank: Option<u64>,
    /// Of key and value.
    pub(super) bytes: u64,
}

/// An entry that was visited and not evicted.
struct Sample {
    /// How many entries had been visited.
    visit: u64,
    rank: u64,
    bytes: u64,
}

/// Chooses entries of one key space.
#[derive(Default)]
pub(super) struct EvictionSampler {
    samples: VecDeque<Sample>,
    /// Entries that were visited so far.
    visited: u64,
    /// Entries that were visited since one had a rank.
    since_ranked: u64,
}

impl EvictionSampler {
    /// Chooses among the next entries in key order, of `keys` in the whole key space, until `needed_bytes` are free.
    /// Returns their indexes in ascending order.
    pub(super) fn choose(
        &mut self,
        entries: &[Candidate],
        keys: u64,
        needed_bytes: u64,
    ) -> Vec<usize> {
        let keys = keys.max(1);
        // Whatever is older was visited again since.
        while self.samples.front().is_some_and(|sample| sample.visit + keys < self.visited) {
            self.samples.pop_front();
        }
        let is_ready = self.samples.len() >= SAMPLES_MIN || self.visited >= keys;
        let chosen = if is_ready { self.lowest_ranks(entries, needed_bytes) } else { Vec::new() };
        // Until the sample can be used it takes every entry, then so many that it lasts for the whole key space.
        let every = if is_ready { keys.div_ceil(SAMPLES_MAX as u64) } else { 1 };
        for (at, entry) in entries.iter().enumerate() {
            self.visited += 1;
            self.since_ranked += 1;
            let Some(rank) = entry.rank else { continue };
            self.since_ranked = 0;
            if self.visited.is_multiple_of(every) && chosen.binary_search(&at).is_err() {
                self.samples.push_back(Sample { visit: self.visited, rank, bytes: entry.bytes });
            }
        }
        while self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
        chosen
    }

    /// True if no entry of the whole key space can be evicted.
    pub(super) const fn is_exhausted(&self, keys: u64) -> bool {
        self.since_ranked >= keys
    }

    fn lowest_ranks(&self, entries: &[Candidate], needed_bytes: u64) -> Vec<usize> {
        let Some(rank_max) = self.rank_max() else { return Vec::new() };
        let ranked = entries.iter().enumerate().filter_map(|(at, entry)| Some((entry.rank?, at)));
        let mut lowest: Vec<_> = ranked.filter(|(rank, _)| *rank <= rank_max).collect();
        lowest.sort_unstable();
        let (mut chosen, mut free_bytes) = (Vec::new(), 0);
        for (_, at) in lowest {
            if free_bytes >= needed_bytes {
                break;
            }
            free_bytes += entries[at].bytes;
            chosen.push(at);
        }
        chosen.sort_unstable();
        chosen
    }

    /// The rank up to which the sample has one part of its bytes; `None` if the sample is empty.
    fn rank_max(&self) -> Option<u64> {
        let mut ranks: Vec<_> = self.samples.iter().map(|it| (it.rank, it.bytes)).collect();
        ranks.sort_unstable();
        let part = ranks.iter().map(|(_, bytes)| bytes).sum::<u64>() / PARTS;
        let mut bytes_before = 0;
        let reaches = |(_, bytes): &&(u64, u64)| {
            bytes_before += bytes;
            bytes_before >= part
        };
        ranks.iter().find(reaches).map(|(rank, _)| *rank)
    }
}

#[cfg(test)]
mod tests;
