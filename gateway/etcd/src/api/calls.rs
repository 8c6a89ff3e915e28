//! Passes the encoded requests of a call to the store, and encodes its responses.
//!
//! Each call gets its deadline, rate limit, metrics and the memory for decoding and encoding here, and ends when the
//! gateway stops. The store checks permissions, because they depend on what it reads.

use super::{Client, Port};
use crate::encoding::{Chunks, Encodable, Method, decode, erase, framed};
use crate::forwarding::may_write;
use crate::{Access, Call, Error, StreamOptions, wire};
use axum::http::Extensions;
use axum::http::request::Parts;
use bytes::Bytes;
use futures::channel::oneshot;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use prost::Message;
use rangedb_gateway_core::admission::request_units;
use rangedb_gateway_core::errors::Failure;
use rangedb_service::calls::{
    CALL_BYTES, CallMemoryExhausted, CallReservation, RESERVATION_TIMEOUT, RequestReservation,
    ResponseReservation,
};
use rangedb_types::limits::PAGE_BYTES_MAX;
use std::sync::Arc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::metadata::MetadataMap;

/// Memory of a decoded operation or comparison of a Txn, whose encoding may have only two bytes.
const ELEMENT_BYTES: u64 = 200;
/// The elements of a shorter Txn are not counted.
const UNCOUNTED_BYTES_MAX: usize = 4 << 10;
/// So many bytes of a request, and of the memory of a response, count as one step of a computation.
pub(super) const REQUEST_STEP_BYTES: usize = 16;
const RESPONSE_STEP_BYTES: u64 = 512;

/// A call without its messages.
pub struct Exchange {
    method: Method,
    pub metadata: MetadataMap,
    pub extensions: Extensions,
}

impl Exchange {
    pub fn new(method: Method, head: Parts) -> Self {
        Self {
            method,
            metadata: MetadataMap::from_headers(head.headers),
            extensions: head.extensions,
        }
    }

    /// The client wants a stream to end while the cluster cannot serve.
    fn requires_leader(&self) -> bool {
        let mut given = ["hasleader", "grpc-metadata-hasleader"].into_iter();
        given.any(|name| self.metadata.get(name).is_some_and(|value| value == "true"))
    }
}

/// Responses, each with the prefix of gRPC, and their memory.
pub enum Answer {
    /// `writes`: the call may have changed the store.
    One {
        frame: Bytes,
        memory: CallReservation,
        writes: bool,
    },
    Many(Chunks, ResponseReservation),
}

impl Port {
    /// A stream is counted when it has begun.
    pub(super) async fn call(&self, exchange: Exchange, requests: Chunks) -> Result<Answer, Error> {
        let mut timer = self.series[exchange.method as usize].start();
        // These two wait for other clients for any time.
        if !matches!(exchange.method, Method::Lock | Method::Campaign) {
            timer = timer.logged_in(&self.parts.dispatcher.costs);
        }
        let answer = timer.counting(std::pin::pin!(self.answer(&exchange, requests))).await;
        timer.record(answer.as_ref().map_or_else(Error::code, |_| Code::Ok));
        answer
    }

    async fn answer(&self, exchange: &Exchange, requests: Chunks) -> Result<Answer, Error> {
        let method = exchange.method;
        let writes = method.writes();
        let budget =
            self.parts.dispatcher.budget(&exchange.metadata, self.settings.request_timeout)?;
        let (request, requests) = if method.streams_requests() {
            (Bytes::new(), Some(requests))
        } else {
            (only_request(requests).await?, None)
        };
        let Some(caller) = &self.parts.access.client(&exchange.extensions, method.audited_name())
        else {
            return Box::pin(self.answer_anonymous(exchange, request)).await;
        };
        if method.streams_requests() {
            charge_when_possible(&**caller, request_units(1, 0, writes)).await;
        } else if method != Method::Txn {
            caller.charge(request_units(1, request.len(), writes))?;
        }
        if method.needs_root() && caller.store_user().is_some() {
            caller.may_administer()?;
        }
        let call = &Call::new(Some(caller.clone()), budget);
        if method.streams_responses() {
            return self.begin_stream(exchange, (caller, call), request, requests);
        }
        match method {
            Method::Compact => Box::pin(self.compact(caller, call, decode(request)?)).await,
            _ if method.concerns_users() => {
                Box::pin(self.answer_about_users(exchange, (&**caller, call), request)).await
            }
            _ => self.answer_in_store(method, (caller, call), request).await,
        }
    }

    /// The calls that leave nothing in the audit log unless they are refused.
    pub(super) async fn answer_in_store(
        &self,
        method: Method,
        (caller, call): (&Arc<dyn Client>, &Call),
        request: Bytes,
    ) -> Result<Answer, Error> {
        let (store, writes) = (&self.store, method.writes());
        match method {
            Method::Range => {
                self.encode(writes, store.range(call, decode(request)?).await?, Some(call)).await
            }
            Method::Put => {
                self.encode(writes, store.put(call, decode(request)?).await?, Some(call)).await
            }
            Method::DeleteRange => {
                self.encode(writes, store.delete_range(call, decode(request)?).await?, Some(call))
                    .await
            }
            Method::Txn => {
                let steps = request.len() / REQUEST_STEP_BYTES;
                let (txn, writes, _memory) = self.decode_txn(caller, request).await?;
                self.encode_in_steps(steps, writes, store.txn(call, txn).await?, Some(call)).await
            }
            _ => Box::pin(self.answer_rare(method, call, request)).await,
        }
    }

    /// The calls whose speed matters less. Their future is boxed, so that it does not enlarge that of the others.
    async fn answer_rare(
        &self,
        method: Method,
        call: &Call,
        request: Bytes,
    ) -> Result<Answer, Error> {
        let store = &self.store;
        let response = match method {
            Method::LeaseGrant => erase(store.lease_grant(call, decode(request)?).await?),
            Method::LeaseRevoke => erase(store.lease_revoke(call, decode(request)?).await?),
            // One renewal of a stream that another gateway serves.
            Method::LeaseKeepAlive => erase(store.renew_lease(call, decode(request)?).await?),
            Method::LeaseTimeToLive => {
                erase(store.lease_time_to_live(call, decode(request)?).await?)
            }
            Method::LeaseLeases => erase(store.lease_leases(call, decode(request)?).await?),
            Method::Lock => erase(self.until_stop(store.lock(call, decode(request)?)).await?),
            Method::Unlock => erase(store.unlock(call, decode(request)?).await?),
            Method::Campaign => {
                erase(self.until_stop(store.campaign(call, decode(request)?)).await?)
            }
            Method::Proclaim => erase(store.proclaim(call, decode(request)?).await?),
            Method::Leader => erase(store.leader(call, decode(request)?).await?),
            Method::Resign => erase(store.resign(call, decode(request)?).await?),
            Method::Status => erase(self.status(call).await?),
            Method::HashKV => erase(self.until_stop(store.hash_kv(call, decode(request)?)).await?),
            Method::Alarm => erase(self.alarm(decode(request)?)?),
            Method::Defragment => erase(wire::DefragmentResponse { header: None }),
            _ => {
                return Err(Error::other(Code::Internal, "the call has reached the wrong handler"));
            }
        };
        self.encode(method.writes(), response, Some(call)).await
    }

    async fn answer_about_users(
        &self,
        exchange: &Exchange,
        (caller, call): (&dyn Client, &Call),
        request: Bytes,
    ) -> Result<Answer, Error> {
        let (writes, response) = match exchange.method {
            Method::AuthStatus => (false, erase(self.auth_status(exchange)?)),
            Method::UserList => (false, erase(self.user_list(caller)?)),
            Method::RoleList => (false, erase(self.role_list(caller)?)),
            Method::UserGet => (false, erase(self.user_get(caller, decode(request)?)?)),
            Method::RoleGet => (false, erase(self.role_get(caller, decode(request)?)?)),
            method => (true, erase(self.change_users(method, (caller, call), request).await?)),
        };
        self.encode(writes, response, None).await
    }

    /// A compaction takes the history away from all users of the store, so it is audited like a change of the cluster.
    async fn compact(
        &self,
        caller: &Arc<dyn Client>,
        call: &Call,
        request: wire::CompactionRequest,
    ) -> Result<Answer, Error> {
        let store = &self.store;
        call.may_some(Access::Write, &store.keys().all_keys())?;
        let target =
            format!("{} revision {}", store.keys().prefix().escape_ascii(), request.revision);
        caller.record_change(Method::Compact.audited_name(), target).await?;
        self.encode(true, erase(store.compact(call, request).await?), Some(call)).await
    }

    /// The calls that need no identity.
    async fn answer_anonymous(&self, exchange: &Exchange, request: Bytes) -> Result<Answer, Error> {
        let response = match exchange.method {
            Method::MemberList => erase(self.member_list()?),
            Method::Authenticate => erase(self.authenticate(exchange, decode(request)?).await?),
            _ => return Err(Error::other(Code::Internal, "the caller was not checked")),
        };
        self.encode(false, response, None).await
    }

    /// `requests` are those of a stream from the client; otherwise `request` is the only one.
    fn begin_stream(
        &self,
        exchange: &Exchange,
        (caller, call): (&Arc<dyn Client>, &Call),
        request: Bytes,
        requests: Option<Chunks>,
    ) -> Result<Answer, Error> {
        let (store, memory) = (&self.store, ResponseReservation::of_stream());
        let options =
            StreamOptions { requires_leader: exchange.requires_leader(), memory: memory.clone() };
        let (failed, failure) = oneshot::channel();
        let requests = requests.map(|requests| StreamedRequests {
            requests,
            caller: caller.clone(),
            units: request_units(1, 0, exchange.method.writes()),
            memory: exchange.extensions.get::<RequestReservation>().cloned(),
            failed,
        });
        let frames = match (exchange.method, requests) {
            (Method::Watch, Some(requests)) => {
                encode_all(store.watch(call, requests.decoded(), options))
            }
            (_, Some(requests)) => {
                encode_all(store.lease_keep_alive(call, requests.decoded(), options))
            }
            (Method::Snapshot, None) => {
                encode_all(store.snapshot(call, self.snapshot_logins(&**caller)?, options))
            }
            (_, None) => encode_all(store.observe(call, decode(request)?, options)),
        };
        Ok(Answer::Many(until_failure(frames, failure, self.parts.calls.cancel.clone()), memory))
    }

    /// Charges the operations that can be executed, and reserves the memory of all. Also returns whether it may write.
    async fn decode_txn(
        &self,
        caller: &Arc<dyn Client>,
        request: Bytes,
    ) -> Result<(wire::TxnRequest, bool, CallReservation), Error> {
        let (bytes, mut memory) = (request.len(), CallReservation::default());
        let (computations, steps) = (&self.store.computations, bytes / REQUEST_STEP_BYTES);
        if bytes > UNCOUNTED_BYTES_MAX {
            let count = || self.schema.request(Method::Txn).count_nested(&request);
            let elements = computations.run(steps, count).await;
            memory = self.reserve(elements as u64 * ELEMENT_BYTES, 0).await?.unwrap_or_default();
        }
        let decode_and_charge = || {
            let txn: wire::TxnRequest = decode(request)?;
            let writes = may_write(&txn);
            caller.charge(request_units(operations(&txn), bytes, writes))?;
            Ok((txn, writes, memory))
        };
        computations.run(steps, decode_and_charge).await
    }

    async fn until_stop<T>(
        &self,
        wait: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        self.parts.calls.cancel.run_until_cancelled(wait).await.unwrap_or(Err(Error::Stopped))
    }

    /// `call` has the memory of what the response contains.
    async fn encode(
        &self,
        writes: bool,
        response: impl Encodable,
        call: Option<&Call>,
    ) -> Result<Answer, Error> {
        self.encode_in_steps(0, writes, response, call).await
    }

    /// `steps`: those for the parts of the response that have no reserved memory.
    async fn encode_in_steps(
        &self,
        steps: usize,
        writes: bool,
        response: impl Encodable,
        call: Option<&Call>,
    ) -> Result<Answer, Error> {
        let (computations, held) = (&self.store.computations, call.map_or(0, Call::held_bytes));
        let steps = steps + (held / RESPONSE_STEP_BYTES) as usize;
        let length = computations.run(steps, || response.length()).await;
        // The response is dropped as soon as it is encoded. Many that waited for a short copy would wait for each other.
        let is_brief = length <= PAGE_BYTES_MAX && length as u64 <= held + CALL_BYTES;
        let reserved =
            if is_brief { None } else { self.reserve_copy(writes, length, held).await? };
        let frame = computations.run(steps, move || framed(&response, length)).await?;
        let memory = reserved.or_else(|| call.map(Call::take_memory)).unwrap_or_default();
        Ok(Answer::One { frame, memory, writes })
    }

    /// The memory for another form of a response. `None`: that of its present form, `held`, must do.
    pub(super) async fn reserve_copy(
        &self,
        writes: bool,
        bytes: usize,
        held: u64,
    ) -> Result<Option<CallReservation>, Error> {
        match self.reserve(bytes as u64, held).await {
            // A refusal would tell the client that nothing was written.
            Err(_) if writes => Ok(None),
            reserved => reserved,
        }
    }

    /// Reserves memory besides `held`. `None` for an amount that every call may use.
    async fn reserve(&self, bytes: u64, held: u64) -> Result<Option<CallReservation>, Error> {
        let (memory, mut reserved) = (&self.parts.dispatcher.memory, CallReservation::default());
        if bytes <= CALL_BYTES {
            return Ok(None);
        }
        let (wanted_bytes, bytes_max) = (held + bytes, memory.large_bytes_max());
        if wanted_bytes > bytes_max {
            return Err(CallMemoryExhausted { wanted_bytes, bytes_max }.into());
        }
        // The call holds other memory meanwhile, so the wait is short.
        Box::pin(memory.grow(&mut reserved, bytes, Instant::now() + RESERVATION_TIMEOUT)).await?;
        Ok(Some(reserved))
    }
}

/// The length of the longest list of a Txn, in which a nested one counts with its own operations; at least 1.
fn operations(txn: &wire::TxnRequest) -> usize {
    let count = |operation: &wire::RequestOp| match &operation.request {
        Some(wire::request_op::Request::RequestTxn(nested)) => operations(nested),
        _ => 1,
    };
    let [success, failure] =
        [&txn.success, &txn.failure].map(|it| it.iter().map(count).sum::<usize>());
    success.max(failure).max(txn.compare.len()).max(1)
}

async fn only_request(mut requests: Chunks) -> Result<Bytes, Error> {
    let wrong = || Error::other(Code::InvalidArgument, "this call takes exactly one request");
    let request = requests.try_next().await?.ok_or_else(wrong)?;
    requests.try_next().await?.map_or(Ok(request), |_| Err(wrong()))
}

fn encode_all<T: Message + 'static>(responses: BoxStream<'static, Result<T, Error>>) -> Chunks {
    responses.map(|response| response.and_then(|it| framed(&it, it.encoded_len()))).boxed()
}

/// Waits while the rate limit is used up, because etcd's client gives up the watches of a stream that is refused.
async fn charge_when_possible(caller: &dyn Client, units: u32) {
    while let Err(Failure::QuotaExceeded { retry_after }) = caller.charge(units) {
        tokio::time::sleep(retry_after).await;
    }
}

/// The requests of a stream from the client.
struct StreamedRequests {
    requests: Chunks,
    caller: Arc<dyn Client>,
    /// The cost of each request.
    units: u32,
    memory: Option<RequestReservation>,
    /// Gets the error that ends the requests.
    failed: oneshot::Sender<Error>,
}

impl StreamedRequests {
    fn decoded<T: Message + Default + 'static>(self) -> BoxStream<'static, T> {
        let next = |mut requests: Self| async move {
            match requests.next().await.and_then(|request| request.map(decode::<T>).transpose()) {
                Ok(request) => request.map(|request| (request, requests)),
                Err(error) => {
                    // The call may have ended.
                    let _sent = requests.failed.send(error);
                    None
                }
            }
        };
        stream::unfold(self, next).fuse().boxed()
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        // The previous request has been processed.
        drop(self.memory.as_ref().map(RequestReservation::take));
        let Some(request) = self.requests.try_next().await? else { return Ok(None) };
        charge_when_possible(&*self.caller, self.units).await;
        Ok(Some(request))
    }
}

/// Ends the responses of a stream with the failure of its requests, or when the gateway stops.
fn until_failure(
    frames: Chunks,
    failure: oneshot::Receiver<Error>,
    stop: CancellationToken,
) -> Chunks {
    type State = (Chunks, oneshot::Receiver<Error>, CancellationToken);
    let next = |(mut frames, mut failure, stop): State| async move {
        let frame = tokio::select! {
            biased;
            () = stop.cancelled() => Err(Error::Stopped),
            Ok(error) = &mut failure => Err(error),
            frame = frames.try_next() => frame,
        };
        match frame? {
            Some(frame) => Ok(Some((frame, (frames, failure, stop)))),
            None => failure.try_recv().unwrap_or_default().map_or(Ok(None), Err::<_, Error>),
        }
    };
    stream::try_unfold((frames, failure, stop), next).boxed()
}
