//! Receives the closed timestamps of ranges that other nodes lead.

use rangedb_multiraft::store::Store;
use rangedb_multiraft::store::closed_timestamps::ClosedTimestamp;
use rangedb_proto::internal::v1::{ClosedRange, ClosedTimestamps};
use rangedb_types::{RangeId, Timestamp};

/// Stores the closed timestamps of a message. Returns the quiescent ranges whose timestamp was accepted.
pub fn receive(store: &Store, message: &ClosedTimestamps) -> Vec<u64> {
    let version = Timestamp(message.version);
    for range in &message.ranges {
        if let Some(handle) = store.replica(RangeId(range.range_id)) {
            let closed = ClosedTimestamp { timestamp: version, index: range.index };
            handle.closed_timestamps().add(closed, handle.applied_index());
        }
    }
    let accepted = message.quiescent.iter().filter(|range| add_quiescent(store, version, range));
    accepted.map(|range| range.range_id).collect()
}

/// Stores the closed timestamp of a quiescent range. Its leader has confirmed nothing; this replica's own quiescence at
/// the same term and index shows that no other leader was elected.
fn add_quiescent(store: &Store, version: Timestamp, range: &ClosedRange) -> bool {
    let Some(handle) = store.replica(RangeId(range.range_id)) else { return false };
    let agrees = handle.quiescence().is_some_and(|quiescence| {
        !quiescence.is_leader
            && quiescence.point.term == range.term
            && quiescence.point.index == range.index
    });
    if agrees {
        let closed = ClosedTimestamp { timestamp: version, index: range.index };
        handle.closed_timestamps().add(closed, handle.applied_index());
    }
    agrees
}
