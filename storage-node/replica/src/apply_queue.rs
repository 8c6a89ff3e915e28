//! Limits the committed entries that wait for the apply threads. Pure.
//!
//! raft-rs returns committed entries as fast as they are committed, even while the engine stalls. Entries that
//! exceed the budget are deferred: they stay in the log, and are read again once earlier ones are applied.

use raft::eraftpb::Entry;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The memory of an entry besides its data.
const ENTRY_OVERHEAD_BYTES: u64 = 128;

/// The memory that all replicas of a node may use for entries on their way to the engine. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ApplyBudget {
    used: Arc<AtomicU64>,
    bytes_max: u64,
}

impl ApplyBudget {
    pub fn new(bytes_max: u64) -> Self {
        Self { used: Arc::default(), bytes_max }
    }

    pub fn used_bytes(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    fn free_bytes(&self) -> u64 {
        self.bytes_max.saturating_sub(self.used_bytes())
    }
}

/// The entries of one replica that were handed over to the apply threads, and are not applied yet.
///
/// Invariant: an empty queue accepts one entry even if the budget is exhausted, so that busy replicas cannot starve the
/// others.
#[derive(Debug)]
pub(super) struct ApplyQueue {
    budget: ApplyBudget,
    /// The last index and the size of each batch.
    batches: VecDeque<(u64, u64)>,
}

impl ApplyQueue {
    pub fn new(budget: ApplyBudget) -> Self {
        Self { budget, batches: VecDeque::new() }
    }

    /// Adds as many of the next entries as the budget allows, and returns their number.
    pub fn add(&mut self, entries: &[Entry]) -> usize {
        let free = self.budget.free_bytes();
        let (mut count, mut bytes) = (0, 0);
        for entry in entries {
            let is_only_one = count == 0 && self.batches.is_empty();
            let total = bytes + memory_bytes(entry);
            if total > free && !is_only_one {
                break;
            }
            (count, bytes) = (count + 1, total);
        }
        if count > 0 {
            self.batches.push_back((entries[count - 1].index, bytes));
            self.budget.used.fetch_add(bytes, Ordering::Relaxed);
        }
        count
    }

    /// True if at least one more entry can be added.
    pub fn has_capacity(&self) -> bool {
        self.batches.is_empty() || self.budget.free_bytes() > 0
    }

    /// Releases the budget of all batches up to the applied index.
    pub fn release_applied(&mut self, index: u64) {
        while let Some((_, bytes)) = self.batches.pop_front_if(|(last, _)| *last <= index) {
            self.budget.used.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    /// Releases the budget of all batches: they will not be applied.
    pub fn clear(&mut self) {
        self.release_applied(u64::MAX);
    }
}

impl Drop for ApplyQueue {
    fn drop(&mut self) {
        self.clear();
    }
}

fn memory_bytes(entry: &Entry) -> u64 {
    (entry.data.len() + entry.context.len()) as u64 + ENTRY_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, bytes: usize) -> Entry {
        Entry { index, data: vec![0; bytes].into(), ..Entry::default() }
    }

    #[test]
    fn entries_respect_the_budget_but_one_is_always_accepted() {
        let budget = ApplyBudget::new(2000);
        let mut one = ApplyQueue::new(budget.clone());
        let mut other = ApplyQueue::new(budget.clone());
        assert_eq!(one.add(&[entry(11, 500), entry(12, 500), entry(13, 500), entry(14, 500)]), 3);
        assert!(one.add(&[entry(14, 500)]) == 0 && other.has_capacity());
        let large = other.add(&[entry(11, 9000), entry(12, 1)]);
        assert_eq!(large, 1, "otherwise it would never be applied");
        assert!(budget.used_bytes() > 9000 && !other.has_capacity());
        one.release_applied(12);
        assert!(!one.has_capacity(), "the batch is applied only partly");
        one.release_applied(13);
        assert!(one.has_capacity());
        other.clear();
        assert_eq!(one.add(&[entry(14, 500)]), 1);
        drop(one);
        assert_eq!(budget.used_bytes(), 0);
    }
}
