//! ReadIndex rounds: they confirm the reads that no lease covers. Pure.
//!
//! A round serves exactly the reads that arrived before it was started. Each round has a new context number,
//! because raft-rs would let a repeated context confirm a later read. Rounds have no timeout, so that reads succeed
//! however slow disks and links are: raft-rs repeats a lost round with its heartbeats, and reads that no quorum confirms
//! fail when the leadership ends.

use crate::error::ReadError;
use std::collections::VecDeque;

/// Receives the result of a read's confirmation.
pub type ReadReply = Box<dyn FnOnce(Result<(), ReadError>) + Send>;

/// The maximum number of pending rounds. Reads that arrive meanwhile wait for the next one.
const ROUNDS_MAX: usize = 64;
/// The maximum number of waiting reads. More are rejected as not ready.
const READS_MAX: usize = 100_000;

struct Round {
    context: u64,
    reads: Vec<ReadReply>,
}

/// Reads that a quorum has confirmed, and that wait until `index` is applied.
struct ConfirmedReads {
    index: u64,
    reads: Vec<ReadReply>,
}

/// The reads of one replica that wait for a ReadIndex round (TiKV: `ReadIndexQueue`).
#[derive(Default)]
pub struct ReadIndexQueue {
    last_context: u64,
    /// Reads that no round serves yet.
    arrived: Vec<ReadReply>,
    rounds: VecDeque<Round>,
    confirmed: VecDeque<ConfirmedReads>,
    /// The number of all waiting reads.
    waiting: usize,
}

impl ReadIndexQueue {
    /// Adds a read. Above the limit it is rejected.
    pub fn push(&mut self, reply: ReadReply) {
        if self.waiting >= READS_MAX {
            reply(Err(ReadError::NotReady));
            return;
        }
        self.waiting += 1;
        self.arrived.push(reply);
    }

    /// True if reads wait for a new round, and the limit of pending rounds is not reached.
    pub fn needs_round(&self) -> bool {
        !self.arrived.is_empty() && self.rounds.len() < ROUNDS_MAX
    }

    /// True if no read is waiting.
    pub fn is_empty(&self) -> bool {
        self.waiting == 0
    }

    /// Starts a round for all reads that arrived, and returns its context for Raft.
    pub fn start_round(&mut self) -> u64 {
        self.last_context += 1;
        let reads = std::mem::take(&mut self.arrived);
        self.rounds.push_back(Round { context: self.last_context, reads });
        self.last_context
    }

    /// A quorum has confirmed a round at `index`, which also confirms all earlier rounds.
    pub fn confirm(&mut self, context: u64, index: u64) {
        while let Some(round) = self.rounds.pop_front_if(|round| round.context <= context) {
            self.confirmed.push_back(ConfirmedReads { index, reads: round.reads });
        }
    }

    /// Answers the confirmed reads whose index is applied.
    pub fn answer_applied(&mut self, applied: u64) {
        while let Some(confirmed) = self.confirmed.pop_front_if(|it| it.index <= applied) {
            self.waiting -= confirmed.reads.len();
            for reply in confirmed.reads {
                reply(Ok(()));
            }
        }
    }

    /// Rejects all waiting reads.
    pub fn fail_all(&mut self, error: &ReadError) {
        let rounds = self.rounds.drain(..).flat_map(|round| round.reads);
        let confirmed = self.confirmed.drain(..).flat_map(|confirmed| confirmed.reads);
        for reply in self.arrived.drain(..).chain(rounds).chain(confirmed) {
            reply(Err(error.clone()));
        }
        self.waiting = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::sync::Arc;

    type Log = Arc<Mutex<Vec<(u32, bool)>>>;

    fn reply(log: &Log, id: u32) -> ReadReply {
        let log = Arc::clone(log);
        Box::new(move |result| log.lock().push((id, result.is_ok())))
    }

    /// If a context repeats, raft-rs confirms a later read by the answers to an earlier round.
    #[test]
    fn read_index_contexts_are_never_used_twice() {
        let mut reads = ReadIndexQueue::default();
        let contexts: Vec<u64> = (0..200).map(|_| reads.start_round()).collect();
        assert!(contexts.is_sorted_by(|a, b| a < b));
    }

    #[test]
    fn a_round_serves_only_reads_that_arrived_before_it() {
        let (mut reads, log) = (ReadIndexQueue::default(), Log::default());
        reads.push(reply(&log, 1));
        let first = reads.start_round();
        reads.push(reply(&log, 2));
        reads.confirm(first, 7);
        reads.answer_applied(6);
        assert!(log.lock().is_empty(), "index 7 is not applied yet");
        reads.answer_applied(7);
        assert_eq!(*log.lock(), [(1, true)]);
        assert!(reads.needs_round());
    }

    #[test]
    fn a_lost_round_is_confirmed_by_the_next_one() {
        let (mut reads, log) = (ReadIndexQueue::default(), Log::default());
        reads.push(reply(&log, 1));
        let lost = reads.start_round();
        let next = reads.start_round();
        reads.confirm(next, 5);
        reads.answer_applied(5);
        assert_eq!(*log.lock(), [(1, true)]);
        // The answer to the lost round may still arrive.
        reads.confirm(lost, 5);
        assert!(reads.is_empty());
    }

    /// Regression test: rounds started faster than they were confirmed, and each took over the reads of the oldest
    /// one, so that no read was answered.
    #[test]
    fn every_read_is_answered_however_long_a_round_takes() {
        const ANSWER_MS: u32 = 300;
        let (mut reads, log) = (ReadIndexQueue::default(), Log::default());
        let mut pending = VecDeque::new();
        for ms in 0..4 * ANSWER_MS {
            reads.push(reply(&log, ms));
            if reads.needs_round() {
                pending.push_back((ms + ANSWER_MS, reads.start_round()));
            }
            assert!(reads.rounds.len() <= ROUNDS_MAX);
            while let Some((_, context)) = pending.pop_front_if(|(due, _)| *due <= ms) {
                reads.confirm(context, 0);
            }
            reads.answer_applied(0);
        }
        let answered: Vec<u32> = log.lock().iter().map(|(id, _)| *id).collect();
        assert!(answered.is_sorted(), "{answered:?}");
        assert!(answered.len() as u32 > 2 * ANSWER_MS, "{} were answered", answered.len());
    }

    #[test]
    fn all_waiting_reads_are_rejected_when_leadership_ends() {
        let (mut reads, log) = (ReadIndexQueue::default(), Log::default());
        for id in 0..3 {
            reads.push(reply(&log, id));
            if id < 2 {
                let context = reads.start_round();
                if id == 0 {
                    reads.confirm(context, 9);
                }
            }
        }
        reads.fail_all(&ReadError::NotLeader);
        assert_eq!(log.lock().iter().filter(|(_, ok)| !ok).count(), 3);
    }
}
