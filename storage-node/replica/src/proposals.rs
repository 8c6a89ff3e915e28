//! Proposals from their arrival until they are applied. Pure.
//!
//! Writes that arrive together enter the log as one entry. A waiting proposal is identified by the index and term
//! of its entry. If an entry of another term is applied at that index, or leadership ends, its outcome is unknown
//! here.

use crate::error::ProposeError;
use rangedb_proto::internal::v1::WriteCommand;
use rangedb_types::planted;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Receives the result of a proposal.
pub type ProposeReply = Box<dyn FnOnce(Result<(), ProposeError>) + Send>;

/// Answers a write early, when it is committed and certain to be applied. This callback may be dropped without a call;
/// the [`ProposeReply`] follows in either case.
pub type CommitReply = Box<dyn FnOnce() + Send>;

/// A write that is not in the log yet.
pub struct WriteProposal {
    /// The term of the leadership under which the write was evaluated.
    pub term: u64,
    pub epoch_version: u64,
    pub command: WriteCommand,
    pub size_bytes: usize,
    pub reply: ProposeReply,
    pub on_commit: Option<CommitReply>,
    /// If the write fails, its `reply` must break this sequence.
    pub sequence: Option<Sequence>,
}

/// Writes of one term and one version of the bounds, each of which was evaluated on the result of the one before. None
/// enters the log after an earlier one was refused.
#[derive(Clone, Debug, Default)]
pub struct Sequence(Arc<AtomicBool>);

impl Sequence {
    pub fn set_broken(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub fn is_broken(&self) -> bool {
        self.0.load(Ordering::Acquire) && !planted!("chained-put-follows-refused")
    }
}

/// The replies to the proposers of one entry.
#[derive(Default)]
pub struct EntryReplies {
    pub on_outcome: Vec<ProposeReply>,
    pub on_commit: Vec<CommitReply>,
}

impl From<ProposeReply> for EntryReplies {
    fn from(reply: ProposeReply) -> Self {
        Self { on_outcome: vec![reply], on_commit: Vec::new() }
    }
}

/// An entry of this leader that is not applied yet.
struct PendingEntry {
    index: u64,
    term: u64,
    replies: EntryReplies,
}

/// The proposals of one replica.
///
/// Invariant: every [`ProposeReply`] is called exactly once: with the result of its entry, or with an error when the
/// entry was replaced, leadership ended, or the replica stopped.
#[derive(Default)]
pub struct ProposalQueue {
    /// Writes that arrived since the last entry was proposed.
    arrived: Vec<WriteProposal>,
    /// The proposed entries, in the order of their indexes.
    entries: VecDeque<PendingEntry>,
}

impl ProposalQueue {
    pub fn add_write(&mut self, write: WriteProposal) {
        self.arrived.push(write);
    }

    /// Takes the writes that are not in the log yet.
    pub fn take_writes(&mut self) -> Vec<WriteProposal> {
        std::mem::take(&mut self.arrived)
    }

    /// Adds an entry that was appended to the log. Within a term, indexes only increase.
    pub fn add_entry(&mut self, index: u64, term: u64, replies: EntryReplies) {
        debug_assert!(
            self.entries.back().is_none_or(|last| (last.term, last.index) < (term, index)),
            "proposals are queued in the order of the log"
        );
        self.entries.push_back(PendingEntry { index, term, replies });
    }

    /// Takes the replies of a committed entry. Entries that were replaced by those of another term are answered as
    /// unknown.
    pub fn take_replies(&mut self, index: u64, term: u64) -> EntryReplies {
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= index) {
            if entry.index == index && entry.term == term {
                return entry.replies;
            }
            reject(entry.replies, &ProposeError::OutcomeUnknown);
        }
        EntryReplies::default()
    }

    /// Drops the early replies of all proposed entries, so that their writes are answered only once they are applied.
    pub fn drop_commit_replies(&mut self) {
        if !planted!("answer-behind-applied-split") {
            self.entries.iter_mut().for_each(|entry| entry.replies.on_commit.clear());
        }
    }

    /// Answers all entries as unknown, because leadership ended.
    pub fn fail_entries(&mut self) {
        for entry in self.entries.drain(..) {
            reject(entry.replies, &ProposeError::OutcomeUnknown);
        }
    }

    /// True if no proposal is waiting.
    pub fn is_empty(&self) -> bool {
        self.arrived.is_empty() && self.entries.is_empty()
    }
}

/// Answers all proposers of an entry with the same error.
pub fn reject(replies: EntryReplies, error: &ProposeError) {
    for reply in replies.on_outcome {
        reply(Err(error.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::sync::Arc;

    #[test]
    fn replies_belong_to_their_entry_only() {
        let log = Arc::new(Mutex::new(Vec::new()));
        let reply = |id: u32| -> ProposeReply {
            let log = Arc::clone(&log);
            Box::new(move |result| log.lock().push((id, result)))
        };
        let mut proposals = ProposalQueue::default();
        proposals.add_entry(5, 2, reply(1).into());
        let on_outcome = vec![reply(2), reply(3)];
        proposals.add_entry(6, 2, EntryReplies { on_outcome, on_commit: Vec::new() });
        proposals.add_entry(7, 2, reply(4).into());
        assert!(proposals.take_replies(4, 2).on_outcome.is_empty());
        assert!(
            proposals.take_replies(5, 3).on_outcome.is_empty(),
            "replaced by another leader's entry"
        );
        assert_eq!(log.lock().pop(), Some((1, Err(ProposeError::OutcomeUnknown))));
        assert_eq!(proposals.take_replies(6, 2).on_outcome.len(), 2);
        proposals.fail_entries();
        assert_eq!(log.lock().pop(), Some((4, Err(ProposeError::OutcomeUnknown))));
        assert!(proposals.is_empty());
    }
}
