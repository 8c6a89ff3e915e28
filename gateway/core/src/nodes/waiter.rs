//! The outcomes of requests, and their receivers.

use rangedb_proto::internal::v1::data_response;
use tokio::sync::oneshot;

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

/// Receives the outcome of one request. Once it is closed, a request that is still queued is dropped.
pub type RequestWaiter = oneshot::Sender<RequestOutcome>;

pub(super) fn complete_all(ended: impl IntoIterator<Item = (RequestWaiter, RequestOutcome)>) {
    for (waiter, outcome) in ended {
        // The caller may be gone; then the outcome is ignored.
        drop(waiter.send(outcome));
    }
}
