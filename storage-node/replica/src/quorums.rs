//! The choice of the followers that get new entries without delay (`core/bulk_appends.rs`).
//!
//! All leaders of a node whose ranges are on the same nodes share one choice, so each other node gets one frame for all
//! these ranges, and syncs once. A choice only decides which appends are delayed, so a bad one costs time but never
//! safety.

use parking_lot::Mutex;
use rangedb_types::{MonotonicTime, NodeId, RangeDescriptor};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

/// A choice of fast followers, stored as the nodes outside it: those that lacked an entry when it was committed.
#[derive(Clone)]
pub struct Quorum {
    pub outside: Arc<[NodeId]>,
}

/// Compares by identity: two quorums that were chosen separately differ even if they have the same nodes.
impl PartialEq for Quorum {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.outside, &other.outside)
    }
}

/// The quorum for each set of members whose ranges were written in the current period. A period is identified by its
/// end time, and a new period discards all quorums.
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

    /// Replaces the choice of fast followers by `new` only if it is still `used` (compare-and-swap). Without that
    /// check, late commits of entries that were sent under an earlier choice would bring that choice back.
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

/// A hash of the nodes and roles of a range's members, independent of their order.
fn hash_members(range: &RangeDescriptor) -> u64 {
    range.replicas.iter().fold(0, |all, member| {
        let mut hasher = DefaultHasher::new();
        (member.node_id, member.role).hash(&mut hasher);
        all ^ hasher.finish()
    })
}
