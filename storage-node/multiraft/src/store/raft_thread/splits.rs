//! Adds the right range of a split to its Raft thread. See docs/ranges.md.

use super::RaftThread;
use crate::store::range_state;
use crate::transport::Inbound;
use raft::eraftpb::{Message, MessageType};
use rangedb_replica::INITIAL_POSITION;
use rangedb_replica::apply::Applier;
use rangedb_types::{MonotonicTime, RangeId, ReplicaId};
use std::collections::VecDeque;

/// Maximum number of vote requests that wait for a split to be applied on this node; the oldest are dropped first.
const PENDING_VOTES_MAX: usize = 256;

/// Vote requests for replicas that a split will create once it is applied on this node.
#[derive(Default)]
pub struct PendingVotes {
    waiting: VecDeque<Inbound>,
}

impl PendingVotes {
    /// True for a message that asks for a vote.
    pub(super) fn is_vote_request(inbound: &Inbound) -> bool {
        inbound.message.as_ref().is_some_and(|message| {
            let kind = message.get_msg_type();
            matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote)
        })
    }

    /// True if the same request of an earlier campaign of the sender is still waiting.
    pub(super) fn is_repeated(&self, inbound: &Inbound) -> bool {
        let kind = |it: &Inbound| it.message.as_ref().map(Message::get_msg_type);
        self.waiting
            .iter()
            .any(|other| is_same_sender(other, inbound) && kind(other) == kind(inbound))
    }

    /// Keeps a vote request for a replica that does not exist yet: the newest one of each sender. Other messages are
    /// dropped.
    pub(super) fn add(&mut self, inbound: Inbound) {
        if !Self::is_vote_request(&inbound) {
            return;
        }
        self.waiting.retain(|other| !is_same_sender(other, &inbound));
        if self.waiting.len() >= PENDING_VOTES_MAX {
            self.waiting.pop_front();
        }
        self.waiting.push_back(inbound);
    }

    fn take(&mut self, range_id: RangeId, to: ReplicaId) -> Vec<Inbound> {
        let (taken, kept) = std::mem::take(&mut self.waiting)
            .into_iter()
            .partition::<VecDeque<_>, _>(|inbound| inbound.range_id == range_id);
        self.waiting = kept;
        taken.into_iter().filter(|inbound| inbound.to_replica == to).collect()
    }
}

fn is_same_sender(one: &Inbound, other: &Inbound) -> bool {
    (one.range_id, one.from_replica) == (other.range_id, other.from_replica)
}

impl RaftThread {
    /// Adds the right range of a split; its state is already on disk.
    pub(super) fn adopt_split(
        &mut self,
        applier: Applier,
        campaign: bool,
        bytes: u64,
        now: MonotonicTime,
    ) -> Result<(), String> {
        let (range_id, replica_id) = (applier.descriptor.range_id, applier.replica_id);
        // A message may have created the replica before a restart.
        let stored = self.shared.log.load(replica_id).map_err(|error| error.to_string())?;
        let mut newborn = stored.is_none();
        if let Some(driver) = self.replicas.get_mut(&range_id) {
            if driver.core.replica_id > replica_id {
                // A message of the leader created a replica with a larger id, which proves that this one was removed.
                // The newer replica waits for its snapshot.
                let range = &applier.descriptor;
                return range_state::destroy(self.shared.engine.as_ref(), range, replica_id);
            }
            if driver.core.is_initialised() {
                return Err(format!("range {range_id} existed before the split that creates it"));
            }
            // The same replica, created by a message that arrived before the split was applied: it has no entries. But
            // its answers may have given a leader a lease, so it does not vote for a while, as after a restart.
            newborn = false;
            driver.stop();
            self.replicas.remove(&range_id);
        }
        let state = self.reset_log(replica_id, INITIAL_POSITION)?;
        self.adopt(applier, state, now)?;
        if let Some(driver) = self.replicas.get_mut(&range_id) {
            driver.handle.set_size(bytes);
            driver.core.start_after_split(newborn, campaign);
        }
        for inbound in self.pending_votes.take(range_id, replica_id) {
            self.handle_message(inbound, now);
        }
        Ok(())
    }
}
