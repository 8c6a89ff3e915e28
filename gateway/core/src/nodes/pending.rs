//! Requests that wait for an answer, by tag.
//!
//! Invariant: no tag is used twice, so a late answer matches nothing.

use super::queue::CallerId;
use super::waiter::{RequestOutcome, RequestWaiter};
use crate::admission::{Priority, Window, WindowClass};
use foldhash::fast::FixedState;
use rangedb_proto::internal::v1::data_request::Operation;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::transaction_step::Kind;
use rangedb_proto::internal::v1::{DataRequest, NodeError, node_error};
use rangedb_service::calls::SMALL_BYTES_MAX;
use rangedb_types::{RangeId, invariant};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// Reads whose answers may be larger take turns in a connection.
pub const SMALL_ANSWER_BYTES_MAX: u64 = 256 << 10;

/// What the round trip of a request says about its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoundTrip {
    /// It takes long only if the node is overloaded.
    Measured(WindowClass),
    /// The request is large, and takes long by itself.
    Ignored,
    /// The request may wait for locks or for the threads of queries, or must not wait in the gateway. It does not count
    /// as in flight, so it takes no place from others.
    Unlimited,
}

impl RoundTrip {
    pub fn of_request(request: &DataRequest, priority: Priority, cost_bytes: usize) -> Self {
        match &request.operation {
            _ if priority == Priority::System => Self::Unlimited,
            Some(Operation::TransactionStep(step))
                if matches!(step.kind, Some(Kind::Acquire(_))) =>
            {
                Self::Unlimited
            }
            Some(Operation::Query(_)) => Self::Unlimited,
            _ if cost_bytes as u64 > SMALL_BYTES_MAX => Self::Ignored,
            Some(Operation::Get(_)) => Self::Measured(WindowClass::Read),
            Some(Operation::Put(_) | Operation::Delete(_) | Operation::Increment(_)) => {
                Self::Measured(WindowClass::Write)
            }
            _ => Self::Ignored,
        }
    }
}

/// A request to be sent over a connection.
pub struct Submission {
    pub caller: CallerId,
    pub priority: Priority,
    pub request: DataRequest,
    pub expires: Instant,
    pub cost_bytes: usize,
}

impl Submission {
    /// The limit of the answer if it is large enough to delay others on the stream; otherwise 0.
    pub const fn large_answer_bytes(&self) -> u64 {
        let bytes = self.request.answer_bytes_max;
        if bytes > SMALL_ANSWER_BYTES_MAX { bytes } else { 0 }
    }
}

/// False for requests whose caller has another way to the answer: reads from followers, and closing many ranges.
pub const fn needs_leader(request: &DataRequest) -> bool {
    request.replica.is_none() && !matches!(request.operation, Some(Operation::CloseRanges(_)))
}

/// A request that is queued or in flight.
pub struct PendingRequest {
    /// The range whose leader the request needs.
    pub range_id: Option<RangeId>,
    priority: Priority,
    round_trip: RoundTrip,
    /// Present until the request is passed to the stream.
    request: Option<DataRequest>,
    /// When the request was passed to the stream, or queued if it has not been.
    pub since: Instant,
    pub waiter: RequestWaiter,
    pub expires: Instant,
    pub cost_bytes: usize,
    large_answer_bytes: u64,
}

impl PendingRequest {
    pub const fn is_sent(&self) -> bool {
        self.request.is_none()
    }

    /// The waiter and its outcome if the stream breaks now.
    pub fn end_broken(self) -> (RequestWaiter, RequestOutcome) {
        let outcome = if self.is_sent() { RequestOutcome::Lost } else { RequestOutcome::NotSent };
        (self.waiter, outcome)
    }

    /// The same if the request expires now. `is_held_back`: the queue waits for a place in the window.
    pub fn end_expired(self, is_held_back: bool) -> (RequestWaiter, RequestOutcome) {
        match (self.request, is_held_back) {
            (None, _) => (self.waiter, RequestOutcome::TimedOut),
            (Some(_), true) => (self.waiter, RequestOutcome::Overloaded),
            (Some(_), false) => (self.waiter, RequestOutcome::NotSent),
        }
    }

    /// Records what the answer says about the load of the node. Errors are not measured: some are immediate, and others
    /// take long without any load.
    pub fn record_answer(&self, window: &mut Window, answer: Option<&Answer>, now: Instant) {
        let is_comparable = match answer {
            Some(Answer::Error(it)) if is_refused_by_node(it) => return window.record_refusal(now),
            Some(Answer::Error(_)) => false,
            Some(Answer::Get(page)) => {
                let bytes: usize = page.values.iter().map(|value| value.value.len()).sum();
                bytes as u64 <= SMALL_BYTES_MAX
            }
            _ => true,
        };
        match self.round_trip {
            RoundTrip::Measured(class) if is_comparable => {
                window.record_answer(class, now.saturating_duration_since(self.since), now);
            }
            _ => window.record_unmeasured(now),
        }
    }

    /// Records that the request expired.
    pub fn record_timeout(&self, window: &mut Window, now: Instant) {
        if let (None, RoundTrip::Measured(class)) = (&self.request, self.round_trip) {
            window.record_answer(class, Duration::MAX, now);
        }
    }
}

/// True if the whole node is overloaded, and not only a range.
const fn is_refused_by_node(error: &NodeError) -> bool {
    matches!(
        error.kind,
        Some(node_error::Kind::Overloaded(node_error::Overloaded { whole_node: true }))
    )
}

/// The sums over all pending requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// Bytes of requests that were not sent yet.
    pub queued_bytes: usize,
    /// All requests in flight.
    pub sent: usize,
    /// Requests in flight that the window limits.
    pub in_flight: usize,
    /// The part of `in_flight` with [`Priority::Batch`].
    pub in_flight_batch: usize,
    /// See [`Submission::large_answer_bytes`]; only of requests that were sent.
    pub large_answer_bytes: u64,
}

impl Load {
    fn add(&mut self, pending: &PendingRequest) {
        self.sent += usize::from(pending.is_sent());
        if !pending.is_sent() {
            self.queued_bytes += pending.cost_bytes;
        } else if pending.round_trip != RoundTrip::Unlimited {
            self.in_flight += 1;
            self.in_flight_batch += usize::from(pending.priority == Priority::Batch);
            self.large_answer_bytes += pending.large_answer_bytes;
        }
    }

    fn remove(&mut self, pending: &PendingRequest) {
        self.sent -= usize::from(pending.is_sent());
        if !pending.is_sent() {
            self.queued_bytes -= pending.cost_bytes;
        } else if pending.round_trip != RoundTrip::Unlimited {
            self.in_flight -= 1;
            self.in_flight_batch -= usize::from(pending.priority == Priority::Batch);
            self.large_answer_bytes -= pending.large_answer_bytes;
        }
    }
}

/// The pending requests of a connection.
#[derive(Default)]
pub struct PendingTable {
    /// The fixed seed makes the order in which requests fail repeatable.
    requests: HashMap<u64, PendingRequest, FixedState>,
    last_tag: u64,
    load: Load,
}

impl PendingTable {
    pub fn len(&self) -> usize {
        self.requests.len()
    }

    pub const fn load(&self) -> Load {
        self.load
    }

    /// Takes a request out to pass it to the stream.
    pub fn send(&mut self, tag: u64, now: Instant) -> Option<DataRequest> {
        let pending = self.requests.get_mut(&tag).filter(|it| !it.is_sent())?;
        self.load.remove(pending);
        let request = pending.request.take();
        pending.since = now;
        self.load.add(pending);
        request
    }

    /// Adds a request, and returns its tag.
    pub fn insert(&mut self, submission: Submission, waiter: RequestWaiter, now: Instant) -> u64 {
        let large_answer_bytes = submission.large_answer_bytes();
        let Submission { priority, request, expires, cost_bytes, .. } = submission;
        let pending = PendingRequest {
            range_id: needs_leader(&request).then_some(RangeId(request.range_id)),
            priority,
            round_trip: RoundTrip::of_request(&request, priority, cost_bytes),
            request: Some(request),
            since: now,
            waiter,
            expires,
            cost_bytes,
            large_answer_bytes,
        };
        self.load.add(&pending);
        self.last_tag += 1;
        self.requests.insert(self.last_tag, pending);
        self.last_tag
    }

    pub fn get_mut(&mut self, tag: u64) -> Option<&mut PendingRequest> {
        self.requests.get_mut(&tag)
    }

    pub fn remove(&mut self, tag: u64) -> Option<PendingRequest> {
        self.requests.remove(&tag).inspect(|pending| self.load.remove(pending))
    }

    /// The ranges whose leaders the requests need, each as often as it has requests.
    pub fn ranges(&self) -> impl Iterator<Item = RangeId> {
        self.requests.values().filter_map(|pending| pending.range_id)
    }

    /// Removes the requests that meet a condition.
    pub fn take_if(&mut self, ends: impl Fn(&PendingRequest) -> bool) -> Vec<PendingRequest> {
        let Load { sent, in_flight, .. } = self.load;
        invariant!(
            in_flight <= sent && sent <= self.len(),
            "only pending requests hold places in the window"
        );
        let ended = self.requests.extract_if(|_, pending| ends(pending));
        ended.map(|(_, pending)| pending).inspect(|it| self.load.remove(it)).collect()
    }

    /// Removes all requests.
    pub fn take_all(&mut self) -> Vec<PendingRequest> {
        self.load = Load::default();
        self.requests.drain().map(|(_, pending)| pending).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::waiter::oneshot_waiter;
    use super::*;

    fn insert(table: &mut PendingTable, expires: Instant) -> u64 {
        let submission = Submission {
            caller: CallerId::Stream(1),
            priority: Priority::Batch,
            request: DataRequest::default(),
            expires,
            cost_bytes: 1,
        };
        table.insert(submission, oneshot_waiter().0, expires)
    }

    fn in_flight(table: &PendingTable) -> (usize, usize) {
        (table.load().in_flight, table.load().in_flight_batch)
    }

    #[test]
    #[should_panic(expected = "only pending requests hold places")]
    fn a_request_that_vanishes_without_an_outcome_breaks_an_invariant() {
        let (mut table, now) = (PendingTable::default(), Instant::now());
        let tag = insert(&mut table, now);
        table.send(tag, now);
        table.requests.clear();
        table.take_if(|_| false);
    }

    #[test]
    fn a_late_answer_matches_no_request() {
        let mut table = PendingTable::default();
        let now = Instant::now();
        let first = insert(&mut table, now);
        assert!(table.remove(first).is_some() && table.remove(first).is_none());
        let second = insert(&mut table, now);
        assert_ne!(first, second);
        assert!(table.remove(first).is_none() && table.get_mut(second).is_some());
        assert_eq!((table.len(), table.load().queued_bytes), (1, 1));
    }

    #[test]
    fn only_what_expired_is_taken() {
        let mut table = PendingTable::default();
        let now = Instant::now();
        let old = insert(&mut table, now);
        let new = insert(&mut table, now + Duration::from_secs(1));
        assert_eq!(table.take_if(|it| it.expires <= now).len(), 1);
        assert!(table.get_mut(old).is_none() && table.get_mut(new).is_some());
        assert_eq!(table.take_all().len(), 1);
        assert_eq!((table.len(), table.load()), (0, Load::default()));
    }

    #[test]
    fn requests_are_in_flight_from_their_sending_to_their_end() {
        let mut table = PendingTable::default();
        let now = Instant::now();
        let tags: Vec<_> = (0..3).map(|_| insert(&mut table, now)).collect();
        assert_eq!(in_flight(&table), (0, 0));
        assert!(table.send(tags[0], now).is_some() && table.send(tags[0], now).is_none());
        assert!(table.send(tags[1], now).is_some());
        assert_eq!(in_flight(&table), (2, 2));
        table.remove(tags[0]);
        assert_eq!(in_flight(&table), (1, 1));
        assert_eq!(table.take_all().len(), 2);
        assert_eq!(in_flight(&table), (0, 0));
    }

    #[test]
    fn only_small_requests_without_locks_are_measured() {
        use rangedb_proto::internal::v1::{NodeGet, NodeScan, TransactionStep, transaction_step};
        let of = |operation, priority, bytes| {
            let request = DataRequest { operation: Some(operation), ..DataRequest::default() };
            RoundTrip::of_request(&request, priority, bytes)
        };
        let get = || Operation::Get(NodeGet::default());
        let measured = RoundTrip::Measured(WindowClass::Read);
        assert_eq!(of(get(), Priority::Normal, 100), measured);
        assert_eq!(of(get(), Priority::Normal, 1 << 20), RoundTrip::Ignored);
        assert_eq!(of(get(), Priority::System, 100), RoundTrip::Unlimited);
        let scan = Operation::Scan(NodeScan::default());
        assert_eq!(of(scan, Priority::Normal, 100), RoundTrip::Ignored);
        let query = Operation::Query(rangedb_proto::internal::v1::NodeQuery::default());
        assert_eq!(of(query, Priority::Normal, 100), RoundTrip::Unlimited);
        let kind = Some(Kind::Acquire(transaction_step::Acquire::default()));
        let acquire = Operation::TransactionStep(TransactionStep { kind });
        assert_eq!(of(acquire, Priority::Normal, 100), RoundTrip::Unlimited);
    }
}
