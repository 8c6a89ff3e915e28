//! Lets the connections of applications take turns: each is read only as fast as its calls start.
//!
//! The HTTP/2 library reads all that has arrived before it hands over the first call. The limit of streams does not bound
//! that, because cancelled calls do not count, and a client whose queue has timed out sends thousands of them at once.
//!
//! Under overload, the connections with unread calls share one turn, so that admitted calls take their steps sooner. A
//! connection that has not been read to its end for [`BEHIND_AFTER`] has whole turns again, and its calls are marked,
//! so that the service can refuse them until it has caught up.
//!
//! Invariant: at most [`CALLS_MAX`] calls, and those of two further reads, are received and have not started.

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Instant;

/// A call in progress waits for a turn of every connection at each of its steps. With long turns, an overloaded
/// gateway would refuse calls and hardly serve any.
const CALLS_MAX: usize = 16;
const BEHIND_AFTER: Duration = Duration::from_millis(100);

/// In the extensions of a request whose connection is behind, while the service is overloaded.
#[derive(Clone, Copy, Debug)]
pub struct Behind;

/// The number of a port's connections that have a backlog.
pub type BusyConnections = Arc<AtomicUsize>;

/// The turn of one connection.
#[derive(Debug)]
pub struct Turn {
    /// Calls that were read in this turn.
    received: AtomicUsize,
    /// Calls that were handed over, and whose tasks have not run yet.
    unstarted: AtomicUsize,
    reader: AtomicWaker,
    /// The calls after which this turn ends.
    length: AtomicUsize,
    is_behind: AtomicBool,
    /// Since when every read under overload has found data. The connection counts in `busy` while this is set.
    backlog_since: Mutex<Option<Instant>>,
    busy: BusyConnections,
}

struct UnstartedCall(Arc<Turn>);

impl Turn {
    pub fn new(busy: BusyConnections) -> Self {
        Self {
            received: AtomicUsize::new(0),
            unstarted: AtomicUsize::new(0),
            reader: AtomicWaker::new(),
            length: AtomicUsize::new(CALLS_MAX),
            is_behind: AtomicBool::new(false),
            backlog_since: Mutex::new(None),
            busy,
        }
    }

    /// Begins the next turn if all calls have started. Called between two polls of the connection, when the library has
    /// handed over all that it has decoded.
    pub fn renew(&self, is_overloaded: bool) {
        if self.unstarted.load(SeqCst) > 0 {
            return;
        }
        self.received.store(0, SeqCst);
        if !is_overloaded {
            self.end_backlog();
            return;
        }
        let since = *self.backlog_since.lock().get_or_insert_with(|| {
            self.busy.fetch_add(1, SeqCst);
            Instant::now()
        });
        let is_behind = since.elapsed() >= BEHIND_AFTER;
        let sharing = if is_behind { 1 } else { self.busy.load(SeqCst).max(1) };
        self.is_behind.store(is_behind, SeqCst);
        self.length.store(CALLS_MAX.div_ceil(sharing), SeqCst);
    }

    /// Called when a read finds no data.
    pub fn end_backlog(&self) {
        if self.backlog_since.lock().take().is_some() {
            self.busy.fetch_sub(1, SeqCst);
            self.is_behind.store(false, SeqCst);
            self.length.store(CALLS_MAX, SeqCst);
        }
    }

    pub fn is_behind(&self) -> bool {
        self.is_behind.load(SeqCst)
    }

    /// Ready if the connection may be read. Otherwise its task is woken when the turn can be renewed.
    pub fn poll_proceed(&self, cx: &Context<'_>) -> Poll<()> {
        if self.received.load(SeqCst) < self.length.load(SeqCst) {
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

impl Drop for Turn {
    fn drop(&mut self) {
        self.end_backlog();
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
        let (turn, wakes) = (Arc::new(Turn::new(Arc::default())), Arc::new(WakeCount::default()));
        let waker = Waker::from(Arc::clone(&wakes));
        let mut cx = Context::from_waker(&waker);
        let mut endless = Box::pin(turn.track(std::future::pending::<()>()));
        let dropped = turn.track(async {});
        turn.count_received(CALLS_MAX - 1);
        assert!(turn.poll_proceed(&cx).is_ready());
        turn.count_received(1);
        drop(dropped);
        turn.renew(false);
        assert!(turn.poll_proceed(&cx).is_pending());
        assert_eq!(wakes.0.load(SeqCst), 0);
        assert!(endless.poll_unpin(&mut cx).is_pending());
        assert_eq!(wakes.0.load(SeqCst), 1);
        turn.renew(false);
        assert!(turn.poll_proceed(&cx).is_ready());
    }

    /// Takes a turn of a connection that always has further calls, and returns their number.
    fn take_turn(turn: &Turn, is_overloaded: bool) -> usize {
        turn.renew(is_overloaded);
        while turn.poll_proceed(&Context::from_waker(Waker::noop())).is_ready() {
            turn.count_received(1);
        }
        turn.received.load(SeqCst)
    }

    #[tokio::test(start_paused = true)]
    async fn under_overload_connections_share_a_turn_until_they_are_behind() {
        let busy = BusyConnections::default();
        let turns = [(); 4].map(|()| Turn::new(Arc::clone(&busy)));
        let pass = |is_overloaded| turns.each_ref().map(|turn| take_turn(turn, is_overloaded));
        assert_eq!(pass(false), [16; 4]);
        pass(true);
        assert_eq!(pass(true), [4; 4]);
        tokio::time::advance(BEHIND_AFTER).await;
        turns[0].end_backlog();
        assert_eq!(pass(true), [4, 16, 16, 16]);
        assert_eq!(turns.each_ref().map(Turn::is_behind), [false, true, true, true]);
        assert_eq!(pass(false), [16; 4]);
        assert!(!turns.iter().any(Turn::is_behind));
        pass(true);
        drop(turns);
        assert_eq!(busy.load(SeqCst), 0);
    }

    #[test]
    fn a_turn_whose_calls_were_not_handed_over_ends_at_once() {
        let (turn, wakes) = (Turn::new(Arc::default()), Arc::new(WakeCount::default()));
        let waker = Waker::from(Arc::clone(&wakes));
        let cx = Context::from_waker(&waker);
        turn.count_received(CALLS_MAX);
        assert!(turn.poll_proceed(&cx).is_pending());
        assert_eq!(wakes.0.load(SeqCst), 1);
        turn.renew(false);
        assert!(turn.poll_proceed(&cx).is_ready());
    }
}
