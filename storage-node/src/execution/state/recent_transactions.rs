//! The transactions that may have write records in a range, in the memory of its leader.
//!
//! Proves that a transaction has neither a version nor a rollback record in the range, so that its first write needs no
//! search for such records.
//!
//! Invariant: the id of every transaction with a write record is at or below the floor, or in the set. A step adds its
//! id before it proposes a record. The floor begins at a timestamp that was fetched under the leadership and the
//! bounds, which is above the id of every transaction that wrote before, and rises to each id that leaves the set.

use parking_lot::Mutex;
use rangedb_multiraft::store::Leadership;
use rangedb_mvcc::BudgetShare;
use rangedb_types::Timestamp;
use std::collections::BTreeSet;

/// The memory of an id in the set.
const ID_BYTES: usize = 20;

/// The ids of the transactions that have recently written to one range.
pub struct RecentTransactions {
    recent: Mutex<Recent>,
    share: BudgetShare,
}

#[derive(Default)]
struct Recent {
    /// The leadership for which the floor and the ids hold: its term, and the version of the range's bounds.
    owner: (u64, u64),
    /// True once `floor` includes a timestamp that was fetched under this leadership. Until then, any transaction may
    /// have written under an earlier leader.
    has_floor: bool,
    floor: Timestamp,
    ids: BTreeSet<Timestamp>,
    /// The greatest transaction id at the last call of `trim`. The next call forgets all ids up to this one.
    trimmed_next: Timestamp,
}

impl RecentTransactions {
    pub fn new(share: BudgetShare) -> Self {
        Self { recent: Mutex::default(), share }
    }

    /// Starts the tracking for a leadership, unless it has started already. `fetched` must have been fetched under this
    /// leadership, so that it is above the id of every transaction that wrote before.
    pub fn init_floor(&self, leadership: Leadership, fetched: Timestamp) {
        let mut recent = self.recent.lock();
        if recent.enter(leadership) && !recent.has_floor {
            (recent.has_floor, recent.floor) = (true, recent.floor.max(fetched));
        }
    }

    /// True if the transaction certainly has no write record in the range.
    pub fn is_new(&self, leadership: Leadership, id: Timestamp) -> bool {
        let mut recent = self.recent.lock();
        recent.enter(leadership)
            && recent.has_floor
            && id > recent.floor
            && !recent.ids.contains(&id)
    }

    /// Adds a transaction that is about to get a write record.
    ///
    /// Returns true if it certainly had none in the range. The check and the addition are atomic, so at most one of
    /// several concurrent attempts gets true.
    pub fn add(&self, leadership: Leadership, id: Timestamp) -> bool {
        let mut recent = self.recent.lock();
        if !recent.enter(leadership) || id <= recent.floor || !recent.ids.insert(id) {
            return false;
        }
        let ids_max = self.share.allowance() / ID_BYTES;
        while recent.ids.len() > ids_max {
            let oldest = recent.ids.pop_first().expect("the set is not empty");
            recent.floor = recent.floor.max(oldest);
        }
        self.share.set(recent.ids.len() * ID_BYTES);
        recent.has_floor
    }

    /// Forgets the transaction ids that were already present at the previous call, so that an idle range holds none.
    /// All transactions up to the greatest forgotten id then count as possibly having written.
    pub fn trim(&self) {
        let mut recent = self.recent.lock();
        recent.floor = recent.floor.max(recent.trimmed_next);
        let above = recent.floor.next();
        recent.ids = recent.ids.split_off(&above);
        recent.trimmed_next = recent.ids.last().copied().unwrap_or_default();
        self.share.set(recent.ids.len() * ID_BYTES);
    }
}

impl Recent {
    /// Resets the state if `leadership` has a newer term or newer bounds than the one for which the ids were collected.
    /// Returns false if `leadership` is outdated.
    fn enter(&mut self, leadership: Leadership) -> bool {
        let owner = (leadership.term, leadership.epoch.version);
        if owner > self.owner {
            *self = Self { owner, ..Self::default() };
        }
        owner == self.owner
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_mvcc::NodeBudget;
    use rangedb_types::Epoch;

    const LEADER: Leadership = Leadership { term: 7, epoch: Epoch { version: 3, conf_version: 1 } };

    #[test]
    fn a_transaction_is_new_at_most_once() {
        const IDS_MAX: usize = 30_000;
        let budget = NodeBudget::new(IDS_MAX * ID_BYTES * 8 / 3);
        let recent = RecentTransactions::new(budget.share());
        let is_new = |id: usize| recent.is_new(LEADER, Timestamp(id as u64));
        assert!(!is_new(20), "there is no floor");
        recent.init_floor(LEADER, Timestamp(10));
        assert!(!is_new(10) && is_new(11));
        let added = 12..20 + IDS_MAX;
        for id in added.clone() {
            assert!(recent.add(LEADER, Timestamp(id as u64)));
            assert!(!recent.add(LEADER, Timestamp(id as u64)));
        }
        for ids_left in [IDS_MAX, IDS_MAX, 0] {
            assert_eq!(recent.recent.lock().ids.len(), ids_left);
            assert_eq!(budget.used_bytes(), ids_left * ID_BYTES);
            assert!(!added.clone().any(is_new) && is_new(added.end));
            recent.trim();
        }
        assert!(!recent.is_new(Leadership { term: 8, ..LEADER }, Timestamp::MAX));
        assert!(!is_new(added.end), "the term is over");
    }
}
