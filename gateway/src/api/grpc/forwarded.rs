//! The internal `Forwarding` service: coordinates calls for distant gateways (`docs/internals/gateway.md`).
//!
//! A call runs through the handler of the public one, with the grants of its caller. The first gateway has charged its
//! rate limit, and counts it in its metrics. Invariant: a call is declined only if it has had no effect.

use super::KeyValueService;
use crate::auth::{Auth, Authorized, Caller};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use prost::{Message, Name as _};
use rangedb_etcd::api::ForwardedPort;
use rangedb_gateway_core::admission::{Priority, Requester};
use rangedb_gateway_core::dispatch::Dispatcher;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::forwarding::FORWARDED_BYTES_MAX;
use rangedb_host::fault_point;
use rangedb_proto::destination::Destination;
use rangedb_proto::internal::v1::forwarding_server::{Forwarding, ForwardingServer};
use rangedb_proto::internal::v1::{ForwardedAnswer, ForwardedCall, OfferRequest, OfferResponse};
use rangedb_proto::v1::{AcquireRequest, CommitRequest, ConditionalRequest, DeleteRangeRequest};
use rangedb_service::Health;
use rangedb_service::calls::{self, CALL_BYTES, CallLimits, CallReservation, ResponseReservation};
use rangedb_service::server::declined;
use rangedb_service::traces::{self, TraceContext};
use rangedb_types::{NodeId, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::TaskTracker;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

/// The first gateway reads the first part of a response before it has reserved memory.
const PART_BYTES: usize = CALL_BYTES as usize;

/// An encoded response with its memory, or the failure of the call.
type Answered = Result<(Bytes, CallReservation), Failure>;

pub struct ForwardingService {
    pub dispatcher: Arc<Dispatcher>,
    pub auth: Arc<Auth>,
    pub key_value: Arc<KeyValueService>,
    pub etcd: Option<ForwardedPort>,
    pub health: Health,
    /// A gateway that stops waits for these calls.
    pub open: TaskTracker,
}

impl ForwardingService {
    pub fn into_routes(self, limits: CallLimits) -> Routes {
        let server = ForwardingServer::new(self).max_decoding_message_size(FORWARDED_BYTES_MAX);
        let limits =
            CallLimits { refusal: |_| declined("the memory for calls is used up"), ..limits };
        calls::limit(Routes::new(server), limits)
    }

    fn admit(&self, call: &MetadataMap) -> Result<(), Status> {
        let cluster_id = self.dispatcher.routes.cluster_id();
        if cluster_id.is_none() || !self.health.is_ready() {
            return Err(declined("the gateway is not ready"));
        }
        if self.dispatcher.open_calls.is_overloaded() {
            return Err(declined("the gateway is overloaded"));
        }
        // Every gateway of the cluster gives the same answer, so the node does not matter.
        Destination { cluster_id, node_id: None }.admit(call).map_err(|it| declined(it.message()))
    }

    /// `head` has the caller and the timeout. `None` if this gateway cannot begin the call.
    async fn answer(&self, call: &ForwardedCall, head: Request<()>) -> Option<Answered> {
        let budget = self.dispatcher.budget(head.metadata(), Duration::ZERO).ok()?;
        if call.store.is_some() {
            return Some(self.etcd.as_ref()?.answer(call, head.extensions(), budget)?.await);
        }
        Some(match call.method.as_str() {
            ConditionalRequest::NAME => {
                let request = Authorized::check(decoded(call, head)?).ok()?;
                let done = Box::pin(self.key_value.handle_conditional(request, budget)).await;
                done.map(|it| (it.answer.encode_to_vec().into(), it.reservation))
            }
            DeleteRangeRequest::NAME => {
                let request = Authorized::check(decoded(call, head)?).ok()?;
                let done = Box::pin(self.key_value.handle_delete_range(request, budget)).await;
                done.map(|it| (it.encode_to_vec().into(), CallReservation::default()))
            }
            AcquireRequest::NAME => {
                let request = Authorized::check(decoded(call, head)?).ok()?;
                let done = Box::pin(self.key_value.handle_acquire(request, budget)).await;
                done.map(|it| (it.answer.encode_to_vec().into(), it.reservation))
            }
            CommitRequest::NAME => {
                let request = decoded(call, head)?.map(|message| stream::iter([Ok(message)]));
                let done = Box::pin(self.key_value.handle_commit(request)).await;
                done.map(|it| (it.encode_to_vec().into(), CallReservation::default()))
            }
            _ => return None,
        })
    }

    fn messages(
        &self,
        key: &[u8],
        answered: Answered,
    ) -> BoxStream<'static, Result<ForwardedAnswer, Status>> {
        let leader = self.dispatcher.routes.cached_at(key).and_then(|route| route.leader());
        let mut head = ForwardedAnswer {
            leader_node_id: leader.map_or(0, NodeId::get),
            seen_version: self.dispatcher.timestamps.latest_seen().0,
            error: answered.as_ref().err().map(Failure::to_pipeline),
            is_queued: answered.as_ref().is_err_and(Failure::is_queued),
            ..ForwardedAnswer::default()
        };
        let (mut response, memory) = answered.unwrap_or_default();
        head.response_bytes = response.len() as u64;
        let held = (memory, self.open.token());
        let mut parts = std::iter::from_fn(move || {
            let _until_sent = &held;
            (!response.is_empty()).then(|| response.split_to(response.len().min(PART_BYTES)))
        });
        head.part = parts.next().unwrap_or_default();
        let rest = parts.map(|part| ForwardedAnswer { part, ..ForwardedAnswer::default() });
        stream::iter(std::iter::once(head).chain(rest).map(Ok)).boxed()
    }
}

fn decoded<T: Message + Default>(call: &ForwardedCall, head: Request<()>) -> Option<Request<T>> {
    let message = T::decode(call.request.clone()).ok()?;
    Some(head.map(|()| message))
}

impl Forwarding for ForwardingService {
    type ForwardStream = BoxStream<'static, Result<ForwardedAnswer, Status>>;

    async fn offer(
        &self,
        request: Request<OfferRequest>,
    ) -> Result<Response<OfferResponse>, Status> {
        self.admit(request.metadata())?;
        Ok(Response::new(OfferResponse {
            store: self.etcd.as_ref().and_then(ForwardedPort::offer),
        }))
    }

    async fn forward(
        &self,
        request: Request<ForwardedCall>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let _open = self.open.token();
        let (metadata, mut extensions, mut call) = request.into_parts();
        self.admit(&metadata)?;
        // A call without a caller has no grants.
        let caller = Caller::from_forwarded(&self.auth, call.caller.take().unwrap_or_default());
        extensions.insert(caller.clone());
        let mut head = Request::from_parts(MetadataMap::new(), extensions, ());
        head.set_timeout(Duration::from_millis(call.timeout_ms.min(u32::MAX.into())));
        self.dispatcher.timestamps.observe(Timestamp(call.seen_version));
        if !call.requester_name.is_empty() {
            self.dispatcher.costs.names.add(call.requester, || call.requester_name.clone());
        }
        let priority = if call.has_batch_priority { Priority::Batch } else { Priority::Normal };
        let answering = traces::within(TraceContext::decode(&call.trace), self.answer(&call, head));
        let answered = match (Requester { priority, caller: call.requester }).scope(answering).await
        {
            None => return Err(declined("the gateway does not serve this call")),
            // The first gateway comes to the same refusal, and writes it to its audit log.
            Some(Err(_)) if caller.was_refused() => return Err(declined("the caller is refused")),
            Some(answered) => answered,
        };
        fault_point!(task "before a forwarded call is answered");
        let is_large = answered.as_ref().is_ok_and(|(response, _)| response.len() > PART_BYTES);
        let mut response = Response::new(self.messages(&call.key, answered));
        if is_large {
            // The response is cancelled if the first gateway stops reading.
            response.extensions_mut().insert(ResponseReservation::of_stream());
        }
        Ok(response)
    }
}
