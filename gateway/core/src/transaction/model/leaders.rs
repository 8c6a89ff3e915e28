//! The leaders of ranges: the first node leads until it is paused, and the second one replaces it.
//!
//! Invariants: a range's leader is replaced at most once; the replaced leader does not notice it by itself, and its
//! state does not change.

use super::gateway::{FIRST, SECOND, range};
use super::store::Store;
use rangedb_storage_node::execution::RequestError;
use rangedb_types::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The role of a node for a range.
pub(super) enum Role {
    Leader,
    Follower,
    /// The node still considers itself the leader, and has this state.
    Replaced(Store),
}

#[derive(Default, Hash)]
pub(super) struct Leaders {
    /// For each range, the state of the first leader when it was replaced.
    replaced: BTreeMap<u64, Store>,
}

impl Leaders {
    pub(super) fn role(&self, node: NodeId, range: u64) -> Role {
        match self.replaced.get(&range) {
            Some(seen) if node == FIRST => Role::Replaced(seen.clone()),
            None if node != FIRST => Role::Follower,
            _ => Role::Leader,
        }
    }

    /// Replaces the first leader, which has applied everything in the store.
    pub(super) fn replace(&mut self, id: u64, store: &Store) {
        let before = self.replaced.insert(id, store.within(&range(id, true).span));
        assert!(before.is_none(), "a range's leader is replaced at most once");
    }

    pub(super) fn may_be_replaced(&self, range: u64) -> bool {
        !self.replaced.contains_key(&range)
    }

    /// The answer of a node that does not lead.
    pub(super) fn not_leader(&self, id: u64) -> RequestError {
        let leader = if self.replaced.contains_key(&id) { SECOND } else { FIRST };
        let range = range(id, true);
        RequestError::NotLeader {
            leader: range.replica_on(leader).copied(),
            range: Arc::new(range),
        }
    }
}
