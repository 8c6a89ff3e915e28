//! Adds the new ranges of a split to their Raft thread. See docs/internals/ranges.md.

use super::RaftThread;
use crate::store::disk::load::log_reset;
use crate::store::disk::range_state;
use crate::store::raft_task::SplitReplica;
use crate::store::{Result, StoreError};
use crate::transport::Inbound;
use raft::eraftpb::{Message, MessageType};
use rangedb_raft_log::LogWrite;
use rangedb_replica::INITIAL_POSITION;
use rangedb_types::limits::SPLIT_KEYS_MAX;
use rangedb_types::{RangeId, ReplicaId};
use std::collections::BTreeMap;

/// Maximum number of vote requests that wait for a split to be applied on this node. Those for the oldest ranges, which
/// have the smallest ids, are dropped first.
const PENDING_VOTES_MAX: usize = 8 * SPLIT_KEYS_MAX;

/// Vote requests for replicas that a split will create once it is applied on this node.
#[derive(Default)]
pub struct PendingVotes {
    /// The newest request for each range and candidate.
    waiting: BTreeMap<(RangeId, ReplicaId), Inbound>,
}

impl PendingVotes {
    /// True for a message that asks for a vote.
    pub(super) fn is_vote_request(inbound: &Inbound) -> bool {
        inbound.message.as_ref().is_some_and(|message| {
            let kind = message.get_msg_type();
            matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote)
        })
    }

    /// True if a request of the same type (vote or pre-vote) from this candidate is already waiting, which means that
    /// the candidate has begun another campaign.
    pub(super) fn is_repeated(&self, inbound: &Inbound) -> bool {
        let kind = |it: &Inbound| it.message.as_ref().map(Message::get_msg_type);
        let earlier = self.waiting.get(&(inbound.range_id, inbound.from_replica));
        earlier.is_some_and(|earlier| kind(earlier) == kind(inbound))
    }

    /// Keeps a vote request for a replica that does not exist yet: the newest one of each sender. Other messages are
    /// dropped.
    pub(super) fn add(&mut self, inbound: Inbound) {
        if !Self::is_vote_request(&inbound) {
            return;
        }
        let key = (inbound.range_id, inbound.from_replica);
        if self.waiting.len() >= PENDING_VOTES_MAX && !self.waiting.contains_key(&key) {
            self.waiting.pop_first();
        }
        self.waiting.insert(key, inbound);
    }

    fn take(&mut self, range_id: RangeId, to: ReplicaId) -> Vec<Inbound> {
        let of_range = (range_id, ReplicaId(0))..=(range_id, ReplicaId(u64::MAX));
        let taken = self.waiting.extract_if(of_range, |_, _| true).map(|(_, inbound)| inbound);
        taken.filter(|inbound| inbound.to_replica == to).collect()
    }
}

impl RaftThread {
    /// Adds new ranges of a split, whose states are already on disk. One synced write creates all their logs.
    pub(super) fn adopt_split(&mut self, created: Vec<SplitReplica>, campaign: bool) -> Result<()> {
        let (mut logs, mut starting) = (LogWrite::default(), Vec::with_capacity(created.len()));
        for SplitReplica { applier, bytes, placeholder } in created {
            debug_assert!(
                applier.applied == INITIAL_POSITION && applier.frozen.is_none(),
                "a new range has applied no entry of its own"
            );
            let (range_id, replica_id) = (applier.descriptor.range_id, applier.replica_id);
            // A message may have created the replica before a restart.
            let stored = self.shared.log.load(replica_id)?;
            let mut newborn = stored.is_none();
            if let Some(driver) = self.replicas.get_mut(&range_id) {
                if driver.core.replica_id > replica_id {
                    // This node already has a newer replica of the range, so the one that the split creates has been
                    // removed since. Its data is deleted; the newer replica waits for a snapshot.
                    let range = &applier.descriptor;
                    range_state::destroy(self.shared.engine.as_ref(), range, replica_id)?;
                    continue;
                }
                if driver.core.is_initialised() {
                    return Err(StoreError::ExistedBeforeSplit(range_id));
                }
                // An early message has already created this replica, without entries. It may have promised a leader not
                // to vote, so its replacement stays out of elections for a while, as after a restart.
                newborn = false;
                driver.stop();
                self.replicas.remove(&range_id);
            }
            let (change, state) = log_reset(replica_id, stored, INITIAL_POSITION);
            logs.changes.push(change);
            starting.push((applier, bytes, placeholder, state, newborn));
        }
        self.write_log(logs, true)?;
        for (applier, bytes, placeholder, state, newborn) in starting {
            let (range_id, replica_id) = (applier.descriptor.range_id, applier.replica_id);
            let now = self.shared.clock.now();
            self.adopt(applier, state, now)?;
            drop(placeholder);
            if let Some(driver) = self.replicas.get_mut(&range_id) {
                driver.handle.set_size(bytes);
                driver.core.start_after_split(newborn, campaign);
            }
            for inbound in self.pending_votes.take(range_id, replica_id) {
                self.handle_message(inbound, now);
            }
            self.steps.step();
        }
        Ok(())
    }
}
