//! Receives the closed timestamps of ranges that other nodes lead.

use rangedb_multiraft::store::Store;
use rangedb_multiraft::store::closed_timestamps::ClosedTimestamp;
use rangedb_proto::internal::v1::{ClosedRange, ClosedTimestamps};
use rangedb_replica::QuiescePoint;
use rangedb_types::{RangeId, Timestamp};

/// Stores the closed timestamps of a message. Returns the quiescent ranges at whose point this node agrees.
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

/// True if this replica is quiescent at the same term and index as its leader, which has confirmed nothing. If the two
/// are a majority, no other leader was elected, and the timestamp is closed. Otherwise the leader counts the answers.
fn add_quiescent(store: &Store, version: Timestamp, range: &ClosedRange) -> bool {
    let Some(handle) = store.replica(RangeId(range.range_id)) else { return false };
    let point = QuiescePoint { term: range.term, index: range.index };
    let Some(quiescence) = handle.quiescence().filter(|it| !it.is_leader && it.point == point)
    else {
        return false;
    };
    if quiescence.followers_needed <= 1 {
        let closed = ClosedTimestamp { timestamp: version, index: range.index };
        handle.closed_timestamps().add(closed, handle.applied_index());
    }
    true
}
