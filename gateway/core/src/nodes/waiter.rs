//! Receivers of request outcomes.

use futures::task::AtomicWaker;
use rangedb_proto::internal::v1::data_response;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The outcome of one request to a node.
#[expect(clippy::large_enum_variant, reason = "nearly all are answers; a box each would cost more")]
#[derive(Debug)]
pub enum RequestOutcome {
    /// The node answered; `None` if the answer is of an unknown type.
    Answered(Option<data_response::Result>),
    /// The request was never passed to the stream.
    NotSent,
    /// The request waited in the connection's queue for too long; nothing was sent.
    Overloaded,
    /// The node is overloaded, and the request would have to wait for too long; nothing was sent.
    Refused,
    /// The request was sent, and the stream broke before the answer.
    Lost,
    /// The request was sent, and no answer arrived within the attempt's time limit, or before its node fell silent
    /// and another one took over.
    TimedOut,
}

/// Receives the outcome of one request.
pub enum RequestWaiter {
    /// A task that awaits the outcome.
    Task(oneshot::Sender<RequestOutcome>),
    Stream(Box<dyn StreamWaiter>),
}

impl RequestWaiter {
    pub(super) fn complete(self, outcome: RequestOutcome, now: Instant, wakes: &mut Wakes) {
        match self {
            // The receiver may have been dropped; then the outcome is ignored.
            Self::Task(sender) => drop(sender.send(outcome)),
            Self::Stream(waiter) => waiter.complete(outcome, now, wakes),
        }
    }

    /// True if the caller is gone; then a request that is still queued is dropped.
    pub(super) fn is_abandoned(&self) -> bool {
        match self {
            Self::Task(sender) => sender.is_closed(),
            Self::Stream(waiter) => waiter.is_abandoned(),
        }
    }
}

/// Receives the outcome of a Pipeline operation's request, which has no task of its own.
pub trait StreamWaiter: Send {
    /// Called exactly once; must not block. A stream that has to be woken is added to `wakes`, so that it is woken
    /// once for all answers of a message.
    fn complete(self: Box<Self>, outcome: RequestOutcome, now: Instant, wakes: &mut Wakes);

    /// True if the stream has ended.
    fn is_abandoned(&self) -> bool;
}

/// The streams to wake after a batch of answers.
#[derive(Default)]
pub struct Wakes {
    streams: Vec<Arc<AtomicWaker>>,
}

impl Wakes {
    /// Adds a stream. Answers of one stream are usually adjacent, so only the last entry is compared.
    pub fn add(&mut self, stream: &Arc<AtomicWaker>) {
        if self.streams.last().is_none_or(|last| !Arc::ptr_eq(last, stream)) {
            self.streams.push(Arc::clone(stream));
        }
    }
}

/// Completes waiters, and then wakes their streams.
pub(super) fn complete_all(
    ended: impl IntoIterator<Item = (RequestWaiter, RequestOutcome)>,
    now: Instant,
) {
    let mut wakes = Wakes::default();
    for (waiter, outcome) in ended {
        waiter.complete(outcome, now, &mut wakes);
    }
    for stream in wakes.streams {
        stream.wake();
    }
}

/// A waiter for a single task.
pub fn oneshot_waiter() -> (RequestWaiter, oneshot::Receiver<RequestOutcome>) {
    let (sender, receiver) = oneshot::channel();
    (RequestWaiter::Task(sender), receiver)
}
