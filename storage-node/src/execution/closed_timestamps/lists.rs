//! Computes the updates by which other nodes learn this node's closed timestamps. Does no I/O.
//!
//! Each receiver keeps a *list* of ranges that this node leads, with a log index for each, and one *floor*: a timestamp
//! that is closed in all listed ranges. An update raises the floor and names only the changes to the list, so idle
//! ranges cost nothing.
//!
//! Invariant: when an update raises the floor of a node, that node's list has no range that was unlisted here, and no
//! outdated index.

use rangedb_proto::internal::v1::{ClosedRange, ClosedTimestampUpdate};
use rangedb_types::{NodeId, RangeDescriptor, RangeId, Timestamp};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// Maximum number of ranges in one update.
const RANGES_MAX: usize = 16_384;

/// A range in which a timestamp was closed: all writes at or below that timestamp are in its Raft log at or below
/// `index`.
#[derive(Clone)]
pub(super) struct Closed {
    pub range: Arc<RangeDescriptor>,
    pub term: u64,
    pub index: u64,
}

impl Closed {
    pub fn to_wire(&self) -> ClosedRange {
        ClosedRange { range_id: self.range.range_id.get(), index: self.index, term: self.term }
    }
}

#[derive(Default)]
pub(super) struct Lists {
    listed: HashMap<RangeId, Closed>,
    /// For each node that keeps a list, the changes that it has not been sent.
    unsent: BTreeMap<NodeId, ClosedTimestampUpdate>,
}

impl Lists {
    pub fn listed(&self) -> impl Iterator<Item = &Closed> {
        self.listed.values()
    }

    /// Sets the nodes that receive this node's closed timestamps, each with the epoch of its lease promise. A node that
    /// is new, or has a new epoch, is sent all listed ranges of which it has a replica.
    pub fn set_nodes(&mut self, epochs: &HashMap<NodeId, u64>) {
        self.unsent.retain(|node_id, update| epochs.get(node_id) == Some(&update.support_epoch));
        for (&node_id, &support_epoch) in epochs {
            self.unsent.entry(node_id).or_insert_with(|| {
                let shared =
                    self.listed.values().filter(|it| it.range.replica_on(node_id).is_some());
                let listed = shared.map(Closed::to_wire).collect();
                ClosedTimestampUpdate {
                    support_epoch,
                    is_first: true,
                    listed,
                    ..Default::default()
                }
            });
        }
    }

    /// Adds a range to the lists of the nodes with its replicas. The range must not be listed already.
    pub fn list(&mut self, closed: Closed) {
        debug_assert!(
            !self.listed.contains_key(&closed.range.range_id),
            "a range is unlisted before it is listed again"
        );
        self.change(&closed.range, |update| update.listed.push(closed.to_wire()));
        self.listed.insert(closed.range.range_id, closed);
    }

    /// Stops later updates from closing timestamps in a range. Call this before [`Self::set_nodes`] in a round, so that
    /// the range is not in the complete list that a new receiver gets.
    pub fn unlist(&mut self, range_id: RangeId) {
        if let Some(closed) = self.listed.remove(&range_id) {
            self.change(&closed.range, |update| update.unlisted_range_ids.push(range_id.get()));
        }
    }

    /// Includes a range in the next update to each of its nodes only. Unlike a listed range, it is not covered by the
    /// timestamps that later updates close.
    pub fn close_once(&mut self, closed: &Closed) {
        self.change(&closed.range, |update| update.unlisted_ranges.push(closed.to_wire()));
    }

    fn change(&mut self, range: &RangeDescriptor, change: impl Fn(&mut ClosedTimestampUpdate)) {
        for member in &range.replicas {
            self.unsent.get_mut(&member.node_id).into_iter().for_each(&change);
        }
    }

    /// The updates that close `version` in all listed ranges, in the order in which they must arrive.
    pub fn take_updates(&mut self, version: Timestamp) -> Vec<(NodeId, ClosedTimestampUpdate)> {
        let mut updates = Vec::new();
        for (&node_id, unsent) in &mut self.unsent {
            let empty =
                ClosedTimestampUpdate { support_epoch: unsent.support_epoch, ..Default::default() };
            let mut last = std::mem::replace(unsent, empty.clone());
            while last.unlisted_range_ids.len() + last.listed.len() > RANGES_MAX {
                let mut part = ClosedTimestampUpdate { is_first: last.is_first, ..empty.clone() };
                last.is_first = false;
                part.unlisted_range_ids = take_part(&mut last.unlisted_range_ids);
                if part.unlisted_range_ids.is_empty() {
                    part.listed = take_part(&mut last.listed);
                }
                updates.push((node_id, part));
            }
            updates.push((node_id, ClosedTimestampUpdate { version: version.0, ..last }));
        }
        updates
    }
}

fn take_part<T>(all: &mut Vec<T>) -> Vec<T> {
    all.split_off(all.len().saturating_sub(RANGES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::{Epoch, Replica, ReplicaId, ReplicaRole, Span};

    const NODE: NodeId = NodeId(2);

    fn closed(range_id: u64) -> Closed {
        let member = Replica { replica_id: ReplicaId(1), node_id: NODE, role: ReplicaRole::Voter };
        let (range_id, epoch) = (RangeId(range_id), Epoch::default());
        let range = RangeDescriptor { range_id, span: Span::all(), epoch, replicas: vec![member] };
        Closed { range: Arc::new(range), term: 3, index: 20 }
    }

    /// For each update: whether it is the first, its unlisted and listed ranges, and its version.
    fn round(lists: &mut Lists, epoch: Option<u64>) -> Vec<(bool, usize, usize, u64)> {
        lists.set_nodes(&epoch.map(|epoch| (NODE, epoch)).into_iter().collect());
        let updates = lists.take_updates(Timestamp(9)).into_iter().map(|(_, it)| it);
        updates
            .map(|it| (it.is_first, it.unlisted_range_ids.len(), it.listed.len(), it.version))
            .collect()
    }

    #[test]
    fn a_node_gets_changes_and_the_whole_list_only_after_a_gap() {
        let mut lists = Lists::default();
        (1..=3).for_each(|id| lists.list(closed(id)));
        assert_eq!(round(&mut lists, Some(7)), [(true, 0, 3, 9)]);
        assert_eq!(round(&mut lists, Some(7)), [(false, 0, 0, 9)]);
        lists.unlist(RangeId(1));
        assert_eq!(round(&mut lists, Some(7)), [(false, 1, 0, 9)]);
        assert_eq!(round(&mut lists, Some(8)), [(true, 0, 2, 9)]);
        lists.unlist(RangeId(2));
        assert_eq!(round(&mut lists, None), []);
        assert_eq!(round(&mut lists, Some(8)), [(true, 0, 1, 9)]);
    }

    #[test]
    fn only_the_last_part_of_a_long_list_raises_the_floor() {
        let mut lists = Lists::default();
        (0..=RANGES_MAX as u64).for_each(|id| lists.list(closed(id)));
        assert_eq!(round(&mut lists, Some(7)), [(true, 0, RANGES_MAX, 0), (false, 0, 1, 9)]);
    }
}
