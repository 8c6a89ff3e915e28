//! The followers that get new entries at once. All leaders of a node whose ranges are on the same nodes use one choice,
//! so the other nodes get one frame for all these ranges, and sync once. A choice only decides which appends are delayed
//! (`core/bulk_appends.rs`), so a bad one costs time and nothing else.

use parking_lot::Mutex;
use rangedb_types::{MonotonicTime, NodeId, RangeDescriptor};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

/// The nodes that lacked an entry when it was committed.
#[derive(Clone)]
pub struct Quorum {
    pub outside: Arc<[NodeId]>,
}

/// Two choices differ even if they have the same nodes.
impl PartialEq for Quorum {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.outside, &other.outside)
    }
}

/// The choices of one period, at most one for each range that was written in it. The caller names a period by its end.
#[derive(Default)]
pub struct Quorums(Mutex<Choices>);

#[derive(Default)]
struct Choices {
    period: MonotonicTime,
    by_members: BTreeMap<u64, Quorum>,
}

impl Quorums {
    pub fn get(&self, range: &RangeDescriptor, period: MonotonicTime) -> Option<Quorum> {
        self.0.lock().of_period(period).get(&hash_members(range)).cloned()
    }

    /// Does nothing unless `used` is still the choice: entries that were sent under an earlier one would bring it back.
    pub fn replace(
        &self,
        range: &RangeDescriptor,
        period: MonotonicTime,
        used: Option<&Quorum>,
        new: Quorum,
    ) {
        let (members, mut choices) = (hash_members(range), self.0.lock());
        let by_members = choices.of_period(period);
        if by_members.get(&members) == used {
            by_members.insert(members, new);
        }
    }
}

impl Choices {
    fn of_period(&mut self, period: MonotonicTime) -> &mut BTreeMap<u64, Quorum> {
        if period > self.period {
            self.period = period;
            self.by_members.clear();
        }
        &mut self.by_members
    }
}

/// Of the nodes and their roles, in any order.
fn hash_members(range: &RangeDescriptor) -> u64 {
    range.replicas.iter().fold(0, |all, member| {
        let mut hasher = DefaultHasher::new();
        (member.node_id, member.role).hash(&mut hasher);
        all ^ hasher.finish()
    })
}
