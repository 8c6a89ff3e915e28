//! Answers a write when its entry is committed, and keeps its latches until it is applied
//! (`docs/internals/storage-node.md`).

use crate::store::metrics;
use parking_lot::Mutex;
use rangedb_replica::ProposeError;
use rangedb_replica::proposals::CommitReply;
use rangedb_types::Timestamp;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::oneshot;

/// A guard that holds a write's latches and its timestamp in flight. Reads that must see the write wait until the guard
/// is dropped.
pub type ReadBarrier = Box<dyn Send>;

/// The result of a proposal. Unless the write was answered at its commit, the barrier comes back with the result, so
/// that the proposer does the work of releasing the latches instead of the busy apply thread.
type Answer = (Result<(), ProposeError>, Option<ReadBarrier>);

/// Answers one write exactly once: early, when its entry is committed, or else when it is applied or has failed.
pub(super) struct CommitAnswer {
    sender: Arc<Mutex<Option<oneshot::Sender<Answer>>>>,
    barrier: ReadBarrier,
}

impl CommitAnswer {
    pub fn new(barrier: ReadBarrier) -> (Self, oneshot::Receiver<Answer>) {
        let (sender, receiver) = oneshot::channel();
        (Self { sender: Arc::new(Mutex::new(Some(sender))), barrier }, receiver)
    }

    /// Creates the callback that answers the write at its commit. The callback first raises `largest_commit` to the
    /// write's version, so that no later scan reports an older version.
    pub fn on_commit(&self, largest_commit: Arc<AtomicU64>, version: Timestamp) -> CommitReply {
        let sender = Arc::clone(&self.sender);
        Box::new(move || {
            largest_commit.fetch_max(version.0, Ordering::AcqRel);
            metrics::ANSWERED_AT_COMMIT.inc();
            let sender = sender.lock().take().expect("the commit precedes the outcome");
            // The caller may have timed out; the send error is ignored.
            let _ = sender.send((Ok(()), None));
        })
    }

    pub fn settle(self, outcome: Result<(), ProposeError>) {
        let sender = self.sender.lock().take();
        debug_assert!(
            sender.is_some()
                || !matches!(outcome, Err(ProposeError::Frozen | ProposeError::EpochMismatch)),
            "a write that was answered at its commit is not refused when it is applied"
        );
        if let Some(sender) = sender {
            // If the caller has timed out, the barrier is dropped here.
            let _ = sender.send((outcome, Some(self.barrier)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_barrier_outlasts_an_answer_at_the_commit() {
        let (barrier, largest_commit) = (Arc::new(()), Arc::new(AtomicU64::new(3)));
        let (answer, mut receiver) = CommitAnswer::new(Box::new(Arc::clone(&barrier)));
        answer.on_commit(Arc::clone(&largest_commit), Timestamp(7))();
        assert_eq!(receiver.try_recv().unwrap().0, Ok(()));
        assert_eq!((largest_commit.load(Ordering::Acquire), Arc::strong_count(&barrier)), (7, 2));
        answer.settle(Ok(()));
        assert_eq!(Arc::strong_count(&barrier), 1);
    }

    #[test]
    fn the_barrier_outlasts_its_caller() {
        let barrier = Arc::new(());
        let (answer, _) = CommitAnswer::new(Box::new(Arc::clone(&barrier)));
        assert_eq!(Arc::strong_count(&barrier), 2);
        answer.settle(Err(ProposeError::Frozen));
        assert_eq!(Arc::strong_count(&barrier), 1);
    }
}
