//! Divides memory of a node among the tables that its ranges keep, whether it has one range or 100,000.
//!
//! Three quarters of a budget are open to all tables, and a table may use half of what the others leave of them (Choudhury
//! and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches"). So tables that all want more converge
//! on equal shares, and some memory stays free for the next one. The last quarter is only for small shares, so that even
//! tables that never shrink leave room for others.
//!
//! | tables that want all of 16 MiB | each gets |
//! |---|---|
//! | 1 | 6 MiB |
//! | 2 | 4 MiB |
//! | 47 | 256 KiB |
//!
//! Nothing waits for a budget, and nothing locks it. Tables that grow at the same moment can exceed it by that one step.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A small share is this part of the budget.
const SMALL_SHARE_PARTS: usize = 2_048;
/// The size of a budget that is not derived from a memory limit.
const DEFAULT_BYTES: usize = 64 << 20;

/// The memory for some tables of all ranges of a node. Clones share it.
#[derive(Clone, Debug)]
pub struct NodeBudget(Arc<Totals>);

#[derive(Debug)]
struct Totals {
    bytes_max: usize,
    used_bytes: AtomicUsize,
}

/// What one table uses of a [`NodeBudget`]. Dropping it returns the memory.
#[derive(Debug, Default)]
pub struct BudgetShare {
    budget: NodeBudget,
    bytes: AtomicUsize,
}

impl NodeBudget {
    pub fn new(bytes_max: usize) -> Self {
        Self(Arc::new(Totals { bytes_max, used_bytes: AtomicUsize::new(0) }))
    }

    /// The share of a new, empty table.
    pub fn share(&self) -> BudgetShare {
        BudgetShare { budget: self.clone(), bytes: AtomicUsize::new(0) }
    }

    pub fn used_bytes(&self) -> usize {
        self.0.used_bytes.load(Ordering::Relaxed)
    }
}

impl Default for NodeBudget {
    fn default() -> Self {
        Self::new(DEFAULT_BYTES)
    }
}

impl BudgetShare {
    /// The size that the table may have now. It falls when other tables grow, also below the present size.
    pub fn allowance(&self) -> usize {
        let bytes_max = self.budget.0.bytes_max;
        let others = self.budget.used_bytes().saturating_sub(self.bytes.load(Ordering::Relaxed));
        let free = bytes_max.saturating_sub(others);
        let open = free.saturating_sub(bytes_max / 4);
        (open / 2).max(free.min(bytes_max / SMALL_SHARE_PARTS))
    }

    /// Records the size of the table. The caller must exclude other calls for the same share.
    pub fn set(&self, bytes: usize) {
        let before = self.bytes.load(Ordering::Relaxed);
        if bytes != before {
            self.bytes.store(bytes, Ordering::Relaxed);
            self.budget.0.used_bytes.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
        }
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: usize = 16 << 20;

    fn shares(budget: &NodeBudget, count: usize) -> Vec<BudgetShare> {
        (0..count).map(|_| budget.share()).collect()
    }

    #[test]
    fn tables_that_all_want_more_get_equal_shares() {
        for (count, expected) in [(1, 6 << 20), (2, 4 << 20), (47, 256 << 10)] {
            let shares = shares(&NodeBudget::new(BYTES), count);
            for share in shares.iter().cycle().take(2_000 * count) {
                share.set(share.allowance());
            }
            for share in &shares {
                assert!(share.allowance().abs_diff(expected) < expected / 100, "{share:?}");
            }
        }
    }

    #[test]
    fn tables_that_never_shrink_leave_small_shares_and_stay_within_the_budget() {
        let budget = NodeBudget::new(BYTES);
        let shares = shares(&budget, 100_000);
        shares.iter().for_each(|share| share.set(share.allowance()));
        assert_eq!(budget.used_bytes(), BYTES);
        assert_eq!([500, 99_999].map(|at| shares[at].allowance()), [8 << 10, 0]);
        drop(shares);
        assert_eq!(budget.used_bytes(), 0);
    }
}
