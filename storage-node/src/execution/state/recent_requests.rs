//! The request ids of the latest writes that this node has proposed, in all its ranges.
//!
//! A proxy may repeat any request, unchanged. This table proves that a write is no such copy, so that it needs no search
//! in the engine. It knows nothing of other leaders: the lookup floor of the timestamp gate covers those.
//!
//! Invariant: a request that was added is in its shard, or its version is at or below the shard's floor. That version is
//! above the `seen_version` of every copy.

use foldhash::fast::FixedState;
use parking_lot::Mutex;
use rangedb_host::fault_point;
use rangedb_types::{RequestId, Timestamp};
use std::collections::HashSet;
use std::hash::BuildHasher as _;

const SHARDS: usize = 16;
/// Fills a hash table of 16,384 slots. A node thus knows at least its last 229,000 writes, in at most 4.5 MiB.
const GENERATION_IDS_MAX: usize = 14_336;

#[derive(Default)]
pub struct RecentRequests {
    shards: [Mutex<Shard>; SHARDS],
}

#[derive(Default)]
struct Shard {
    current: Generation,
    previous: Generation,
    /// The greatest version of a forgotten request.
    floor: Timestamp,
}

/// Requests that are forgotten together.
#[derive(Default)]
struct Generation {
    /// A collision only costs a search.
    hashes: HashSet<u64, FixedState>,
    newest: Timestamp,
}

impl RecentRequests {
    /// False if this node has certainly not proposed the request.
    pub fn may_contain(&self, id: RequestId, seen_version: Timestamp) -> bool {
        let (shard, hash) = self.locate(id);
        let Shard { current, previous, floor } = &*shard.lock();
        seen_version < *floor || current.hashes.contains(&hash) || previous.hashes.contains(&hash)
    }

    /// Adds a request that is about to be proposed with this timestamp. The caller holds its latch.
    pub fn add(&self, id: RequestId, version: Timestamp) {
        let forgets_early = fault_point!(refuse "request ids are forgotten");
        let (shard, hash) = self.locate(id);
        let Shard { current, previous, floor } = &mut *shard.lock();
        if current.hashes.len() >= GENERATION_IDS_MAX || forgets_early {
            *floor = previous.newest.max(*floor);
            previous.hashes.clear();
            std::mem::swap(current, previous);
        }
        current.hashes.insert(hash);
        current.newest = current.newest.max(version);
    }

    fn locate(&self, id: RequestId) -> (&Mutex<Shard>, u64) {
        let hash = foldhash::quality::FixedState::default().hash_one(id);
        (&self.shards[hash as usize % SHARDS], hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_added_request_is_ruled_out_and_memory_is_bounded() {
        let (recent, count) = (RecentRequests::default(), 3 * (SHARDS * GENERATION_IDS_MAX) as u64);
        let may_contain = |id: u64, seen| recent.may_contain(RequestId(id.into()), Timestamp(seen));
        for id in 1..=count {
            assert!(!may_contain(id, id.saturating_sub(200_000)), "{id} is new");
            recent.add(RequestId(id.into()), Timestamp(id));
        }
        assert!((1..=count).all(|id| may_contain(id, id - 1)));
        for shard in &recent.shards {
            let Shard { current, previous, floor } = &*shard.lock();
            assert!(!floor.is_zero());
            assert!(
                current.hashes.capacity().max(previous.hashes.capacity()) <= GENERATION_IDS_MAX
            );
        }
    }
}
