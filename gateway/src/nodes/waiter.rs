//! Receivers of request outcomes.
//!
//! Owns: how an outcome reaches its task or stream. Must not know: links.

use rangedb_proto::internal::v1::data_response;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The outcome of one request to a node.
#[expect(clippy::large_enum_variant, reason = "nearly all are answers; a box each would cost more")]
#[derive(Debug)]
pub enum RequestOutcome {
    /// The node answered; `None` if the answer is of an unknown type.
    Answered(Option<data_response::Result>),
    /// The request was never passed to the stream.
    NotSent,
    /// The link's queue is full, or the request waited in it for too long; nothing was sent.
    Overloaded,
    /// The node is overloaded, and the request would have to wait for too long; nothing was sent.
    Refused,
    /// The request was sent, and the stream broke before the answer.
    Lost,
    /// The request was sent, and no answer arrived within the attempt's time limit.
    TimedOut,
}

/// Receives the outcome of one request.
pub trait RequestWaiter: Send {
    /// Called exactly once; must not block. A stream that has to be woken is added to `wakes`, so that it is woken
    /// once for all answers of a message.
    fn complete(self: Box<Self>, outcome: RequestOutcome, wakes: &mut Wakes);

    /// True if the caller is gone; then a request that is still queued is dropped.
    fn is_abandoned(&self) -> bool;
}

/// A stream that can be woken to send finished results.
pub trait Wake: Send + Sync {
    fn wake(&self);
}

/// The streams to wake after a batch of answers.
#[derive(Default)]
pub struct Wakes {
    streams: Vec<Arc<dyn Wake>>,
}

impl Wakes {
    /// Adds a stream. Answers of one stream are usually adjacent, so only the last entry is compared.
    pub fn add<W: Wake + 'static>(&mut self, stream: &Arc<W>) {
        let known = self
            .streams
            .last()
            .is_some_and(|last| std::ptr::addr_eq(Arc::as_ptr(last), Arc::as_ptr(stream)));
        if !known {
            self.streams.push(Arc::clone(stream) as Arc<dyn Wake>);
        }
    }

    pub fn wake_all(self) {
        for stream in self.streams {
            stream.wake();
        }
    }
}

struct OneshotWaiter(oneshot::Sender<RequestOutcome>);

impl RequestWaiter for OneshotWaiter {
    fn complete(self: Box<Self>, outcome: RequestOutcome, _wakes: &mut Wakes) {
        // The receiver may have been dropped; then the outcome is ignored.
        let _ = self.0.send(outcome);
    }

    fn is_abandoned(&self) -> bool {
        self.0.is_closed()
    }
}

/// A waiter for a single task.
#[must_use]
pub fn oneshot_waiter() -> (Box<dyn RequestWaiter>, oneshot::Receiver<RequestOutcome>) {
    let (sender, receiver) = oneshot::channel();
    (Box::new(OneshotWaiter(sender)), receiver)
}
