//! Receives the body of a request, and reserves memory for it.
//!
//! The reservation is made when the length of a message is known, before the message is read; for an HTTP body of
//! unknown length, step by step as it arrives.

use super::layer::{CallLimits, Protocol};
use super::memory::{CallMemoryExhausted, CallReservation, RESERVATION_TIMEOUT};
use super::{CALL_BYTES, STALL_CHECK_INTERVAL, metrics};
use axum::Error;
use axum::body::{Body, Bytes, HttpBody};
use futures::future::{BoxFuture, FutureExt as _};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// Maximum pause of a client within a message.
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// The same while other calls wait for memory. It is longer than [`RESERVATION_TIMEOUT`], because messages that wait
/// for memory may fill the window of the connection that this message arrives on.
const PAUSE_MAX_IF_SHORT: Duration = Duration::from_secs(3);
/// Minimum transfer rate of a message while other calls wait for memory. [`MESSAGE_TIMEOUT`] is added to the resulting
/// time.
const BYTES_PER_SECOND_MIN: usize = 256 << 10;
const MESSAGE_TIMEOUT: Duration = PAUSE_MAX_IF_SHORT;
/// The reservation for a body of unknown length doubles, but grows by at most this much.
const STEP_BYTES_MAX: usize = 1 << 20;

/// The reservation for a call's request, stored in the request's extensions. A task that processes the request after
/// the end of the call must keep a clone.
#[derive(Clone, Debug)]
pub struct RequestReservation(Arc<Mutex<RequestState>>);

#[derive(Debug)]
struct RequestState {
    reservation: CallReservation,
    /// Length of all messages that have begun.
    used: u64,
}

impl RequestReservation {
    pub(super) fn new(reservation: CallReservation) -> Self {
        Self(Arc::new(Mutex::new(RequestState { reservation, used: 0 })))
    }

    /// Counts the messages that begin. Returns the necessary and the present size of the reservation if it is too
    /// small.
    fn begin(&self, bytes: u64) -> Option<(u64, u64)> {
        let mut held = self.0.lock();
        held.used += bytes;
        let reservation = held.reservation.bytes();
        (held.used > reservation.max(CALL_BYTES)).then_some((held.used, reservation))
    }

    fn used(&self) -> u64 {
        self.0.lock().used
    }

    /// Adds memory for what is made of the request, such as its decoded form.
    pub fn add(&self, reservation: CallReservation) {
        self.0.lock().reservation.merge(reservation);
    }

    /// Takes out the reservation for the messages received so far. The handler of a message stream accounts for them
    /// itself.
    pub fn take(&self) -> CallReservation {
        let mut held = self.0.lock();
        held.used = 0;
        held.reservation.split_surplus(CALL_BYTES)
    }
}

/// Parses the framing of gRPC messages: a flag byte and four bytes of length before each message.
#[derive(Debug, Default)]
struct Framing {
    /// Longer messages are refused because of their length alone and need no memory.
    message_bytes_max: usize,
    /// The length of such a message, once it has begun.
    oversized: Option<usize>,
    prefix: [u8; 5],
    filled: usize,
    /// Bytes missing from the current message.
    missing: usize,
    /// Number of messages that have begun.
    messages: u64,
    /// Only for a body of unknown length: the length of its steps so far. Each step counts as a message.
    steps_bytes: Option<usize>,
}

impl Framing {
    fn new(message_bytes_max: usize) -> Self {
        Self { message_bytes_max, ..Self::default() }
    }

    /// The framing of an HTTP request: one message without a prefix, whose length is known.
    fn of_body(length: usize) -> Self {
        Self { missing: length, ..Self::new(length) }
    }

    /// The framing of an HTTP request whose length is known only at its end.
    fn of_steps() -> Self {
        Self { steps_bytes: Some(0), ..Self::new(STEP_BYTES_MAX) }
    }

    /// Returns the total length of the steps that begin in the next `length` bytes.
    fn read_steps(&mut self, before: usize, length: usize) -> u64 {
        let mut all = before;
        while self.missing < length {
            let step = all.clamp(CALL_BYTES as usize, STEP_BYTES_MAX);
            all += step;
            self.missing += step;
            self.messages += 1;
        }
        self.missing -= length;
        self.steps_bytes = Some(all);
        (all - before) as u64
    }

    /// Returns the total length of the messages that begin in `data` and need memory.
    fn read(&mut self, mut data: &[u8]) -> u64 {
        if let Some(before) = self.steps_bytes {
            return self.read_steps(before, data.len());
        }
        // Only a message without a prefix is missing before it begins, which it does with the first data.
        let mut begun = if self.messages == 0 { self.missing as u64 } else { 0 };
        self.messages += u64::from(begun > 0);
        while !data.is_empty() {
            let passed = self.missing.min(data.len());
            self.missing -= passed;
            data = &data[passed..];
            let more = (self.prefix.len() - self.filled).min(data.len());
            self.prefix[self.filled..self.filled + more].copy_from_slice(&data[..more]);
            self.filled += more;
            data = &data[more..];
            if self.filled == self.prefix.len() {
                let [_, length @ ..] = self.prefix;
                self.missing = u32::from_be_bytes(length) as usize;
                self.filled = 0;
                self.messages += 1;
                if self.missing <= self.message_bytes_max {
                    begun += self.missing as u64;
                } else {
                    self.oversized = Some(self.missing);
                }
            }
        }
        begun
    }

    const fn is_inside(&self) -> bool {
        self.missing > 0 || self.filled > 0
    }
}

/// Resolves when a pause of the client that begins now has lasted too long. `message_due` is as in [`RequestBody`].
async fn stall(limits: CallLimits, message_due: Option<Instant>) {
    let since = Instant::now();
    let end_if_short = since + PAUSE_MAX_IF_SHORT;
    sleep_until(message_due.map_or(end_if_short, |due| due.min(end_if_short))).await;
    while !limits.memory.is_short() && since.elapsed() < PAUSE_MAX {
        sleep(STALL_CHECK_INTERVAL).await;
    }
    metrics::TRANSFERS_ENDED.with_label_values(&[limits.server]).inc();
}

/// The body of a request.
pub(super) struct RequestBody {
    body: Body,
    reservation: RequestReservation,
    limits: CallLimits,
    framing: Framing,
    /// The client may pause before the first message and between messages.
    is_stream: bool,
    /// Deadline of the message while other calls wait for memory.
    message_due: Option<Instant>,
    /// Yields a frame when its memory is reserved.
    waiting: Option<BoxFuture<'static, Result<Frame<Bytes>, CallMemoryExhausted>>>,
    /// Present while the client owes the rest of its request, and sends nothing.
    pause: Option<BoxFuture<'static, ()>>,
}

impl RequestBody {
    pub(super) fn new(
        body: Body,
        reservation: RequestReservation,
        limits: CallLimits,
        protocol: Protocol,
        is_stream: bool,
    ) -> Self {
        let length = || body.size_hint().exact().and_then(|length| usize::try_from(length).ok());
        let framing = match protocol {
            Protocol::Grpc { message_bytes_max } => Framing::new(message_bytes_max),
            Protocol::Http => length().map_or_else(Framing::of_steps, Framing::of_body),
        };
        let (message_due, waiting, pause) = (None, None, None);
        Self { body, reservation, limits, framing, is_stream, message_due, waiting, pause }
    }

    /// Sets the deadline for the rest of a message that has its reservation.
    fn expect_rest(&mut self) {
        let seconds = self.framing.missing / BYTES_PER_SECOND_MIN;
        let time = MESSAGE_TIMEOUT + Duration::from_secs(seconds as u64);
        self.message_due = Some(Instant::now() + time);
    }

    fn wait_for_memory(&mut self, frame: Frame<Bytes>, wanted: u64, held: u64) {
        let (memory, reservation) = (self.limits.memory.clone(), self.reservation.clone());
        let deadline = Instant::now() + RESERVATION_TIMEOUT;
        self.waiting = Some(Box::pin(async move {
            reservation.add(memory.wait_for(wanted, held, deadline).await?);
            Ok(frame)
        }));
    }

    /// Ready if the client has stalled.
    fn poll_stalled(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // Other calls wait for the end of their request, also after a complete message.
        if !self.framing.is_inside() && self.is_stream {
            return Poll::Pending;
        }
        let message_due = self.message_due.filter(|_| self.framing.missing > 0);
        let begin = || stall(self.limits.clone(), message_due).boxed();
        self.pause.get_or_insert_with(begin).poll_unpin(cx)
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let this = self.get_mut();
        loop {
            if let Some(waiting) = &mut this.waiting {
                let reserved = ready!(waiting.as_mut().poll(cx));
                this.waiting = None;
                let frame = reserved.map_err(|it| Error::new(this.limits.refuse(&it)))?;
                this.expect_rest();
                return Poll::Ready(Some(Ok(frame)));
            }
            let frame = match Pin::new(&mut this.body).poll_frame(cx) {
                Poll::Ready(Some(Ok(frame))) => frame,
                Poll::Pending => {
                    ready!(this.poll_stalled(cx));
                    this.pause = None;
                    // What is incomplete has had no effect. Report it like an exhausted memory limit.
                    let exhausted = this.limits.memory.exhausted(this.reservation.used());
                    return Poll::Ready(Some(Err(Error::new((this.limits.refusal)(&exhausted)))));
                }
                ended => return ended,
            };
            this.pause = None;
            let Some(data) = frame.data_ref() else { return Poll::Ready(Some(Ok(frame))) };
            let messages = this.framing.messages;
            let begun = this.framing.read(data);
            if let Some(length) = this.framing.oversized {
                // The text of gRPC's library for Go, which Kubernetes recognises on the etcd port.
                let limit = this.framing.message_bytes_max;
                let text = format!("grpc: received message larger than max ({length} vs. {limit})");
                return Poll::Ready(Some(Err(Error::new((this.limits.oversized)(text)))));
            }
            if this.framing.messages > messages {
                this.expect_rest();
            }
            match this.reservation.begin(begun) {
                None => return Poll::Ready(Some(Ok(frame))),
                Some((wanted, held)) => this.wait_for_memory(frame, wanted, held),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.waiting.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.waiting.is_some() { SizeHint::default() } else { self.body.size_hint() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_when_they_begin() {
        let message = |length: u8| [&[0, 0, 0, 0, length][..], &vec![7; length.into()]].concat();
        let all = [message(3), message(0), message(200)].concat();
        for part in [1, 4, 7, 1_000] {
            let mut framing = Framing::new(1 << 20);
            let begun: u64 = all.chunks(part).map(|data| framing.read(data)).sum();
            assert_eq!(begun, 203, "in parts of {part}");
            assert!(!framing.is_inside());
            assert_eq!(framing.read(&[0, 0, 1]), 0);
            assert!(framing.is_inside());
            assert_eq!(framing.read(&[0, 0, 9]), 1 << 16);
            assert_eq!(framing.missing, (1 << 16) - 1);
            let mut framing = Framing::new(200);
            assert_eq!(framing.read(&[0, 0, 0, 0, 201]), 0);
            assert_eq!(framing.oversized, Some(201));
        }
    }

    #[test]
    fn the_body_of_an_http_request_is_one_message() {
        let mut framing = Framing::of_body(300);
        assert!(framing.is_inside());
        assert_eq!([100, 200].map(|length| framing.read(&vec![7; length])), [300, 0]);
        assert_eq!((framing.messages, framing.is_inside()), (1, false));
        assert!(!Framing::of_body(0).is_inside());
    }

    #[test]
    fn a_body_of_unknown_length_is_reserved_ahead_of_its_bytes() {
        let mut framing = Framing::of_steps();
        assert_eq!([0, 1, 100].map(|length| framing.read(&vec![7; length])), [0, CALL_BYTES, 0]);
        let (mut received, mut reserved) = (101, CALL_BYTES);
        for length in [20_000, 1, 3 << 20, 500_000, 500_000, 500_000] {
            reserved += framing.read(&vec![7; length]);
            received += length as u64;
            assert!((received..received + STEP_BYTES_MAX as u64).contains(&reserved), "{received}");
        }
    }
}
