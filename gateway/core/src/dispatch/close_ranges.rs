//! Closes a version in many ranges with one request to each node that leads some of them.
//!
//! There is one attempt, and a failure is no error: the caller reads the history of the ranges that were not proven
//! unchanged, with all the rules for retries.

use super::Dispatcher;
use crate::admission::Requester;
use crate::nodes::{CallerId, RequestOutcome, Submission};
use crate::routing::Route;
use crate::unordered::unordered;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use prost::Message as _;
use rangedb_proto::internal::v1::data_request::Operation as WireOperation;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::{DataRequest, NodeCloseRanges, node_close_ranges};
use rangedb_types::{NodeId, Timestamp};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// Maximum number of ranges in one request, so that each request is a small message and a short job for a read thread
/// of the node.
const RANGES_MAX: usize = 512;
/// Maximum number of requests in flight for one call of `close_ranges`.
const CONCURRENT_MAX: usize = 16;

impl Dispatcher {
    /// Asks the leaders which ranges have no change above their given timestamp and up to `version`.
    ///
    /// Returns one number for each range, in order: a log index if the range has no such change and will never get one,
    /// and otherwise zero.
    pub fn close_ranges<'a>(
        &'a self,
        ranges: &'a [(&'a Route, Timestamp)],
        version: Timestamp,
    ) -> BoxFuture<'a, Vec<u64>> {
        Box::pin(async move {
            let mut by_leader: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
            for (at, (route, _)) in ranges.iter().enumerate() {
                if let Some(leader) = route.leader() {
                    by_leader.entry(leader).or_default().push(at);
                }
            }
            let mut requests = Vec::new();
            for (node, led) in &by_leader {
                for chunk in led.chunks(RANGES_MAX) {
                    let ranges = chunk.iter().map(|at| on_wire(ranges[*at])).collect();
                    let close = NodeCloseRanges { version: version.0, ranges };
                    requests.push(async move {
                        (self.ask_to_close(*node, close).await, chunk.to_vec())
                    });
                }
            }
            let mut answers = unordered(requests.into_iter(), CONCURRENT_MAX);
            let mut log_indexes = vec![0; ranges.len()];
            while let Some((proven, chunk)) = answers.next().await {
                chunk.iter().zip(proven).for_each(|(at, index)| log_indexes[*at] = index);
            }
            log_indexes
        })
    }

    /// Sends one request to a node, and returns the log index of each range in it. Returns an empty list after a
    /// failure.
    async fn ask_to_close(&self, node: NodeId, close: NodeCloseRanges) -> Vec<u64> {
        let (now, Requester { priority, caller }) = (Instant::now(), Requester::current());
        let request = DataRequest {
            epoch: Some(Default::default()),
            timeout_ms: u32::try_from(self.attempt_timeout.as_millis()).unwrap_or(u32::MAX),
            operation: Some(WireOperation::CloseRanges(close)),
            ..DataRequest::default()
        };
        let submission = Submission {
            caller: CallerId(caller),
            priority,
            cost_bytes: request.encoded_len(),
            request,
            expires: now + self.attempt_timeout,
            deadline: now + self.attempt_timeout,
        };
        match self.nodes.submit(node, submission, now).await {
            Ok(RequestOutcome::Answered(Some(Answer::CloseRanges(closed)))) => closed.log_indexes,
            _ => Vec::new(),
        }
    }
}

const fn on_wire((route, after): (&Route, Timestamp)) -> node_close_ranges::Range {
    node_close_ranges::Range {
        range_id: route.descriptor.range_id.get(),
        epoch_version: route.descriptor.epoch.version,
        after_version: after.0,
    }
}
