//! Buffers the results of one Pipeline stream until they are sent.
//!
//! Invariants: an operation counts from `admit` until its result is taken or it is deferred, so the stream of a client
//! that reads no results starts nothing beyond its limits; memory is reserved for everything that the stream holds.

use super::ticket::OperationTicket;
use bytes::Bytes;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use rangedb_gateway_core::dispatch::detached;
use rangedb_proto::v1::PipelineResult;
use rangedb_proto::v1::pipeline_result::Result as WireResult;
use rangedb_service::calls::{CALL_BYTES, CallMemory, CallReservation};
use rangedb_types::invariant;
use rangedb_types::limits::VALUE_BYTES_MAX;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Limits of one message; a single result may exceed the bytes.
const MESSAGE_RESULTS_MAX: usize = 2048;
const MESSAGE_BYTES_SOFT_MAX: usize = 4 << 20;
/// Size of a result without its value.
const RESULT_OVERHEAD_BYTES: usize = 32;
/// If more results than this are waiting, they will probably wait long. Then small values are copied, so that they do
/// not keep the message alive in which they were received.
const FRESH_RESULTS_MAX: usize = 512;
/// Lower limit of the expected size of the next value.
const EXPECTED_BYTES_MIN: usize = 256;
/// A busy stream keeps this much spare memory reserved, so that it needs fewer reservations.
const SPARE_BYTES: u64 = 256 << 10;

/// Reads whose values did not fit into their answer, with their keys. The `answer_bytes` of a ticket is the size of its
/// value if that is known, and otherwise 0.
pub type DeferredReads = VecDeque<(OperationTicket, Bytes)>;

/// Operations that start.
#[derive(Clone, Copy, Default)]
pub struct Admitted {
    operations: usize,
    bytes: usize,
    /// The part of `bytes` that was counted in the backlog.
    message_bytes: usize,
}

impl Admitted {
    pub const fn add(&mut self, ticket: &OperationTicket) {
        self.operations += ticket.places();
        self.bytes += ticket.cost_bytes();
        self.message_bytes += ticket.message_bytes;
    }
}

#[derive(Default)]
struct State {
    results: Vec<PipelineResult>,
    result_bytes: usize,
    /// Admitted operations whose results have not been taken.
    admitted: usize,
    /// Bytes of operations in progress, including the expected size of their values.
    operation_bytes: usize,
    /// Reads that the stream must start again.
    deferred: DeferredReads,
    /// Bytes of received messages whose operations have not all started, and of the keys of deferred reads.
    backlog_bytes: usize,
    /// Covers all of the above.
    reservation: CallReservation,
    expected_bytes: usize,
}

impl State {
    fn end_operation(&mut self, ticket: &OperationTicket) {
        let (places, bytes) = (ticket.places(), ticket.cost_bytes());
        invariant!(
            self.admitted >= self.results.len() + places && self.operation_bytes >= bytes,
            "an operation is counted with its memory before it ends, and ends once"
        );
        self.admitted -= places;
        self.operation_bytes -= bytes;
    }

    const fn held_bytes(&self) -> usize {
        self.operation_bytes + self.result_bytes + self.backlog_bytes
    }
}

/// Connects operations, which finish in any thread, with the stream that sends their results.
#[derive(Default)]
pub struct ResultBuffer {
    state: Mutex<State>,
    /// Must be registered before the state is read, so that no change is missed.
    pub stream: Arc<AtomicWaker>,
    /// The stream has been dropped.
    abandoned: AtomicBool,
}

impl ResultBuffer {
    /// Drops all results; the client has disconnected.
    pub fn abandon(&self) {
        self.abandoned.store(true, Ordering::Relaxed);
        let mut state = self.state.lock();
        let dropped = (std::mem::take(&mut state.results), std::mem::take(&mut state.reservation));
        state.result_bytes = 0;
        drop(state);
        drop(dropped);
    }

    pub fn is_abandoned(&self) -> bool {
        self.abandoned.load(Ordering::Relaxed)
    }

    /// How many more operations may start.
    pub fn free_operations(&self, operations_max: usize, bytes_max: usize) -> usize {
        let state = self.state.lock();
        if state.operation_bytes + state.result_bytes >= bytes_max {
            return 0;
        }
        operations_max.saturating_sub(state.admitted)
    }

    /// The unused bytes of the reservation, and its total size.
    pub fn free_bytes(&self) -> (usize, u64) {
        let state = self.state.lock();
        let reserved = state.reservation.bytes();
        let all = usize::try_from(CALL_BYTES + reserved).unwrap_or(usize::MAX);
        (all.saturating_sub(state.held_bytes()), reserved)
    }

    /// Grows the reservation to this size if that is possible without waiting.
    pub fn grow(&self, memory: &CallMemory, bytes: u64) -> bool {
        memory.try_grow(&mut self.state.lock().reservation, bytes).is_ok()
    }

    /// Adds a reservation, of which `backlog_bytes` are used by a received message.
    pub fn add_reservation(&self, reservation: CallReservation, backlog_bytes: usize) {
        let mut state = self.state.lock();
        state.reservation.merge(reservation);
        state.backlog_bytes += backlog_bytes;
    }

    /// All operations of the last message have started.
    pub fn end_backlog(&self) {
        let mut state = self.state.lock();
        if state.deferred.is_empty() {
            state.backlog_bytes = 0;
        }
    }

    /// The expected size of the next value.
    pub fn expected_bytes(&self) -> usize {
        self.state.lock().expected_bytes.max(EXPECTED_BYTES_MIN)
    }

    /// Updates the expected size after an answer with this many values, which the node may have cut short.
    pub fn update_expected_bytes(&self, values: usize, bytes: usize, cut_short: bool) {
        let mean = bytes / values.max(1);
        let mut state = self.state.lock();
        let grown = if cut_short { state.expected_bytes * 4 } else { 0 };
        state.expected_bytes = (mean * 2).max(grown).clamp(EXPECTED_BYTES_MIN, VALUE_BYTES_MAX);
    }

    /// Counts operations that start.
    pub fn admit(&self, admitted: Admitted) {
        let mut state = self.state.lock();
        state.admitted += admitted.operations;
        state.operation_bytes += admitted.bytes;
        state.backlog_bytes = state.backlog_bytes.saturating_sub(admitted.message_bytes);
    }

    /// Returns reads to the stream, which starts them again when it has the memory. The first value has
    /// `first_bytes`, if that is known. The caller must wake the stream afterwards.
    pub fn defer(
        &self,
        reads: impl Iterator<Item = (OperationTicket, Bytes)>,
        mut first_bytes: usize,
    ) {
        let mut state = self.state.lock();
        for (ticket, key) in reads {
            state.end_operation(&ticket);
            state.backlog_bytes += ticket.message_bytes;
            let answer_bytes = std::mem::take(&mut first_bytes);
            state.deferred.push_back((OperationTicket { answer_bytes, ..ticket }, key));
        }
    }

    pub fn take_deferred(&self) -> DeferredReads {
        std::mem::take(&mut self.state.lock().deferred)
    }

    /// Adds results, with the memory that they have reserved by themselves. The caller must wake the stream afterwards.
    pub fn push<'a>(
        &self,
        results: impl IntoIterator<Item = (&'a OperationTicket, WireResult)>,
        reservation: CallReservation,
    ) {
        let mut state = self.state.lock();
        if self.is_abandoned() {
            return;
        }
        state.reservation.merge(reservation);
        for (ticket, mut result) in results {
            state.end_operation(ticket);
            // Its result has one place until it is taken.
            state.admitted += 1;
            state.result_bytes += result_bytes(&result);
            if state.results.len() > FRESH_RESULTS_MAX
                && let WireResult::Get(get) = &mut result
            {
                get.value = detached(&get.value);
            }
            state.results.push(PipelineResult { tag: ticket.tag, result: Some(result) });
        }
    }

    /// Takes the results of one message, with their memory.
    pub fn take(&self) -> (Vec<PipelineResult>, CallReservation) {
        let mut state = self.state.lock();
        let taken = if state.results.len() <= MESSAGE_RESULTS_MAX
            && state.result_bytes <= MESSAGE_BYTES_SOFT_MAX
        {
            let capacity = state.results.len();
            state.result_bytes = 0;
            std::mem::replace(&mut state.results, Vec::with_capacity(capacity))
        } else {
            let (count, bytes) = first_message(&state.results);
            state.result_bytes -= bytes;
            state.results.drain(..count).collect()
        };
        state.admitted -= taken.len();
        let spare = if state.admitted == 0 { 0 } else { SPARE_BYTES };
        let keep = state.held_bytes() as u64 + spare;
        let reservation = state.reservation.split_surplus(keep);
        (taken, reservation)
    }

    /// True if no operation is in progress and no result is waiting.
    pub fn is_idle(&self) -> bool {
        let state = self.state.lock();
        state.admitted == 0 && state.deferred.is_empty()
    }
}

/// How many of the first results fit in one message, and their bytes.
fn first_message(results: &[PipelineResult]) -> (usize, usize) {
    let (mut count, mut bytes) = (0, 0);
    for result in results.iter().take(MESSAGE_RESULTS_MAX) {
        let next = result.result.as_ref().map_or(0, result_bytes);
        if count > 0 && bytes + next > MESSAGE_BYTES_SOFT_MAX {
            break;
        }
        count += 1;
        bytes += next;
    }
    (count, bytes)
}

fn result_bytes(outcome: &WireResult) -> usize {
    RESULT_OVERHEAD_BYTES
        + match outcome {
            WireResult::Get(get) => get.value.len(),
            WireResult::BatchGet(batch) => {
                batch.values.iter().map(|get| get.value.len() + RESULT_OVERHEAD_BYTES).sum()
            }
            WireResult::Error(error) => error.message.len(),
            WireResult::Put(_) | WireResult::Delete(_) | WireResult::Increment(_) => 0,
        }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::v1::pipeline_operation::Operation;
    use rangedb_proto::v1::{GetResponse, PipelineOperation, PutResponse};
    use std::time::Duration;
    use tokio::time::Instant;

    fn admit(results: &ResultBuffer, tag: u64, answer_bytes: usize) -> OperationTicket {
        let operation = PipelineOperation { tag, timeout_ms: 0, operation: None };
        let ticket = OperationTicket::new(&operation, Instant::now(), Duration::ZERO, 0);
        let (ticket, mut admitted) =
            (OperationTicket { answer_bytes, ..ticket }, Admitted::default());
        admitted.add(&ticket);
        results.admit(admitted);
        ticket
    }

    fn push_put(results: &ResultBuffer, ticket: &OperationTicket) {
        let result = WireResult::Put(PutResponse { version: 1 });
        results.push([(ticket, result)], CallReservation::default());
    }

    #[test]
    fn operations_count_until_their_results_are_taken() {
        let results = ResultBuffer::default();
        let [first, second] = [1, 2].map(|tag| admit(&results, tag, 0));
        assert_eq!(results.free_operations(2, 1_000), 0);
        push_put(&results, &first);
        assert_eq!(results.free_operations(2, 1_000), 0, "the result was not taken yet");
        assert_eq!(results.take().0.len(), 1);
        assert_eq!(results.free_operations(2, 1_000), 1);
        assert!(!results.is_idle());
        push_put(&results, &second);
        assert_eq!(results.take().0.len(), 1);
        assert!(results.is_idle());
    }

    #[test]
    #[should_panic(expected = "broken invariant")]
    fn a_second_result_of_an_operation_is_never_sent() {
        let results = ResultBuffer::default();
        let ticket = admit(&results, 1, 0);
        push_put(&results, &ticket);
        push_put(&results, &ticket);
    }

    #[test]
    fn a_batch_get_takes_many_places_until_it_has_its_result() {
        let results = ResultBuffer::default();
        let operation = Some(Operation::BatchGet(Default::default()));
        let operation = PipelineOperation { tag: 1, timeout_ms: 0, operation };
        let ticket = OperationTicket::new(&operation, Instant::now(), Duration::ZERO, 0);
        let mut admitted = Admitted::default();
        admitted.add(&ticket);
        results.admit(admitted);
        assert_eq!(results.free_operations(100, usize::MAX), 36);
        push_put(&results, &ticket);
        assert_eq!(results.free_operations(100, usize::MAX), 99);
        assert!(results.take().0.len() == 1 && results.is_idle());
    }

    #[test]
    fn deferred_reads_leave_their_places_and_keep_the_stream_open() {
        let results = ResultBuffer::default();
        let reads = [1, 2].map(|tag| (admit(&results, tag, 500), Bytes::new()));
        assert_eq!(results.free_operations(5, 1_000), 0);
        results.defer(reads.into_iter(), 9_000);
        assert_eq!(results.free_operations(5, 1_000), 5);
        assert!(!results.is_idle());
        let deferred = results.take_deferred();
        let sizes: Vec<_> = deferred.iter().map(|(it, _)| (it.tag, it.answer_bytes)).collect();
        assert_eq!(sizes, [(1, 9_000), (2, 0)]);
    }

    #[test]
    fn messages_are_limited_in_size_but_hold_at_least_one_result() {
        let results = ResultBuffer::default();
        let large = Bytes::from(vec![0; MESSAGE_BYTES_SOFT_MAX + 1]);
        for tag in 0..3 {
            let get = GetResponse { found: true, value: large.clone(), version: 1, ttl_ms: 0 };
            let ticket = admit(&results, tag, 0);
            results.push([(&ticket, WireResult::Get(get))], CallReservation::default());
        }
        assert_eq!(
            results.free_operations(10, MESSAGE_BYTES_SOFT_MAX),
            0,
            "the bytes are bounded too"
        );
        for tag in 0..3 {
            let (taken, _) = results.take();
            assert_eq!((taken.len(), taken[0].tag), (1, tag));
        }
        assert!(results.take().0.is_empty() && results.is_idle());
    }

    #[test]
    fn the_next_value_is_expected_to_be_like_the_last_ones() {
        let results = ResultBuffer::default();
        assert_eq!(results.expected_bytes(), EXPECTED_BYTES_MIN);
        results.update_expected_bytes(0, 0, true);
        assert_eq!(results.expected_bytes(), EXPECTED_BYTES_MIN);
        results.update_expected_bytes(1, 0, true);
        assert_eq!(results.expected_bytes(), 4 * EXPECTED_BYTES_MIN);
        results.update_expected_bytes(4, 40_000, false);
        assert_eq!(results.expected_bytes(), 20_000);
        results.update_expected_bytes(1, 8 << 20, false);
        assert_eq!(results.expected_bytes(), VALUE_BYTES_MAX);
    }

    #[test]
    fn no_results_are_kept_for_a_disconnected_client() {
        let results = ResultBuffer::default();
        let [first, second] = [1, 2].map(|tag| admit(&results, tag, 0));
        push_put(&results, &first);
        results.abandon();
        push_put(&results, &second);
        assert!(results.take().0.is_empty());
    }
}
