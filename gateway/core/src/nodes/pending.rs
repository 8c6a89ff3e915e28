//! Requests that wait for an answer, by tag.
//!
//! Invariant: no tag is used twice, so a late answer matches nothing.

use super::waiter::{RequestOutcome, RequestWaiter};
use crate::admission::{CallerId, InFlight, Priority};
use foldhash::fast::FixedState;
use rangedb_proto::internal::v1::DataRequest;
use rangedb_proto::internal::v1::data_request::Operation;
use rangedb_proto::internal::v1::transaction_step::Kind;
use rangedb_service::budget::time_to_answer;
use rangedb_types::bandwidth::{SMALL_MESSAGE_BYTES_MAX, transfer_time};
use rangedb_types::{RangeId, invariant};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// A read with a higher answer limit goes into a separate queue of its connection, so that few large answers delay the
/// small ones.
pub const SMALL_ANSWER_BYTES_MAX: u64 = 256 << 10;

/// The most round trips of an attempt: to the node, from there to the oracle and its quorum, and to a follower.
pub const ATTEMPT_ROUND_TRIPS: u32 = 4;

/// The direction in which a request moves much data.
#[derive(Clone, Copy)]
pub(super) enum LargeTransfer {
    Request,
    Answer,
}

/// A request to be sent over a connection.
pub struct Submission {
    pub caller: CallerId,
    pub priority: Priority,
    pub request: DataRequest,
    pub expires: Instant,
    /// A long or narrow link may postpone `expires` until then.
    pub deadline: Instant,
    pub cost_bytes: usize,
}

impl Submission {
    /// A history from a node of 0.4.0 may exceed the limit of its answer by a large value.
    pub(super) const fn large_transfer(&self) -> Option<LargeTransfer> {
        if self.cost_bytes > SMALL_MESSAGE_BYTES_MAX {
            Some(LargeTransfer::Request)
        } else if self.large_answer_bytes() > 0
            || matches!(self.request.operation, Some(Operation::History(_)))
        {
            Some(LargeTransfer::Answer)
        } else {
            None
        }
    }

    /// Gives the attempt more time for a distant node, and sets the time within which the node must answer.
    pub(crate) fn allow_for(&mut self, round_trip: Duration, now: Instant) {
        self.expires = self.deadline.min(self.expires + ATTEMPT_ROUND_TRIPS * round_trip);
        let timeout = time_to_answer(self.expires.saturating_duration_since(now), round_trip);
        self.request.timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1);
    }

    /// True if the request counts against the node's credit. Requests of system priority are exempt because they must
    /// not wait. Lock requests and queries are exempt because they may wait long on the node, and would occupy the
    /// window meanwhile.
    fn uses_credit(&self) -> bool {
        self.priority != Priority::System
            && !matches!(self.step(), Some(Kind::Acquire(_) | Kind::TryAcquire(_)))
            && !matches!(self.request.operation, Some(Operation::Query(_)))
    }

    pub(super) const fn is_prewrite(&self) -> bool {
        matches!(self.step(), Some(Kind::Prewrite(_)))
    }

    /// True for the put by which a client renews a lock.
    pub(super) const fn is_renewal(&self) -> bool {
        matches!(&self.request.operation, Some(Operation::Put(put)) if put.keep_value && put.condition.is_some())
    }

    const fn step(&self) -> Option<&Kind> {
        match &self.request.operation {
            Some(Operation::TransactionStep(step)) => step.kind.as_ref(),
            _ => None,
        }
    }

    /// The limit of the answer if it is large enough to delay others on the stream; otherwise 0.
    pub const fn large_answer_bytes(&self) -> u64 {
        let bytes = self.request.answer_bytes_max;
        if bytes > SMALL_ANSWER_BYTES_MAX { bytes } else { 0 }
    }
}

/// True if only the range's leader can serve the request. Reads from followers and `CloseRanges` have a fallback, so
/// they need not wait for a silent node.
pub const fn needs_leader(request: &DataRequest) -> bool {
    request.replica.is_none() && !matches!(request.operation, Some(Operation::CloseRanges(_)))
}

/// A request that is queued or in flight.
pub struct PendingRequest {
    /// The range whose leader must answer; `None` if [`needs_leader`] is false for the request.
    pub range_id: Option<RangeId>,
    priority: Priority,
    uses_credit: bool,
    /// Present until the request is passed to the stream.
    request: Option<DataRequest>,
    /// When the request was queued.
    pub since: Instant,
    pub waiter: RequestWaiter,
    pub expires: Instant,
    pub deadline: Instant,
    pub cost_bytes: usize,
    large_answer_bytes: u64,
}

impl PendingRequest {
    pub const fn is_sent(&self) -> bool {
        self.request.is_none()
    }

    /// Ends the request because its stream has broken. Returns the waiter to notify and the outcome: `Lost` if the
    /// request was sent, and otherwise `NotSent`.
    pub fn end_broken(self) -> (RequestWaiter, RequestOutcome) {
        let outcome = if self.is_sent() { RequestOutcome::Lost } else { RequestOutcome::NotSent };
        (self.waiter, outcome)
    }

    /// Ends the request because its time is up.
    ///
    /// Returns the waiter to notify and the outcome. An unsent request ends as `Overloaded` if `is_held_back`, which
    /// means that flow control keeps the queue from being sent.
    pub fn end_expired(self, is_held_back: bool) -> (RequestWaiter, RequestOutcome) {
        match (self.request, is_held_back) {
            (None, _) => (self.waiter, RequestOutcome::TimedOut),
            (Some(_), true) => (self.waiter, RequestOutcome::Overloaded),
            (Some(_), false) => (self.waiter, RequestOutcome::NotSent),
        }
    }
}

/// The sums over all pending requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// Bytes of requests that were not sent yet.
    pub queued_bytes: usize,
    /// All requests in flight.
    pub sent: usize,
    /// Requests in flight that the window limits.
    pub in_flight: InFlight,
    /// The part of `in_flight` with [`Priority::Batch`].
    pub in_flight_batch: InFlight,
    /// The sum of [`Submission::large_answer_bytes`] over the requests of `in_flight`.
    pub large_answer_bytes: u64,
}

impl Load {
    fn add(&mut self, pending: &PendingRequest) {
        self.sent += usize::from(pending.is_sent());
        if !pending.is_sent() {
            self.queued_bytes += pending.cost_bytes;
        } else if pending.uses_credit {
            self.in_flight.add(pending.cost_bytes);
            if pending.priority == Priority::Batch {
                self.in_flight_batch.add(pending.cost_bytes);
            }
            self.large_answer_bytes += pending.large_answer_bytes;
        }
    }

    fn remove(&mut self, pending: &PendingRequest) {
        self.sent -= usize::from(pending.is_sent());
        if !pending.is_sent() {
            self.queued_bytes -= pending.cost_bytes;
        } else if pending.uses_credit {
            self.in_flight.remove(pending.cost_bytes);
            if pending.priority == Priority::Batch {
                self.in_flight_batch.remove(pending.cost_bytes);
            }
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
    pub fn send(&mut self, tag: u64) -> Option<DataRequest> {
        let pending = self.requests.get_mut(&tag).filter(|it| !it.is_sent())?;
        self.load.remove(pending);
        let request = pending.request.take();
        self.load.add(pending);
        request
    }

    /// Adds a request, and returns its tag.
    pub fn insert(&mut self, submission: Submission, waiter: RequestWaiter, now: Instant) -> u64 {
        let large_answer_bytes = submission.large_answer_bytes();
        let uses_credit = submission.uses_credit();
        let Submission { priority, request, expires, deadline, cost_bytes, .. } = submission;
        let pending = PendingRequest {
            range_id: needs_leader(&request).then_some(RangeId(request.range_id)),
            priority,
            uses_credit,
            request: Some(request),
            since: now,
            waiter,
            expires,
            deadline,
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

    /// The range of each pending request that only a leader can answer. A range may appear more than once.
    pub fn ranges(&self) -> impl Iterator<Item = RangeId> {
        self.requests.values().filter_map(|pending| pending.range_id)
    }

    /// The time that the sent requests may need to reach the node.
    pub fn transfer_time(&self) -> Duration {
        let sent = self.requests.values().filter(|pending| pending.is_sent());
        sent.map(|pending| transfer_time(pending.cost_bytes)).sum()
    }

    /// Removes the requests that meet a condition.
    pub fn take_if(&mut self, ends: impl Fn(&PendingRequest) -> bool) -> Vec<PendingRequest> {
        let Load { sent, in_flight, .. } = self.load;
        invariant!(
            in_flight.requests <= sent && sent <= self.len(),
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
    use super::*;
    use rangedb_proto::internal::v1::TransactionStep;

    fn insert(table: &mut PendingTable, expires: Instant) -> u64 {
        let submission = Submission {
            caller: CallerId(1),
            priority: Priority::Batch,
            request: DataRequest::default(),
            expires,
            deadline: expires,
            cost_bytes: 1,
        };
        table.insert(submission, tokio::sync::oneshot::channel().0, expires)
    }

    fn in_flight(table: &PendingTable) -> (usize, usize) {
        (table.load().in_flight.requests, table.load().in_flight_batch.requests)
    }

    #[test]
    #[should_panic(expected = "only pending requests hold places")]
    fn a_request_that_vanishes_without_an_outcome_breaks_an_invariant() {
        let (mut table, now) = (PendingTable::default(), Instant::now());
        let tag = insert(&mut table, now);
        table.send(tag);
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
        assert!(table.send(tags[0]).is_some() && table.send(tags[0]).is_none());
        assert!(table.send(tags[1]).is_some());
        assert_eq!(in_flight(&table), (2, 2));
        table.remove(tags[0]);
        assert_eq!(in_flight(&table), (1, 1));
        assert_eq!(table.take_all().len(), 2);
        assert_eq!(in_flight(&table), (0, 0));
    }

    #[test]
    fn requests_that_may_wait_for_long_use_no_credit() {
        let uses_credit = |operation, priority| {
            let request = DataRequest { operation: Some(operation), ..DataRequest::default() };
            let (caller, expires) = (CallerId::default(), Instant::now());
            Submission { caller, priority, request, expires, deadline: expires, cost_bytes: 1 }
                .uses_credit()
        };
        let step = |kind| Operation::TransactionStep(TransactionStep { kind: Some(kind) });
        assert!(uses_credit(Operation::Scan(Default::default()), Priority::Normal));
        assert!(uses_credit(step(Kind::Prewrite(Default::default())), Priority::Normal));
        assert!(!uses_credit(step(Kind::Rollback(Default::default())), Priority::System));
        assert!(!uses_credit(step(Kind::Acquire(Default::default())), Priority::Normal));
        assert!(!uses_credit(Operation::Query(Default::default()), Priority::Normal));
    }
}
