//! Builds the request of one attempt from an operation and its route.

use super::{Dispatcher, Execution, KeyBound, Operation, ReadOptions};
use crate::nodes::{ATTEMPT_ROUND_TRIPS, Submission};
use crate::routing::Route;
use bytes::Bytes;
use rangedb_proto::internal::v1::DataRequest;
use rangedb_proto::internal::v1::data_request::Operation as WireOperation;
use rangedb_service::budget::{Budget, halfway};
use rangedb_service::traces::TraceSpan;
use rangedb_types::bandwidth::transfer_time;
use rangedb_types::limits::VALUE_BYTES_MAX;
use rangedb_types::{NodeId, Span, Timestamp, reaches};
use std::time::Duration;
use tokio::time::Instant;

/// The operation as it is sent to a node. A scan or query is limited to the range of the route: after a split, a node
/// may still have the old range, while the rest of the keys has another route by now.
fn operation_in_range(operation: &Operation, route: &Route, repeated: bool) -> WireOperation {
    let mut wire = operation.to_wire(repeated);
    match &mut wire {
        WireOperation::Scan(scan) => limit_to_range(&mut scan.start, &mut scan.end, route),
        WireOperation::Query(query) => limit_to_range(&mut query.start, &mut query.end, route),
        _ => {}
    }
    wire
}

fn limit_to_range(first: &mut Bytes, bound: &mut Bytes, route: &Route) {
    let Span { start, end } = &route.descriptor.span;
    if first[..] < start[..] {
        *first = Bytes::copy_from_slice(start);
    }
    if !reaches(end, bound) {
        *bound = Bytes::copy_from_slice(end);
    }
}

/// Marks a read whose version the oracle is known to have reached, so that the node need not ask the oracle.
fn mark_past(mut wire: WireOperation, latest_seen: Timestamp) -> WireOperation {
    let is_past = |version| (1..=latest_seen.0).contains(&version);
    match &mut wire {
        WireOperation::Get(get) => get.is_past = is_past(get.read_version),
        WireOperation::Scan(scan) => scan.is_past = is_past(scan.read_version),
        WireOperation::Query(query) => query.is_past = is_past(query.read_version),
        WireOperation::History(history) => history.is_past = is_past(history.read_version),
        _ => {}
    }
    wire
}

impl Dispatcher {
    /// The request of an attempt that starts now, with its time limit. The connection adds its tag.
    pub fn submission(
        &self,
        operation: &Operation,
        route: &Route,
        execution: &Execution,
        now: Instant,
    ) -> Submission {
        let cost_bytes = operation.cost_bytes();
        // A write crosses two links: to the leader, and from there to a follower.
        let mut limit =
            self.attempt_timeout + operation.planned_wait() + 2 * transfer_time(cost_bytes);
        let Budget { waits_end, deadline } = execution.budget;
        // No client sets the deadline of a history or of a job's read. A change may have a value and the previous one.
        let is_patient = matches!(operation, Operation::History(..))
            || operation.read_options().is_some_and(|it| it.background);
        let overtime = transfer_time(if is_patient { 2 * VALUE_BYTES_MAX } else { 0 });
        // A request that is sent after the waits have ended decides an outcome, and still needs its latch.
        let mut wait = if now < waits_end { waits_end } else { halfway(deadline) } - now;
        if let Operation::TransactionStep(_) = operation {
            // A step may wait for its whole limit, and then needs its round trips between servers.
            wait = wait.min(limit);
            limit += ATTEMPT_ROUND_TRIPS * self.nodes.longest_round_trip();
        }
        let wire = operation_in_range(operation, route, execution.maybe_applied());
        let mut submission = Submission {
            caller: execution.caller,
            priority: operation.priority(execution.priority),
            request: DataRequest {
                range_id: route.descriptor.range_id.get(),
                epoch: Some(route.descriptor.epoch.into()),
                wait_ms: Some(u32::try_from(wait.as_micros().div_ceil(1000)).unwrap_or(u32::MAX)),
                operation: Some(mark_past(wire, self.timestamps.latest_seen())),
                answer_bytes_max: execution.answer_bytes_max,
                obeys_job_guards: operation.read_options().is_some_and(|it| !it.background),
                accepts_erased: operation.read_options().is_some_and(ReadOptions::accepts_erased),
                ..DataRequest::default()
            },
            expires: deadline.min(now + limit),
            deadline: deadline + overtime,
            cost_bytes,
        };
        submission.allow_for(Duration::ZERO, now);
        submission
    }
}

/// The span of one attempt in the trace of the running task.
pub(super) fn attempt_span(route: &Route, node: NodeId) -> TraceSpan {
    let mut span = TraceSpan::client("attempt");
    span.set("rangedb.range_id", route.descriptor.range_id.get());
    span.set("rangedb.node_id", node.get());
    span
}

/// False if a step or a `DeleteRange` extends beyond the route's range. The caller must then divide
/// the operation at the end of the range.
pub(super) fn is_in_range(operation: &Operation, route: &Route) -> bool {
    let range_end = &route.descriptor.span.end;
    match operation {
        Operation::DeleteRange(delete, _) => reaches(range_end, &delete.end),
        Operation::TransactionStep(step) => match &step.upper {
            KeyBound::Included(last) => route.descriptor.span.contains(last),
            KeyBound::Excluded(end) => reaches(range_end, end),
        },
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::super::operation::{ReadOptions, first_attempt};
    use super::*;
    use rangedb_proto::internal::v1::{NodeDeleteRange, NodeScan};
    use rangedb_types::{Epoch, RangeDescriptor, RangeId};

    /// A route to the range from `m` to `t`.
    fn route() -> Route {
        let span = Span { start: b"m".to_vec(), end: b"t".to_vec() };
        let (range_id, epoch) = (RangeId(1), Epoch::default());
        Route::new(RangeDescriptor { range_id, span, epoch, replicas: vec![] }, None)
    }

    #[test]
    fn a_range_deletion_that_exceeds_its_range_must_be_divided() {
        let delete = |end: &'static str| {
            let delete = NodeDeleteRange { start: "n".into(), end: end.into(), identity: None };
            Operation::DeleteRange(delete, first_attempt(Bytes::new(), Timestamp(1)))
        };
        let route = route();
        assert_eq!(
            ["t", "u", ""].map(|end| is_in_range(&delete(end), &route)),
            [true, false, false]
        );
    }

    #[test]
    fn only_a_version_that_the_gateway_has_seen_is_marked_as_past() {
        let is_past = |read_version| {
            let scan = WireOperation::Scan(NodeScan { read_version, ..NodeScan::default() });
            matches!(mark_past(scan, Timestamp(7)), WireOperation::Scan(scan) if scan.is_past)
        };
        assert_eq!([0, 7, 8].map(is_past), [false, true, false]);
    }

    #[test]
    fn a_scan_is_limited_to_the_range_of_its_route() {
        let route = route();
        let scan =
            NodeScan { start: "a".into(), bytes_max: 1, reverse: true, ..NodeScan::default() };
        let read = |scan| Operation::Scan(scan, ReadOptions::default());
        let cut = |scan: NodeScan| match operation_in_range(&read(scan), &route, false) {
            WireOperation::Scan(scan) => (scan.start, scan.end),
            other => panic!("{other:?}"),
        };
        let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
        assert_eq!(cut(scan.clone()), (bytes("m"), bytes("t")));
        let within = NodeScan { start: bytes("n"), end: bytes("o"), ..scan };
        assert_eq!(cut(within), (bytes("n"), bytes("o")));
    }
}
