//! The credit of the data streams: how many bytes of requests each may have in flight.
//!
//! The time from the receipt of a request to its answer contains all queues of the node, and for a write those of its
//! quorum. Reads and writes are measured separately, because a node may have a queue for only one of them. All streams
//! get the same credit, so those that send the most are held back first. Batch requests have a credit with a lower
//! target, so they yield to the others (LEDBAT, RFC 6817).

use super::metrics;
use rangedb_proto::internal::v1::DataResponse;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_service::load_limit::{CREDIT_BYTES_MAX, LoadBounds, LoadLimit};
use std::time::Duration;
use tokio::time::Instant;

const NORMAL: LoadBounds = LoadBounds {
    min: 1 << 20,
    max: CREDIT_BYTES_MAX,
    target: Duration::from_millis(100),
    unloaded_max: Duration::from_millis(500),
};
const BATCH: LoadBounds = LoadBounds { min: 64 << 10, target: Duration::from_millis(25), ..NORMAL };

/// What a stream is granted, in bytes; 0: no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Credit {
    pub all: u64,
    pub batch: u64,
}

#[derive(Debug)]
pub(super) struct CreditController {
    /// The limits of all requests, and of batch requests.
    by_reads: [LoadLimit; 2],
    by_writes: [LoadLimit; 2],
    granted: [usize; 2],
}

impl CreditController {
    pub(super) fn new(now: Instant) -> Self {
        let limits = || [NORMAL, BATCH].map(|bounds| LoadLimit::new(bounds, now));
        Self { by_reads: limits(), by_writes: limits(), granted: [CREDIT_BYTES_MAX; 2] }
    }

    /// Records the answers to requests that were received together.
    pub(super) fn record_answers(
        &mut self,
        answers: &[DataResponse],
        received: Instant,
        now: Instant,
    ) {
        let (mut reads, mut writes) = (0, 0);
        for answer in answers {
            match &answer.result {
                Some(Answer::Get(_) | Answer::Scan(_)) => reads += 1,
                Some(Answer::Write(_) | Answer::Increment(_)) => writes += 1,
                // Prewrites and commits in one phase. Other steps wait for locks, or may need no proposal.
                Some(Answer::TransactionStep(step)) => {
                    writes +=
                        u32::from(step.version != 0 && step.values.is_empty() && !step.reserved);
                }
                // Some errors are immediate, and others take long without any load. Queries have their own threads.
                _ => {}
            }
        }
        let latency = now.saturating_duration_since(received);
        self.by_reads.iter_mut().for_each(|it| it.record_answers(reads, latency, now));
        self.by_writes.iter_mut().for_each(|it| it.record_answers(writes, latency, now));
    }

    /// Records the bytes that one stream has in progress, and returns its credit.
    pub(super) fn update(&mut self, bytes: usize, now: Instant) -> Credit {
        let granted = [0, 1].map(|at| {
            self.by_reads[at].update(bytes, now).min(self.by_writes[at].update(bytes, now))
        });
        if granted.iter().zip(&self.granted).any(|(new, old)| new < old) {
            metrics::CREDIT_REDUCTIONS.inc();
        }
        self.granted = granted;
        let [all, batch] = granted.map(|it| if it < CREDIT_BYTES_MAX { it as u64 } else { 0 });
        Credit { all, batch }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::internal::v1::TransactionStepResult;

    /// The credit soon after these answers have become so slow, beside fast gets.
    fn credit_after(answer: Answer, slow_ms: u64) -> Credit {
        let ten = |it| vec![DataResponse { tag: 1, result: Some(it) }; 10];
        let (answers, gets) = (ten(answer), ten(Answer::Get(Default::default())));
        let mut now = Instant::now();
        let (mut controller, mut credit) = (CreditController::new(now), Credit::default());
        for millis in 0..1_500 {
            now += Duration::from_millis(1);
            let latency = Duration::from_millis(if millis < 1_000 { 1 } else { slow_ms });
            controller.record_answers(&answers, now - latency, now);
            controller.record_answers(&gets, now, now);
            credit = controller.update(32 << 20, now);
        }
        credit
    }

    fn step(version: u64) -> Answer {
        Answer::TransactionStep(TransactionStepResult { version, ..Default::default() })
    }

    #[test]
    fn fast_reads_do_not_hide_a_queue_of_writes_or_transactions() {
        for answer in [Answer::Write(Default::default()), step(7)] {
            assert_eq!(credit_after(answer, 900), Credit { all: 16 << 20, batch: 16 << 20 });
        }
    }

    #[test]
    fn batch_requests_yield_at_a_shorter_delay() {
        let credit = credit_after(step(7), 50);
        assert!(credit.all == 0 && (1..32 << 20).contains(&credit.batch), "{credit:?}");
    }

    #[test]
    fn errors_and_waits_for_locks_are_no_delay() {
        let values = vec![Default::default()];
        let acquired = TransactionStepResult { version: 7, values, ..Default::default() };
        for answer in
            [Answer::Error(Default::default()), step(0), Answer::TransactionStep(acquired)]
        {
            assert_eq!(credit_after(answer, 900), Credit::default());
        }
    }
}
