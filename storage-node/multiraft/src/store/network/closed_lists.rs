//! Receives the timestamps that a node closes for many ranges at once: see `docs/internals/closed-timestamps.md`.
//!
//! A message for each range and second would make idle ranges expensive. So each sending node, this one included, has a
//! *list* of ranges that it leads, and one timestamp, the *floor*, that is closed in all of them. An update raises the
//! floor, and names only the ranges that enter or leave the list.
//!
//! Invariant: an update changes the list before it raises the floor, so a range that leaves never gets the new floor.

use crate::store::Store;
use crate::store::replicas::closed_timestamps::{ClosedFloor, ClosedTimestamp, Listing};
use crate::transport::Attachment;
use parking_lot::Mutex;
use rangedb_proto::internal::v1::ClosedTimestampUpdate;
use rangedb_types::{NodeId, RangeId, Timestamp};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// The floors of the nodes' lists. The members of a list are not stored here: each listed replica has a [`Listing`]
/// that points to the shared floor.
#[derive(Default)]
pub struct ClosedLists {
    state: Mutex<Lists>,
    /// The counter behind [`Store::closed_timestamp_changes`].
    changes: AtomicU64,
}

#[derive(Default)]
struct Lists {
    /// For each sending node, the support epoch in which it began its present list, and the floor of that list.
    present: HashMap<NodeId, (u64, Weak<ClosedFloor>)>,
    /// The floors of all lists of other nodes, including earlier lists that some replica still refers to.
    remote: Vec<Weak<ClosedFloor>>,
}

impl ClosedLists {
    /// Increments the counter that [`Store::closed_timestamp_changes`] returns.
    pub(crate) fn count_change(&self) {
        self.changes.fetch_add(1, Ordering::SeqCst);
    }
}

impl Store {
    /// Sends an update of closed timestamps to the node `to`. An update for this node is applied at once.
    pub fn send_closed_timestamps(&self, to: NodeId, update: ClosedTimestampUpdate) {
        if to == self.shared.node_id {
            self.update_closed_timestamps(to, &update);
        } else {
            self.shared.sender.attach(vec![(to, Attachment::ClosedTimestamps(update))]);
        }
    }

    pub(crate) fn update_closed_timestamps(&self, from: NodeId, update: &ClosedTimestampUpdate) {
        let (lists, timestamp) = (&self.shared.closed_lists, Timestamp(update.version));
        let Lists { present, remote } = &mut *lists.state.lock();
        if update.is_first {
            present.insert(from, (update.support_epoch, Weak::new()));
        }
        let Some((_, known)) = present.get_mut(&from).filter(|it| it.0 == update.support_epoch)
        else {
            return;
        };
        let is_remote = from != self.shared.node_id;
        let floor = known.upgrade().unwrap_or_else(|| {
            let floor = Arc::<ClosedFloor>::default();
            *known = Arc::downgrade(&floor);
            remote.retain(|floor| floor.strong_count() > 0);
            remote.extend(is_remote.then(|| Arc::downgrade(&floor)));
            floor
        });
        let listed = update.listed.iter().chain(&update.unlisted_ranges).map(|it| &it.range_id);
        if listed.chain(&update.unlisted_range_ids).next().is_some() {
            lists.count_change();
        }
        // Only an update from another node marks the replicas as changed. This node closes timestamps anew for its
        // changed ranges, so marking them after its own update would cause yet another update.
        let replica = |range_id: u64| self.replica(RangeId(range_id));
        let mark = |handle: &crate::store::ReplicaHandle| is_remote.then(|| handle.mark_changed());
        for handle in update.unlisted_range_ids.iter().copied().filter_map(replica) {
            let is_ours = |listing: &mut Listing| Arc::ptr_eq(&listing.floor, &floor);
            handle.closed_timestamps().unlist(handle.applied_index(), is_ours);
            mark(&handle);
        }
        for range in &update.listed {
            let Some(handle) = replica(range.range_id) else { continue };
            let listing =
                Listing { floor: Arc::clone(&floor), term: range.term, index: range.index };
            handle.closed_timestamps().list(listing, handle.applied_index());
            mark(&handle);
        }
        for range in &update.unlisted_ranges {
            let Some(handle) = replica(range.range_id) else { continue };
            let closed = ClosedTimestamp { timestamp, index: range.index };
            handle.closed_timestamps().add(closed, handle.applied_index());
            lists.count_change();
        }
        floor.raise(timestamp);
    }

    /// A counter that stays the same while closed timestamps advance only by floors, each of which a node closes for a
    /// whole list of ranges.
    ///
    /// The counter grows when a range enters or leaves a list, gets a closed timestamp of its own, or installs a
    /// snapshot. A change of a list is counted before its floor rises.
    pub fn closed_timestamp_changes(&self) -> u64 {
        // Taking the lock waits for an update that has incremented the counter and is still changing its list.
        let _lists = self.shared.closed_lists.state.lock();
        self.shared.closed_lists.changes.load(Ordering::SeqCst)
    }

    /// The oldest of the timestamps that other nodes have closed for whole lists of ranges. Only lists that contain a
    /// range with a replica on this node count.
    pub fn lowest_closed_floor(&self) -> Option<Timestamp> {
        let lists = self.shared.closed_lists.state.lock();
        let floors = lists.remote.iter().filter_map(Weak::upgrade);
        floors.map(|floor| floor.get()).filter(|floor| !floor.is_zero()).min()
    }
}
