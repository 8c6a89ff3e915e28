//! Counts the reads of caches, and records when their keys were used.
//!
//! Scans do not count as a use of what they return, and reads that other replicas answer are not known here.

use crate::execution::keyspaces::{Eviction, Keyspace, KeyspaceTable, metrics};
use crate::execution::read::GetResult;
use bytes::Bytes;
use std::collections::HashMap;
use std::sync::Arc;

/// The gets of one message that read from key spaces with eviction.
#[derive(Default)]
pub struct CacheReads {
    /// By tag.
    gets: HashMap<u64, (Arc<Keyspace>, Vec<Bytes>)>,
}

impl CacheReads {
    /// Adds a get if its keys are in a key space with eviction. They are all in one, because ranges are split at the
    /// bounds of key spaces with a byte limit.
    pub fn add(&mut self, keyspaces: &KeyspaceTable, tag: u64, keys: &[Bytes]) {
        if let Some(keyspace) = keys.first().and_then(|key| keyspaces.find(key))
            && keyspace.is_cache()
        {
            self.gets.insert(tag, (keyspace, keys.to_vec()));
        }
    }

    /// Records the results of gets.
    pub fn record(&self, results: &[(u64, GetResult)]) {
        if self.gets.is_empty() {
            return;
        }
        for (tag, result) in results {
            let (Some((keyspace, keys)), Ok(values)) = (self.gets.get(tag), result) else {
                continue;
            };
            for (key, value) in keys.iter().zip(values) {
                if value.is_none() {
                    metrics::MISSES.inc();
                    continue;
                }
                metrics::HITS.inc();
                if keyspace.rule.eviction == Eviction::Lru {
                    keyspace.recency.record_use(key);
                }
            }
        }
    }
}
