//! Which part of the log some member still needs. Every replica keeps that part, because any of them may lead when an
//! absent member returns.
//!
//! Only the leader knows the progress of the members. It announces the index after which one of them lacks entries in
//! its commit notices, and in `reject_hint` of its appends and heartbeats, where raft-rs does not use that field. A
//! leader of release 0.4.0 leaves it at 0, which is before every log, so its followers keep nothing.
//!
//! The index only delays truncations. A wrong one costs disk space or a snapshot, never an entry that Raft relies on.

use super::Replica;
use raft::eraftpb::{Message, MessageType};

/// True for the messages that carry the index. A heartbeat with `reject` is an answer to a rejoining replica.
fn announces_needed_log(message: &Message) -> bool {
    !message.reject
        && matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat)
}

impl Replica {
    /// The index after which some member may lack entries. Members that need truncated entries do not count,
    /// because they get a snapshot in any case.
    pub(super) fn needed_after(&self) -> Option<u64> {
        let (truncated, known) = (self.node.store().truncated.index, self.log_retention.announced);
        if !self.is_leader() {
            return (known >= truncated).then_some(known);
        }
        let members = self.node.raft.prs().iter();
        members
            .map(|(_, progress)| match progress.matched {
                // The member has accepted no entry of this leader. It has what the previous leader announced, unless
                // its rejections have shown less.
                0 => known.min(progress.next_idx.saturating_sub(1)),
                matched => matched,
            })
            .filter(|index| *index >= truncated)
            .min()
    }

    /// The index that this leader announces. It is also recorded, for the time after this leadership.
    pub(super) fn announce_needed_after(&mut self) -> u64 {
        self.log_retention.announced = self.needed_after().unwrap_or_default();
        self.log_retention.announced
    }

    /// Adds the index to the appends and heartbeats among `messages`.
    pub(super) fn with_needed_log(&mut self, mut messages: Vec<Message>) -> Vec<Message> {
        if self.is_leader() && !messages.is_empty() {
            let index = self.announce_needed_after();
            for message in messages.iter_mut().filter(|it| announces_needed_log(it)) {
                message.reject_hint = index;
            }
        }
        messages
    }

    pub(super) fn record_needed_log_of(&mut self, message: &Message) {
        if announces_needed_log(message) {
            self.record_needed_log(message.term, message.reject_hint);
        }
    }

    /// Records the index that the leader of `term` has announced. A replica whose log begins later keeps all of it: a
    /// leader that has just started can only name the beginning of its own log.
    pub fn record_needed_log(&mut self, term: u64, index: u64) {
        if term >= self.term() {
            let truncated = self.node.store().truncated.index;
            self.log_retention.announced = if index == 0 { 0 } else { index.max(truncated) };
        }
    }
}
