//! Checks messages of other replicas before they are passed to raft-rs.
//!
//! raft-rs does not check its messages: a commit index beyond the log, a gap between entries, or a term near the
//! end of its type makes it panic. Here, messages that are misdirected, damaged or forged are dropped and counted.
//! Invariant: raft-rs does not panic on a message that passes, whatever the state of the replica. The identity of
//! the sender is not verified here.

use super::Replica;
use raft::eraftpb::{Message, MessageType};
use strum::VariantNames;

/// The maximum term and index. It is far from the end of the type, because raft-rs adds to these numbers.
const NUMBER_MAX: u64 = u64::MAX / 2;
/// The maximum increase of the term. Each election increases the term by one, so a larger increase cannot be
/// genuine, and would exhaust the terms.
const TERM_INCREASE_MAX: u64 = 1 << 32;

/// Why a message was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum InvalidMessage {
    /// The sender is missing, is this replica itself, or is not the leader as required.
    Sender,
    /// The term cannot be the result of elections.
    Term,
    /// An index is beyond every log of the range.
    Index,
    /// The entries are not contiguous.
    Entries,
}

impl InvalidMessage {
    /// Registers the metric, so that it is exported with zeros from the start.
    pub fn register() {
        register();
    }

    pub fn count(self) {
        DROPPED.with_label_values(&[Self::VARIANTS[self as usize]]).inc();
    }
}

rangedb_types::metrics! {
    static DROPPED: IntCounterVec("rangedb_raft_messages_refused_total", &["reason"])
        for InvalidMessage::VARIANTS,
        "Invalid Raft messages that were dropped, by reason";
}

impl Replica {
    /// Checks a message against the state of this replica.
    /// Fails only for a message that no correct replica would send.
    pub(super) fn check_message(&self, message: &Message) -> Result<(), InvalidMessage> {
        let own = self.replica_id.get();
        if message.from == raft::INVALID_ID || message.from == own || message.to != own {
            return Err(InvalidMessage::Sender);
        }
        let term_max = NUMBER_MAX.min(self.term().saturating_add(TERM_INCREASE_MAX));
        // The limit on the term's increase does not apply to an uninitialised replica, which starts at term 0 however
        // many elections its range has had.
        let term_max = if self.is_initialised() { term_max } else { NUMBER_MAX };
        if message.term == 0 || message.term > term_max || message.log_term > message.term {
            return Err(InvalidMessage::Term);
        }
        // raft-rs only answers or ignores messages of earlier terms.
        if message.term < self.term() {
            return Ok(());
        }
        let indexes =
            [message.index, message.commit, message.reject_hint, message.request_snapshot];
        if indexes.into_iter().any(|index| index > NUMBER_MAX) {
            return Err(InvalidMessage::Index);
        }
        self.check_fields(message)
    }

    /// Checks the fields that depend on the type of the message.
    fn check_fields(&self, message: &Message) -> Result<(), InvalidMessage> {
        let last = self.last_index();
        let is_current_leader = self.is_leader() && message.term == self.term();
        let is_valid = match message.get_msg_type() {
            MessageType::MsgAppend => return self.check_append(message),
            // The commit index in a heartbeat never exceeds what this follower has acknowledged.
            MessageType::MsgHeartbeat => message.commit <= last,
            MessageType::MsgSnapshot => {
                let data = message.get_snapshot().get_metadata();
                if data.term == 0 || data.term > message.term {
                    return Err(InvalidMessage::Term);
                }
                (1..=NUMBER_MAX).contains(&data.index)
            }
            // A genuine candidate never has an empty log, and RangeDB does not use the election priorities of raft-rs.
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                message.index > 0
                    && message.log_term > 0
                    && message.priority == 0
                    && message.deprecated_priority == 0
            }
            // No follower has more entries of this leader's log than the leader itself.
            MessageType::MsgAppendResponse if is_current_leader => {
                let hint = if message.request_snapshot == 0 { message.reject_hint } else { 0 };
                message.index.max(hint).max(message.request_snapshot) <= last
            }
            // Only the current leader may send this message, because it starts a campaign that overrides lease
            // promises.
            MessageType::MsgTimeoutNow => {
                let is_from_leader = self.leader_id().is_some_and(|id| id.get() == message.from);
                if !is_from_leader || message.term != self.term() {
                    return Err(InvalidMessage::Sender);
                }
                true
            }
            _ => true,
        };
        if is_valid { Ok(()) } else { Err(InvalidMessage::Index) }
    }

    fn check_append(&self, message: &Message) -> Result<(), InvalidMessage> {
        // At or above this replica's commit index, a genuine leader has no entry with a term below that of the last
        // applied entry. raft-rs would search its log backwards for such a term.
        let committed = self.node.raft.raft_log.committed;
        let too_old = message.index >= committed && message.log_term < self.apply.applied.term;
        if message.log_term == 0 || too_old {
            return Err(InvalidMessage::Index);
        }
        let (mut index, mut term) = (message.index, message.log_term);
        for entry in &message.entries {
            index += 1;
            if entry.index != index || entry.term < term || entry.term > message.term {
                return Err(InvalidMessage::Entries);
            }
            term = entry.term;
        }
        Ok(())
    }
}
