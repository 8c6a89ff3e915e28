//! Handles messages of other nodes: finds the replica, checks that the sender is still a member, and creates an
//! uninitialised replica if there is none.

use super::RaftThread;
use super::lifecycle::Overlap;
use super::replica_driver::ReplicaDriver;
use super::splits::PendingVotes;
use crate::transport::{Inbound, Outbound};
use raft::eraftpb::{Message, MessageType};
use rangedb_proto::internal::v1::RangeNotice;
use rangedb_raft_log::LogPosition;
use rangedb_replica::{Input, InvalidMessage};
use rangedb_types::{MonotonicTime, RangeDescriptor, RangeId, ReplicaId, Span};
use std::sync::Arc;

impl RaftThread {
    /// Handles a message of another node.
    pub(super) fn handle_message(&mut self, inbound: Inbound, now: MonotonicTime) {
        let range_id = inbound.range_id;
        if inbound.is_stale_check() {
            self.answer_stale_check(&inbound);
            return;
        }
        if self
            .replicas
            .get(&range_id)
            .is_some_and(|driver| driver.core.replica_id != inbound.to_replica)
        {
            self.handle_other_incarnation(&inbound);
            return;
        }
        if let Some(range) = &inbound.removal_proof {
            if range.range_id == range_id {
                self.handle_removal_proof(inbound.to_replica, range);
            } else {
                self.add_merged_away_candidates(range.range_id, &range.span, range.epoch);
            }
            return;
        }
        if self
            .replicas
            .get(&range_id)
            .is_some_and(|driver| Self::is_unknown_sender(driver, &inbound))
        {
            InvalidMessage::Sender.count();
            return;
        }
        let Some(message) = &inbound.message else { return };
        let has_data = self.replicas.get(&range_id).is_some_and(|it| it.core.is_initialised());
        if !has_data && !self.prepare_receiver(&inbound, message, now) {
            self.pending_votes.add(inbound);
            return;
        }
        let Some(driver) = self.replicas.get_mut(&range_id) else { return };
        if Self::is_removed_sender(driver, &inbound) {
            let proof = Arc::clone(driver.core.descriptor());
            self.send_removal_proof(&inbound, proof);
            return;
        }
        driver.record_peer_node(inbound.from_replica, inbound.from_node);
        if let Some(message) = inbound.message {
            let input = match inbound.support_epoch {
                Some(epoch) => Input::Supported { message, node_id: inbound.from_node, epoch },
                None => Input::Message(message),
            };
            driver.step(input, now);
        }
        self.schedule(range_id, now);
    }

    /// Passes notices of leaders to their followers: a release lets the follower vote again, and a commit notice names
    /// a committed entry. The sender need not be checked: a release names a term, which has only one leader, and a
    /// commit notice has no effect unless the log has exactly that entry.
    pub(super) fn handle_notices(&mut self, notices: Vec<RangeNotice>, now: MonotonicTime) {
        for RangeNotice { range_id, term, commit_index, needed_after } in notices {
            if commit_index > 0
                && let Some(driver) = self.replicas.get_mut(&RangeId(range_id))
            {
                driver.core.record_needed_log(term, needed_after);
            }
            let input = match commit_index {
                0 => Input::Release { term },
                index => Input::Committed(LogPosition { index, term }),
            };
            self.step_replica(RangeId(range_id), input, now);
        }
    }

    /// Handles a message for a range without an initialised replica. False if no replica may step it.
    ///
    /// A message of a leader creates the replica that the leader added. So does a vote request: a snapshot may have
    /// moved this node past the split that would have created the replica.
    fn prepare_receiver(
        &mut self,
        inbound: &Inbound,
        message: &Message,
        now: MonotonicTime,
    ) -> bool {
        let Inbound { range_id, to_replica, ref span, epoch, .. } = *inbound;
        let exists = self.replicas.contains_key(&range_id);
        let overlap = match message.get_msg_type() {
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot => {
                self.add_merged_away_candidates(range_id, span, epoch);
                if exists {
                    // While the replica overlaps another range, it does not answer its leader. The leader would respond
                    // with a snapshot, which this node would have to refuse.
                    return self.check_overlap(range_id, span, Overlap::None).is_ok();
                }
                Overlap::None
            }
            _ if exists => return true,
            // The candidate asks again, so no split has created the replica within an election timeout. The replica may
            // now overlap older ranges in order to vote: the keys may belong to a range that was merged away, whose
            // removal placement confirms only after the new range has elected a leader.
            _ if self.pending_votes.is_repeated(inbound) => Overlap::OlderThan(epoch),
            _ if PendingVotes::is_vote_request(inbound) => Overlap::None,
            _ => return false,
        };
        self.create_uninitialised(range_id, to_replica, span, overlap, now)
    }

    fn send_removal_proof(&mut self, inbound: &Inbound, proof: Arc<RangeDescriptor>) {
        self.outbound.push(Outbound {
            to_node: inbound.from_node,
            range_id: inbound.range_id,
            from_replica: inbound.to_replica,
            to_replica: inbound.from_replica,
            epoch: proof.epoch,
            span: Arc::new(inbound.span.clone()),
            message: None,
            removal_proof: Some(proof),
            support_epoch: None,
        });
        // Marking the range as ready makes the next pass send the removal proof without delay, even if this node has no
        // replica of the range.
        self.check_ready.insert(inbound.range_id);
    }

    /// Answers a replica that asks whether it is still a member of its range. If this node has a descriptor which shows
    /// that the sender was removed or its range was merged away, it sends that descriptor; otherwise nothing.
    fn answer_stale_check(&mut self, inbound: &Inbound) {
        let proof = match self.replicas.get(&inbound.range_id) {
            Some(driver) => Self::is_removed_sender(driver, inbound)
                .then(|| Arc::clone(driver.core.descriptor())),
            None => {
                let registry = self.shared.registry.read();
                let first_key = Span::of_key(&inbound.span.start);
                let mut ranges = registry.overlapping(&first_key).map(|it| it.descriptor());
                ranges.find(|range| range.epoch.version > inbound.epoch.version)
            }
        };
        if let Some(proof) = proof {
            self.send_removal_proof(inbound, proof);
        }
    }

    /// True if the sender was removed from the range by a later change of replicas than it knows.
    fn is_removed_sender(driver: &ReplicaDriver, inbound: &Inbound) -> bool {
        let range = driver.core.descriptor();
        driver.core.is_initialised()
            && range.replica(inbound.from_replica).is_none()
            && range.epoch.conf_version > inbound.epoch.conf_version
    }

    /// True if the message contradicts this replica's descriptor: the sender claims the same `conf_version` but is not
    /// a member, or it is a member on a different node.
    fn is_unknown_sender(driver: &ReplicaDriver, inbound: &Inbound) -> bool {
        let range = driver.core.descriptor();
        driver.core.is_initialised()
            && match range.replica(inbound.from_replica) {
                Some(member) => member.node_id != inbound.from_node,
                None => inbound.epoch.conf_version == range.epoch.conf_version,
            }
    }

    /// Handles a message for another replica id than this node's replica of the range has. A range has at most one
    /// replica on a node, so a larger id with a later epoch means that this node's replica was removed.
    fn handle_other_incarnation(&mut self, inbound: &Inbound) {
        let Some(driver) = self.replicas.get(&inbound.range_id) else { return };
        let later = inbound.to_replica > driver.core.replica_id
            && inbound.epoch.conf_version > driver.core.descriptor().epoch.conf_version;
        if later {
            self.add_removal_candidate(inbound.range_id);
        }
    }

    fn handle_removal_proof(&mut self, replica_id: ReplicaId, range: &RangeDescriptor) {
        let Some(driver) = self.replicas.get(&range.range_id) else { return };
        let later = range.epoch.conf_version > driver.core.descriptor().epoch.conf_version;
        if later && driver.core.replica_id == replica_id && range.replica(replica_id).is_none() {
            self.add_removal_candidate(range.range_id);
        }
    }
}
