//! A fake storage node, which answers from the shared store.

use super::store::{Fault, Store, invalid, refusal};
use futures::stream::{BoxStream, StreamExt as _};
use rangedb_proto::internal::v1::node_error::Kind;
use rangedb_proto::internal::v1::node_server::{Node, NodeServer};
use rangedb_proto::internal::v1::{
    ChangedSpans, CompactRequest, CompactResponse, DataRequest, DataRequests, DataResponse,
    DataResponses, DeadlockFound, EpochMismatch, NodeError, NotifyChangesRequest, ReclaimRequest,
    ReclaimResponse, ReplicaChecksumRequest, ReplicaChecksumResponse, StartConsistencyCheckRequest,
    StartConsistencyCheckResponse, TakeAbandonedIntentsRequest, TakeAbandonedIntentsResponse,
    UncheckedKeys, WaitForReport,
};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

pub struct FakeNode {
    node: u64,
    store: Arc<Store>,
    cancel: CancellationToken,
}

pub fn service(node: u64, store: Arc<Store>, cancel: CancellationToken) -> NodeServer<FakeNode> {
    NodeServer::new(FakeNode { node, store, cancel }).max_decoding_message_size(64 << 20)
}

/// The answer to a request. `Err` breaks the stream; `None` sends no answer.
fn answer(store: &Store, node: u64, request: DataRequest) -> Result<Option<DataResponse>, Status> {
    store.record_request(node, &request);
    let tag = request.tag;
    let broken = || Status::unavailable("a fake break");
    let result = match store.next_fault(node) {
        None => store.serve(node, request),
        Some(Fault::Refuse(kind)) => refusal(kind),
        Some(Fault::Invalid(message)) => invalid(message),
        Some(Fault::Break) => return Err(broken()),
        Some(Fault::ApplyAndBreak) => {
            store.serve(node, request);
            return Err(broken());
        }
        Some(Fault::Hang) => return Ok(None),
        Some(Fault::ApplyAndHang) => {
            store.serve(node, request);
            return Ok(None);
        }
    };
    Ok(Some(DataResponse { tag, result: Some(result) }))
}

impl Node for FakeNode {
    type NotifyChangesStream = BoxStream<'static, Result<ChangedSpans, Status>>;
    type DetectDeadlocksStream = BoxStream<'static, Result<DeadlockFound, Status>>;

    async fn notify_changes(
        &self,
        _: Request<Streaming<NotifyChangesRequest>>,
    ) -> Result<Response<Self::NotifyChangesStream>, Status> {
        Err(Status::unimplemented("the fake notifies of no changes"))
    }

    async fn detect_deadlocks(
        &self,
        _: Request<Streaming<WaitForReport>>,
    ) -> Result<Response<Self::DetectDeadlocksStream>, Status> {
        Err(Status::unimplemented("the fake has no deadlock detector"))
    }

    async fn take_abandoned_intents(
        &self,
        _: Request<TakeAbandonedIntentsRequest>,
    ) -> Result<Response<TakeAbandonedIntentsResponse>, Status> {
        Ok(Response::new(TakeAbandonedIntentsResponse::default()))
    }

    async fn reclaim(
        &self,
        _: Request<ReclaimRequest>,
    ) -> Result<Response<ReclaimResponse>, Status> {
        Err(Status::unimplemented("the fake keeps no old versions"))
    }

    async fn compact(
        &self,
        _: Request<CompactRequest>,
    ) -> Result<Response<CompactResponse>, Status> {
        Err(Status::unimplemented("the fake keeps no old versions"))
    }

    type DataStream = BoxStream<'static, Result<DataResponses, Status>>;

    async fn data(
        &self,
        request: Request<Streaming<DataRequests>>,
    ) -> Result<Response<Self::DataStream>, Status> {
        let (node, store) = (self.node, Arc::clone(&self.store));
        let sign = DataResponses { is_sign_of_life: true, ..DataResponses::default() };
        let answers = request
            .into_inner()
            .map(move |message| {
                let answers =
                    message?.requests.into_iter().map(|request| answer(&store, node, request));
                let answers: Result<Vec<_>, Status> = answers.collect();
                let responses = answers?.into_iter().flatten().collect();
                Ok(DataResponses { responses, ..DataResponses::default() })
            })
            .filter(|message: &Result<DataResponses, Status>| {
                let is_empty = message.as_ref().is_ok_and(|it| it.responses.is_empty());
                std::future::ready(!is_empty)
            })
            .take_until(self.cancel.clone().cancelled_owned());
        Ok(Response::new(futures::stream::iter([Ok(sign)]).chain(answers).boxed()))
    }

    async fn replica_checksum(
        &self,
        request: Request<ReplicaChecksumRequest>,
    ) -> Result<Response<ReplicaChecksumResponse>, Status> {
        let ReplicaChecksumRequest { range_id, check_id, .. } = request.into_inner();
        let replica_id = range_id * 10 + self.node;
        // Of several checks with one id, any may end first.
        let checks = self.store.checks.lock().clone();
        let mut indexes = (1..).zip(checks).filter(|(_, id)| *id == check_id);
        let found = if self.node == 1 { indexes.next() } else { indexes.last() };
        let (applied_index, _) = found.ok_or_else(|| Status::not_found("no such check"))?;
        let differs = applied_index == 1 && *self.store.differing_node.lock() == Some(self.node);
        Ok(Response::new(ReplicaChecksumResponse {
            applied_index,
            checksum: 99 + u64::from(differs),
            entries: 3,
            replica_id,
        }))
    }

    async fn start_consistency_check(
        &self,
        request: Request<StartConsistencyCheckRequest>,
    ) -> Result<Response<StartConsistencyCheckResponse>, Status> {
        let StartConsistencyCheckRequest { range_id, check_id, keys, .. } = request.into_inner();
        self.store.checks.lock().push(check_id);
        if matches!(self.store.next_fault(self.node), Some(Fault::ApplyAndBreak)) {
            return Err(Status::unavailable("a fake break"));
        }
        let route = self
            .store
            .routes(b"", u32::MAX)
            .into_iter()
            .find(|route| route.range.as_ref().is_some_and(|range| range.range_id == range_id));
        let route = route.ok_or_else(|| Status::not_found("no such range"))?;
        let leads = route.leader_replica_id == range_id * 10 + self.node;
        let error = (!leads).then(|| NodeError {
            message: "a fake refusal".to_owned(),
            kind: Some(Kind::NotLeader(rangedb_proto::internal::v1::NotLeader {
                range_id,
                leader: None,
                range: None,
            })),
            ..Default::default()
        });
        let range = route.range.unwrap();
        let keys = keys.unwrap_or_else(|| UncheckedKeys {
            start: range.start.clone(),
            end: range.end.clone(),
        });
        if !rangedb_types::is_before_end(&keys.start, &range.end) {
            let kind = Some(Kind::EpochMismatch(EpochMismatch::default()));
            let error = Some(NodeError { kind, ..NodeError::default() });
            return Ok(Response::new(StartConsistencyCheckResponse {
                error,
                ..Default::default()
            }));
        }
        let rest = if leads { check_slice(&self.store, range_id, keys) } else { None };
        Ok(Response::new(StartConsistencyCheckResponse {
            range: Some(range),
            error,
            index: 0,
            rest,
        }))
    }
}

/// Records a check of the first slice of `keys`, and returns the others.
fn check_slice(store: &Store, range_id: u64, keys: UncheckedKeys) -> Option<UncheckedKeys> {
    let start = String::from_utf8(keys.start.to_vec()).unwrap();
    let end = store.slice_ends.lock().iter().copied().find(|end| *end > start.as_str());
    store.checked_slices.lock().push((range_id, start));
    let after_check = store.after_check.lock().take();
    if let Some(change) = after_check {
        change(store);
    }
    end.map(|end| UncheckedKeys { start: end.into(), end: keys.end })
}
