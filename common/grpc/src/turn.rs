//! Lets the connections of applications take turns: each is read only as fast as its calls start.
//!
//! The HTTP/2 library reads all that has arrived before it hands over the first call. The limit of streams does not bound
//! that, because cancelled calls do not count, and a client whose queue has timed out sends thousands of them at once.
//!
//! Invariant: at most [`CALLS_MAX`] calls, and those of two further reads, are received and have not started.

use futures::task::AtomicWaker;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::task::{Context, Poll};

/// A running call waits for a turn of every connection at each of its steps. But with much shorter turns, an excess of
/// calls would stay in the sockets, where the service can neither see nor refuse it.
const CALLS_MAX: usize = 128;

/// Counts the calls that one connection has read in its turn.
#[derive(Debug, Default)]
pub struct ReadQuota {
    /// Calls that were read in this turn.
    received: AtomicUsize,
    /// Calls that were handed over, and whose tasks have not run yet.
    unstarted: AtomicUsize,
    reader: AtomicWaker,
}

struct UnstartedCall(Arc<ReadQuota>);

impl ReadQuota {
    /// Begins the next turn if all calls have started. Called between two polls of the connection, when the library has
    /// handed over all that it has decoded.
    pub fn renew(&self) {
        if self.unstarted.load(SeqCst) == 0 {
            self.received.store(0, SeqCst);
        }
    }

    /// Ready if the connection may be read. Otherwise its task is woken when the turn can be renewed.
    pub fn poll_proceed(&self, cx: &Context<'_>) -> Poll<()> {
        if self.received.load(SeqCst) < CALLS_MAX {
            return Poll::Ready(());
        }
        self.reader.register(cx.waker());
        if self.unstarted.load(SeqCst) == 0 {
            self.reader.wake();
        }
        Poll::Pending
    }

    pub fn count_received(&self, calls: usize) {
        self.received.fetch_add(calls, SeqCst);
    }

    /// The next turn waits until the result is polled or dropped.
    pub fn track<F: Future>(self: &Arc<Self>, call: F) -> impl Future<Output = F::Output> + use<F> {
        self.unstarted.fetch_add(1, SeqCst);
        let unstarted = UnstartedCall(Arc::clone(self));
        async move {
            drop(unstarted);
            call.await
        }
    }
}

impl Drop for UnstartedCall {
    fn drop(&mut self) {
        if self.0.unstarted.fetch_sub(1, SeqCst) == 1 {
            self.0.reader.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::task::{Wake, Waker};

    #[derive(Default)]
    struct WakeCount(AtomicUsize);

    impl Wake for WakeCount {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, SeqCst);
        }
    }

    #[test]
    fn a_full_turn_ends_when_its_calls_have_started_or_are_dropped() {
        let (turn, wakes) = (Arc::new(ReadQuota::default()), Arc::new(WakeCount::default()));
        let waker = Waker::from(Arc::clone(&wakes));
        let mut cx = Context::from_waker(&waker);
        let mut endless = Box::pin(turn.track(std::future::pending::<()>()));
        let dropped = turn.track(async {});
        turn.count_received(CALLS_MAX - 1);
        assert!(turn.poll_proceed(&cx).is_ready());
        turn.count_received(1);
        drop(dropped);
        turn.renew();
        assert!(turn.poll_proceed(&cx).is_pending());
        assert_eq!(wakes.0.load(SeqCst), 0);
        assert!(endless.poll_unpin(&mut cx).is_pending());
        assert_eq!(wakes.0.load(SeqCst), 1);
        turn.renew();
        assert!(turn.poll_proceed(&cx).is_ready());
    }

    #[test]
    fn a_turn_whose_calls_were_not_handed_over_ends_at_once() {
        let (turn, wakes) = (ReadQuota::default(), Arc::new(WakeCount::default()));
        let waker = Waker::from(Arc::clone(&wakes));
        let cx = Context::from_waker(&waker);
        turn.count_received(CALLS_MAX);
        assert!(turn.poll_proceed(&cx).is_pending());
        assert_eq!(wakes.0.load(SeqCst), 1);
        turn.renew();
        assert!(turn.poll_proceed(&cx).is_ready());
    }
}
