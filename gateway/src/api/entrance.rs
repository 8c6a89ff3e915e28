//! What every call passes before its service, over gRPC and HTTP: its caller is recognised, it gets a place and
//! memory, and its trace begins. Under overload it waits or is refused here, before its request is decoded.

use super::call_kind::CallKind;
use super::expected_cluster::OwnCluster;
use super::waiting_call;
use crate::auth::{AuditEvent, Auth, Caller, Outcome, StoreAccess};
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{StatusCode, Version};
use axum::response::Response;
use rangedb_gateway_core::admission::{
    CallPlace, CallPlaces, CountedCall, OpenCalls, Priority, Requester,
};
use rangedb_gateway_core::costs::CallCosts;
use rangedb_gateway_core::dispatch::Dispatcher;
use rangedb_gateway_core::errors::Failure;
use rangedb_service::calls::{ADMINISTRATION, CallAccount, CallLimits, Protocol};
use rangedb_service::grpc::ConnectionInfo;
use rangedb_service::traces;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Status};

const WATCHES: [&str; 4] = ["/rangedb.v1.KeyValue/Watch", "/watch", "/v3/watch", "/v3beta/watch"];

/// Limits of a request that needs no identity.
const ANONYMOUS_BYTES_MAX: usize = 16 << 10;
const ANONYMOUS_TIMEOUT: Duration = Duration::from_secs(5);
/// One in this many open calls may be without an identity.
const ANONYMOUS_DIVISOR: usize = 8;
/// Without logins, the streams of an address leave only one in this many places: it may be the proxy of all clients.
const STREAMS_DIVISOR: usize = 16;

/// The admission of calls, which all interfaces of a gateway share. Cheap to clone.
#[derive(Clone)]
pub struct Entrance {
    auth: Arc<Auth>,
    cluster: Arc<OwnCluster>,
    /// Only for the etcd port.
    store: Option<StoreAccess>,
    limits: CallLimits,
    /// Shared out by identity. If the gateway requires none, only streams that may idle take a place.
    identified: CallPlaces,
    /// Shared out by address.
    anonymous: CallPlaces,
    open_calls: OpenCalls,
    costs: Arc<CallCosts>,
}

/// What differs between gRPC and HTTP.
pub struct Interface {
    pub protocol: Protocol,
    /// Paths of calls that need no identity.
    pub open_paths: &'static [&'static str],
}

impl Entrance {
    pub fn new(auth: Arc<Auth>, limits: CallLimits, dispatcher: &Dispatcher) -> Self {
        let all = limits.memory.calls_max();
        let anonymous = all / ANONYMOUS_DIVISOR;
        let identified = if auth.records.is_some() {
            CallPlaces::new(all - anonymous)
        } else {
            CallPlaces::leaving_one_in(STREAMS_DIVISOR, all)
        };
        Self {
            auth,
            cluster: Arc::new(OwnCluster::new(dispatcher)),
            store: None,
            limits,
            identified,
            anonymous: CallPlaces::new(anonymous),
            open_calls: dispatcher.open_calls.clone(),
            costs: Arc::clone(&dispatcher.costs),
        }
    }

    /// The same entrance, with its memory and its places, for the etcd port, whose client streams have these paths.
    pub fn of_etcd_port(&self, store: StoreAccess, streams: &'static [&'static str]) -> Self {
        Self {
            store: Some(store),
            limits: CallLimits { streams, ..self.limits.clone() },
            ..self.clone()
        }
    }

    /// The number of calls that the memory allows to be open at the same time.
    pub fn calls_max(&self) -> usize {
        self.limits.memory.calls_max()
    }

    /// Passes a request to `service`, with its [`Caller`] in its extensions, or refuses it. `held` is kept until the
    /// response is sent or dropped.
    pub async fn serve<F: Future<Output = Response>>(
        &self,
        mut interface: Interface,
        kind: CallKind,
        mut request: Request,
        held: impl Send + Unpin + 'static,
        service: impl FnOnce(Request) -> F,
    ) -> Result<Response, Status> {
        // First, because the caller's credentials mean nothing in another cluster.
        self.cluster.admit(request.headers())?;
        let is_open = interface.open_paths.contains(&request.uri().path());
        let admitted = if is_open {
            Box::pin(self.admit_anonymous(&mut request, &mut interface.protocol)).await
        } else {
            self.admit_identified(&mut request)
        };
        let (requester, place) = admitted?;
        let call = self.limits.begin(&mut request, interface.protocol)?;
        let mut counted = CountedCall::default();
        for queue in kind.queues(&self.open_calls).into_iter().flatten() {
            drop(counted);
            let started = match queue.try_start(requester) {
                Some(counted) => Ok(counted),
                None => {
                    let protocol = interface.protocol;
                    Box::pin(waiting_call::wait(queue, requester, kind, &mut request, protocol))
                        .await
                }
            };
            counted = match started {
                Ok(counted) => kind.keep_place(counted, queue),
                Err(status) => {
                    let delay_max = waiting_call::delay_max(&request);
                    let has_connection = request.version() < Version::HTTP_2;
                    drop((request, call, place));
                    if let Some(delay) =
                        queue.delay_refusal(delay_max, has_connection).map(Box::pin)
                    {
                        delay.await;
                    }
                    return Err(status);
                }
            };
        }
        let of_task = counted.clone();
        // Only known callers can have their calls traced.
        let mut response = CallAccount::default()
            .scope(of_task.scope(requester.scope(traces::serve_call(request, !is_open, service))))
            .await;
        // A Begin reaches no storage node, so its prompt answer would hide that the others are late.
        if kind != CallKind::Begin {
            counted.end(code_of(&response));
        }
        call.finish(&mut response, (place, held));
        Ok(response)
    }

    /// Receives the whole request first: an outsider must not hold memory by a request that never ends. Lowers the
    /// limit of `protocol`, because a compressed message could hold more.
    async fn admit_anonymous(
        &self,
        request: &mut Request,
        protocol: &mut Protocol,
    ) -> Result<(Requester, Option<CallPlace>), Failure> {
        let requires_login =
            |store: &StoreAccess| store.users().is_ok_and(|it| it.requires_login());
        if self.auth.records.is_none() && !self.store.as_ref().is_some_and(requires_login) {
            return Ok((Requester::default(), None));
        }
        let address = request.extensions().get::<ConnectionInfo>().and_then(|it| it.address);
        let caller = BuildHasherDefault::<DefaultHasher>::new().hash_one(address.map(|it| it.ip()));
        let place = self.anonymous.take_or_refuse(caller)?;
        let body = std::mem::take(request.body_mut());
        let body = timeout(ANONYMOUS_TIMEOUT, to_bytes(body, ANONYMOUS_BYTES_MAX)).await;
        // If the connection has failed instead, the response is not sent.
        let Ok(body) = body.map_err(|_| Failure::Overloaded)? else {
            let message =
                format!("a request without a login has at most {ANONYMOUS_BYTES_MAX} bytes");
            return Err(match protocol {
                Protocol::Grpc { .. } => Failure::OversizedMessage { message },
                Protocol::Http => Failure::TooLarge { message },
            });
        };
        if let Protocol::Grpc { message_bytes_max } = protocol {
            *message_bytes_max = ANONYMOUS_BYTES_MAX;
        }
        *request.body_mut() = Body::from(body);
        Ok((Requester::default(), Some(place)))
    }

    fn admit_identified(
        &self,
        request: &mut Request,
    ) -> Result<(Requester, Option<CallPlace>), Failure> {
        let (connection, path) =
            (request.extensions().get::<ConnectionInfo>(), request.uri().path());
        let address = connection.and_then(|it| it.address).map(|it| it.ip());
        let caller = match &self.store {
            Some(store) => Caller::recognise_in_store(
                &self.auth,
                store,
                request.headers(),
                request.extensions(),
            ),
            None => Caller::recognise(&self.auth, request.headers(), connection),
        };
        let caller = caller.inspect_err(|failure| {
            if matches!(failure, Failure::NotAuthenticated { .. }) {
                let caller = address.map(|it| it.to_string()).unwrap_or_default();
                let why = failure.to_string();
                self.auth.audit.record(AuditEvent::new(&caller, path, Outcome::Refused, &why));
            }
        })?;
        let requester = Requester {
            priority: Priority::of_call(request.headers()),
            caller: caller.number(address),
        };
        self.costs.names.add(requester.caller, || caller.name(address));
        let is_limited = if self.auth.records.is_some() {
            // Calls of administrators have memory of their own.
            !(path.starts_with(ADMINISTRATION) && caller.may_administer().is_ok())
        } else {
            self.limits.streams.contains(&path) || WATCHES.contains(&path)
        };
        let place =
            is_limited.then(|| self.identified.take_or_refuse(requester.caller)).transpose()?;
        request.extensions_mut().insert(caller);
        Ok((requester, place))
    }
}

/// The status of a response, as far as a queue tells them apart.
fn code_of(response: &Response) -> Code {
    match (response.headers().get(Status::GRPC_STATUS), response.status()) {
        // Only an error of gRPC has its status in the head.
        (Some(status), _) => Code::from_bytes(status.as_bytes()),
        (None, StatusCode::OK | StatusCode::NOT_MODIFIED | StatusCode::NOT_FOUND) => Code::Ok,
        (None, StatusCode::CONFLICT) => Code::Aborted,
        (None, StatusCode::PRECONDITION_FAILED) => Code::FailedPrecondition,
        _ => Code::Unknown,
    }
}
