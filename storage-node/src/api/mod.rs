//! The gRPC service `Node`: data requests of gateways, and maintenance calls of gateways and other nodes.
//!
//! Invariants: every request of a stream is answered once; while a gateway does not read its answers, no requests are
//! read from it; a write is completed even if its stream has ended.

mod admission;
mod cache_reads;
mod credit;
mod decode;
mod dispatcher;
mod encode;
mod fields;
mod flow_control;
mod guarded_reads;
pub(crate) mod inspection;
pub mod metrics;
mod notify_changes;
mod reservations;
mod slices;
#[cfg(feature = "fault-injection")]
pub mod standalone;
mod steps;
mod traced;
mod turns;

pub use admission::Admission;
pub use dispatcher::RequestDispatcher;
pub use flow_control::ResponseStream;

use crate::execution::deadlock::Detector;
use crate::execution::{RequestError, not_leader, propose_error};
use crate::health::damage::{CheckScope, CheckStarter};
use crate::space::gc::{Abandoned, Reclaimer};
use futures::stream::BoxStream;
use rangedb_host::blocking;
use rangedb_multiraft::store::consistency_checks::ChecksumResult;
use rangedb_multiraft::store::{ProposeError, ReplicaHandle, Store};
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::node_server::Node;
use rangedb_service::server::after_other_tasks;
use rangedb_types::{RangeId, Span};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

/// Maximum time to wait for a replica's checksum.
const CHECKSUM_WAIT_MAX: Duration = Duration::from_secs(60);
/// How often a call that waits for a checksum checks that the replica still exists.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time until a consistency check is applied on the leader.
const CHECK_START_MAX: Duration = Duration::from_secs(10);

/// The service.
pub struct NodeService {
    pub dispatcher: Arc<RequestDispatcher>,
    pub store: Store,
    pub detector: Arc<Detector>,
    pub abandoned: Arc<Abandoned>,
    pub reclaimer: Arc<Reclaimer>,
    pub checks: CheckStarter,
}

impl NodeService {
    /// Waits until a replica has reached a consistency check, as long as it belongs to this node.
    async fn checksum(
        &self,
        replica: &Arc<ReplicaHandle>,
        (check_id, index): (u64, u64),
        limit: Duration,
    ) -> Result<ChecksumResult, Status> {
        let (range_id, begun) = (replica.range_id(), Instant::now());
        while let Some(left) = limit.checked_sub(begun.elapsed()) {
            let wait = left.min(REMOVAL_CHECK_INTERVAL);
            if let Some(result) = replica.checksum(check_id, wait).await {
                return Ok(result);
            }
            let now = self.store.replica(range_id);
            if now.is_none_or(|now| now.replica_id() != replica.replica_id()) {
                let message = format!("the replica of range {range_id} was removed meanwhile");
                return Err(Status::not_found(message));
            }
            if replica.has_skipped_check(check_id, index) {
                let message = format!("range {range_id} has skipped the check by a snapshot");
                return Err(Status::aborted(message));
            }
        }
        let message = format!("range {range_id} has not reached the check in time");
        Err(Status::deadline_exceeded(message))
    }

    /// Returns the requested keys that the check leaves out.
    async fn start_check(
        &self,
        request: wire::StartConsistencyCheckRequest,
    ) -> Result<Option<Span>, RequestError> {
        let range_id = RangeId(request.range_id);
        let replica = self.store.replica(range_id).ok_or(RequestError::RangeNotFound(range_id))?;
        if replica.leadership().is_none() {
            return Err(not_leader(&*replica));
        }
        let keys = match request.keys {
            Some(keys) => Span { start: keys.start.into(), end: keys.end.into() },
            None => replica.descriptor().span.clone(),
        };
        let scope = if request.by_slices {
            CheckScope::Requested(keys.clone())
        } else {
            CheckScope::WholeRange
        };
        let proposed = self.checks.start(&replica, request.check_id, scope);
        match tokio::time::timeout(CHECK_START_MAX, proposed).await {
            Ok(Ok(rest)) => Ok(rest),
            // A check changes nothing, so starting another one is safe.
            Ok(Err(ProposeError::OutcomeUnknown | ProposeError::Stopping)) | Err(_) => Err(
                RequestError::NotReady("the outcome of the check is unknown; start another one"),
            ),
            Ok(Err(error)) => Err(propose_error(&error, &*replica, &self.store, &keys)),
        }
    }
}

impl Node for NodeService {
    type DataStream = BoxStream<'static, Result<wire::DataResponses, Status>>;
    type NotifyChangesStream = BoxStream<'static, Result<wire::ChangedSpans, Status>>;
    type DetectDeadlocksStream = BoxStream<'static, Result<wire::DeadlockFound, Status>>;

    async fn data(
        &self,
        request: Request<Streaming<wire::DataRequests>>,
    ) -> Result<Response<Self::DataStream>, Status> {
        let answers = RequestDispatcher::serve(&self.dispatcher, request.into_inner());
        let answers: Self::DataStream = Box::pin(after_other_tasks(answers));
        Ok(Response::new(answers))
    }

    async fn notify_changes(
        &self,
        request: Request<Streaming<wire::NotifyChangesRequest>>,
    ) -> Result<Response<Self::NotifyChangesStream>, Status> {
        let (store, stop) = (self.store.clone(), self.dispatcher.stop.clone());
        Ok(Response::new(notify_changes::serve(store, request.into_inner(), stop)))
    }

    async fn detect_deadlocks(
        &self,
        request: Request<Streaming<wire::WaitForReport>>,
    ) -> Result<Response<Self::DetectDeadlocksStream>, Status> {
        Ok(Response::new(self.detector.serve(request.into_inner())?))
    }

    async fn take_abandoned_intents(
        &self,
        _request: Request<wire::TakeAbandonedIntentsRequest>,
    ) -> Result<Response<wire::TakeAbandonedIntentsResponse>, Status> {
        Ok(Response::new(steps::encode_abandoned(self.abandoned.take())))
    }

    async fn reclaim(
        &self,
        request: Request<wire::ReclaimRequest>,
    ) -> Result<Response<wire::ReclaimResponse>, Status> {
        let request = request.into_inner();
        let span = Span::new(request.start.to_vec(), request.end.to_vec())
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let range_id = RangeId(request.range_id);
        Ok(Response::new(match self.reclaimer.reclaim(&request, &span).await {
            Ok((range, removed)) => wire::ReclaimResponse {
                range: Some((&*range).into()),
                versions: removed.versions,
                bytes: removed.bytes,
                is_empty: removed.is_empty,
                applied_index: self.store.replica(range_id).map_or(0, |it| it.applied_index()),
                ..wire::ReclaimResponse::default()
            },
            Err(error) => wire::ReclaimResponse {
                error: Some(encode::node_error(error)),
                ..wire::ReclaimResponse::default()
            },
        }))
    }

    async fn compact(
        &self,
        request: Request<wire::CompactRequest>,
    ) -> Result<Response<wire::CompactResponse>, Status> {
        let request = request.into_inner();
        let span = Span::new(request.start.to_vec(), request.end.to_vec())
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let indexes = request.applied_indexes.into_iter().map(|(id, index)| (RangeId(id), index));
        let is_applied = self.reclaimer.wait_until_applied(indexes).await;
        let reclaimer = Arc::clone(&self.reclaimer);
        let compacting = blocking(move || reclaimer.compact(&span)).catch_panic();
        match compacting.await {
            Ok(Ok(())) if is_applied => Ok(Response::new(wire::CompactResponse {})),
            Ok(Ok(())) => Err(Status::unavailable("a replica has not applied the removals yet")),
            Ok(Err(why)) => Err(Status::unavailable(why)),
            Err(error) => Err(Status::internal(error.to_string())),
        }
    }

    async fn replica_checksum(
        &self,
        request: Request<wire::ReplicaChecksumRequest>,
    ) -> Result<Response<wire::ReplicaChecksumResponse>, Status> {
        let request = request.into_inner();
        let range_id = RangeId(request.range_id);
        let replica: Arc<ReplicaHandle> = self.store.replica(range_id).ok_or_else(|| {
            // Gateways measure their round trips with this answer.
            let mut status =
                Status::not_found(format!("range {range_id} has no replica on this node"));
            let busy = u32::from(rangedb_host::busy_percent());
            status.metadata_mut().insert(rangedb_proto::BUSY_METADATA, busy.into());
            status
        })?;
        let limit = Duration::from_millis(request.timeout_ms.into()).min(CHECKSUM_WAIT_MAX);
        let result = self.checksum(&replica, (request.check_id, request.index), limit).await?;
        Ok(Response::new(wire::ReplicaChecksumResponse {
            applied_index: result.applied_index,
            checksum: result.checksum,
            entries: result.entries,
            replica_id: replica.replica_id().get(),
        }))
    }

    async fn start_consistency_check(
        &self,
        request: Request<wire::StartConsistencyCheckRequest>,
    ) -> Result<Response<wire::StartConsistencyCheckResponse>, Status> {
        let request = request.into_inner();
        let (range_id, check_id) = (RangeId(request.range_id), request.check_id);
        let (rest, error) = match self.start_check(request).await {
            Ok(rest) => (rest, None),
            Err(error) => (None, Some(error)),
        };
        let replica = self.store.replica(range_id);
        Ok(Response::new(wire::StartConsistencyCheckResponse {
            index: replica
                .as_ref()
                .and_then(|replica| replica.checks().index_of(check_id))
                .unwrap_or_default(),
            range: replica.map(|replica| (&*replica.descriptor()).into()),
            error: error.map(encode::node_error),
            rest: rest.map(|it| wire::UncheckedKeys { start: it.start.into(), end: it.end.into() }),
        }))
    }
}

#[cfg(test)]
mod tests;
