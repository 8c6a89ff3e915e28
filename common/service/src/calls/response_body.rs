//! Sends the body of a response.
//!
//! HTTP/2 receives only a small part at a time. The rest stays here, where it can be dropped if the client stops
//! reading.
//!
//! Memory stays reserved for the unsent rest.

use super::memory::CallReservation;
use super::{CallMemory, SMALL_BYTES_MAX, STALL_CHECK_INTERVAL, metrics};
use axum::Error;
use axum::body::{Body, Bytes, HttpBody};
use http_body::Frame;
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Bytes passed to HTTP/2 at a time.
const PART_BYTES: usize = SMALL_BYTES_MAX as usize;

/// Maximum time in which a client may read nothing.
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// The same while other calls wait for memory.
const PAUSE_MAX_IF_SHORT: Duration = Duration::from_secs(1);

/// The reservation for the next data of a response's body, stored in the response's extensions.
#[derive(Clone, Debug, Default)]
pub struct ResponseReservation {
    next: Arc<Mutex<CallReservation>>,
    is_stream: bool,
}

impl ResponseReservation {
    /// For a response of one message.
    pub fn new(reservation: CallReservation) -> Self {
        Self { next: Arc::new(Mutex::new(reservation)), is_stream: false }
    }

    /// For a stream of messages. Each message adds its reservation before the stream yields it.
    pub fn of_stream() -> Self {
        Self { is_stream: true, ..Self::default() }
    }

    /// Adds the reservation for the next message.
    pub fn add(&self, reservation: CallReservation) {
        self.next.lock().merge(reservation);
    }

    /// Takes out what was added, for a caller that makes another response of the messages.
    pub fn take(&self) -> CallReservation {
        std::mem::take(&mut *self.next.lock())
    }
}

/// The unsent rest of a large response or of a message stream.
pub(super) struct UnsentResponse {
    /// `None` after the response was cancelled.
    body: Option<Body>,
    /// The unsent rest of the last data frame.
    data: Bytes,
    /// The reservation for `data`.
    reservation: CallReservation,
    next: ResponseReservation,
    /// When HTTP/2 received the last part; `None` as soon as it polls for more.
    given_at: Option<Instant>,
}

/// The responses that hold much memory or are streams, and those that have ended since the last check.
pub(super) type UnsentResponses = Mutex<Vec<Weak<Mutex<UnsentResponse>>>>;

impl CallMemory {
    /// Cancels responses that their clients do not read, and updates the server's metrics, until `stop`.
    pub async fn watch(self, server: &'static str, stop: CancellationToken) {
        loop {
            let ended = self.end_stalled(Instant::now());
            if ended > 0 {
                metrics::TRANSFERS_ENDED.with_label_values(&[server]).inc_by(ended as u64);
                tracing::info!(ended, "cancelled calls whose clients stopped receiving");
            }
            metrics::update(server, &self);
            let Some(()) = stop.run_until_cancelled(sleep(STALL_CHECK_INTERVAL)).await else {
                return;
            };
        }
    }

    /// Returns the number of cancelled responses.
    fn end_stalled(&self, now: Instant) -> usize {
        let mut open = Vec::new();
        self.unsent().lock().retain(|it| it.upgrade().map(|it| open.push(it)).is_some());
        let pause = if self.is_short() { PAUSE_MAX_IF_SHORT } else { PAUSE_MAX };
        let end = |unsent: &Mutex<UnsentResponse>| {
            // If the lock is held, the response is making progress.
            let mut unsent = unsent.try_lock()?;
            unsent.given_at.take_if(|at| *at + pause <= now)?;
            // Dropped without the lock, and the data before its reservation.
            let dropped = (unsent.body.take(), std::mem::take(&mut unsent.data));
            Some((dropped, std::mem::take(&mut unsent.reservation), unsent.next.take()))
        };
        open.iter().filter_map(|unsent| end(unsent)).count()
    }
}

impl UnsentResponse {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        self.given_at = None;
        let begins_frame = self.data.is_empty();
        if begins_frame {
            // The data has been sent completely.
            self.reservation = CallReservation::default();
            let reason = "the client did not read the response in time";
            let body = self.body.as_mut().ok_or_else(|| Error::new(Status::cancelled(reason)))?;
            self.data = match ready!(Pin::new(body).poll_frame(cx)) {
                Some(Ok(frame)) if frame.is_data() => frame.into_data().unwrap_or_default(),
                other => return Poll::Ready(other),
            };
            self.reservation = self.next.take();
        }
        let part = self.data.split_to(self.data.len().min(PART_BYTES));
        let is_whole = begins_frame && self.data.is_empty();
        // A slice would keep the whole buffer in memory.
        let part = if is_whole { part } else { Bytes::copy_from_slice(&part) };
        self.given_at = Some(Instant::now());
        Poll::Ready(Some(Ok(Frame::data(part))))
    }
}

/// The body of a response.
pub(super) struct ResponseBody<H> {
    /// With the first large frame, or at once for a stream, `body` and `next` move to `unsent`.
    body: Body,
    unsent: Option<Arc<Mutex<UnsentResponse>>>,
    memory: CallMemory,
    next: Option<ResponseReservation>,
    /// What the call holds until it ends, such as the reservation for its request.
    _held: H,
}

impl<H> ResponseBody<H> {
    pub(super) fn new(
        body: Body,
        next: Option<ResponseReservation>,
        memory: CallMemory,
        held: H,
    ) -> Self {
        let is_stream = next.as_ref().is_some_and(|next| next.is_stream);
        let mut response = Self { body, unsent: None, memory, next, _held: held };
        if is_stream {
            response.track(Bytes::new());
        }
        response
    }

    /// Registers the response, so that it can be cancelled. `data` is the frame already read from its body.
    fn track(&mut self, data: Bytes) -> &Mutex<UnsentResponse> {
        let body = Some(std::mem::take(&mut self.body));
        let next = self.next.take().unwrap_or_default();
        let reservation = if data.is_empty() { CallReservation::default() } else { next.take() };
        let unsent = UnsentResponse { body, data, reservation, next, given_at: None };
        let unsent = self.unsent.insert(Arc::new(Mutex::new(unsent)));
        self.memory.unsent().lock().push(Arc::downgrade(unsent));
        unsent
    }
}

impl<H: Unpin> HttpBody for ResponseBody<H> {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        if let Some(unsent) = &self.unsent {
            return unsent.lock().poll_frame(cx);
        }
        match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            Some(Ok(frame)) if frame.data_ref().is_some_and(|data| data.len() > PART_BYTES) => {
                self.track(frame.into_data().unwrap_or_default()).lock().poll_frame(cx)
            }
            other => Poll::Ready(other),
        }
    }

    fn is_end_stream(&self) -> bool {
        let Some(unsent) = &self.unsent else { return self.body.is_end_stream() };
        let unsent = unsent.lock();
        unsent.data.is_empty() && unsent.body.as_ref().is_some_and(HttpBody::is_end_stream)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::{MemoryLimit, MemoryUsage};
    use futures::FutureExt as _;

    #[tokio::test]
    async fn a_cancelled_response_is_counted_once_and_an_ended_one_is_forgotten() {
        let limit = MemoryLimit::resolve(Some(crate::Bytes(1 << 30)), 1).unwrap();
        let memory = CallMemory::new(limit, MemoryUsage::new(limit));
        let large = Body::from(vec![0; 2 * PART_BYTES]);
        let mut body = ResponseBody::new(large, None, memory.clone(), ());
        let first = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).now_or_never();
        assert!(first.flatten().is_some_and(|frame| frame.is_ok()));
        let (now, late) = (Instant::now(), Instant::now() + PAUSE_MAX);
        assert_eq!([now, late, late].map(|at| memory.end_stalled(at)), [0, 1, 0]);
        drop(body);
        assert_eq!((memory.end_stalled(late), memory.unsent().lock().len()), (0, 0));
    }
}
