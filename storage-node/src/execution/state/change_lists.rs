//! Keeps the lists of changes that readers of histories have not finished, so that a search serves all their pages.
//!
//! Dropping or shortening a list is always correct: the next page then searches again. A page takes its list out of the
//! table, so no lock is held while the engine is read.

use parking_lot::Mutex;
use rangedb_mvcc::history::{ChangeList, HistoryPage, HistoryQuery};
use rangedb_mvcc::{BudgetShare, NodeBudget};
use rangedb_types::{RangeId, ReplicaId};

/// Further lists are not kept.
const LISTS_MAX: usize = 4_096;
/// A list is dropped when it was not used during so many calls of [`ChangeLists::trim`].
const IDLE_TRIMS_MAX: u32 = 6;

/// The replica that has made a list, and its bounds then. No other one uses the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListOwner {
    pub range_id: RangeId,
    pub replica_id: ReplicaId,
    pub bounds_version: u64,
}

struct KeptList {
    owner: ListOwner,
    list: ChangeList,
    idle_trims: u32,
    _share: BudgetShare,
}

/// The lists of all replicas of a node.
#[derive(Default)]
pub struct ChangeLists {
    kept: Mutex<Vec<KeptList>>,
    budget: NodeBudget,
}

impl ChangeLists {
    pub fn new(budget_bytes: usize) -> Self {
        Self { kept: Mutex::default(), budget: NodeBudget::new(budget_bytes) }
    }

    /// The size that one more list may have.
    pub fn allowance(&self) -> usize {
        self.budget.share().allowance()
    }

    /// Removes a list from which the page of this query can be read. Those that begin earlier stay for slower readers.
    pub fn take(&self, owner: ListOwner, query: &HistoryQuery<'_>) -> Option<ChangeList> {
        let mut kept = self.kept.lock();
        let fitting = kept.iter().enumerate().filter(|(_, it)| {
            it.owner == owner && it.list.spans() == query.spans && it.list.contains(query.position)
        });
        let (at, _) = fitting.max_by_key(|(_, it)| it.list.first_version())?;
        Some(kept.swap_remove(at).list)
    }

    /// Keeps a list if it has the changes after its last `page`. That page stays in it, because a gateway without memory
    /// asks for it again.
    pub fn keep(
        &self,
        owner: ListOwner,
        mut list: ChangeList,
        query: &HistoryQuery<'_>,
        page: &HistoryPage,
    ) {
        let Some(resume) = &page.resume else { return };
        let share = self.budget.share();
        list.shrink(query.position, share.allowance());
        let mut kept = self.kept.lock();
        if list.contains(resume) && kept.len() < LISTS_MAX {
            share.set(list.size_bytes());
            kept.push(KeptList { owner, list, idle_trims: 0, _share: share });
        }
    }

    /// Drops the lists of readers that have gone.
    pub fn trim(&self) {
        self.kept.lock().retain_mut(|it| {
            it.idle_trims += 1;
            it.idle_trims <= IDLE_TRIMS_MAX
        });
    }

    #[cfg(test)]
    pub fn used_bytes(&self) -> usize {
        self.budget.used_bytes()
    }
}
