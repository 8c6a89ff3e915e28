//! Passes the calls of the gRPC port through the [`Entrance`] to their services.
//!
//! Calls of `KeyValue`, which are nearly all, are not looked up in a table of routes, and observe their deadline by
//! themselves.

use super::KeyValueService;
use super::short_errors::{shorten_if, wants_short_errors};
use crate::api::{CallKind, Entrance, Interface, waiting_call};
use axum::body::{Body, HttpBody as _};
use axum::http::{Request, Response};
use futures::FutureExt as _;
use futures::future::{BoxFuture, Either};
use rangedb_proto::internal::gateway::key_value_server::KeyValueServer;
use rangedb_service::calls::Protocol;
use rangedb_service::grpc::PortService;
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use tonic::codegen::Service as _;
use tonic::service::Routes;
use tonic::{Code, Status};

const KEY_VALUE: &str = "/rangedb.v1.KeyValue/";
const TRANSACTIONS: &str = "/rangedb.v1.Transactions/";
const ETCD: &str = "/etcdserverpb.";
const ETCD_ADVICE: &str = "rangedb: this port serves RangeDB's own API; etcd's is at --etcd-listen";

const OPEN_PATHS: &[&str] =
    &["/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch", "/rangedb.v1.Auth/Login"];
/// The limit of the services that take no values. It is tonic's default, which they would enforce with another error.
const OTHER_MESSAGE_BYTES_MAX: usize = 4 << 20;

fn interface_of(path: &str) -> Interface {
    let takes_values = path.starts_with(KEY_VALUE) || path.starts_with(TRANSACTIONS);
    let message_bytes_max = if takes_values { MESSAGE_BYTES_MAX } else { OTHER_MESSAGE_BYTES_MAX };
    Interface { protocol: Protocol::Grpc { message_bytes_max }, open_paths: OPEN_PATHS }
}

/// All services of the gRPC port.
pub struct GrpcRouter {
    entrance: Entrance,
    key_value: KeyValueServer<KeyValueService>,
    others: Arc<Routes>,
}

impl GrpcRouter {
    pub fn new(entrance: Entrance, key_value: Arc<KeyValueService>, others: Routes) -> Self {
        let key_value = KeyValueServer::from_arc(key_value)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(usize::MAX);
        Self { entrance, key_value, others: Arc::new(others.prepare()) }
    }

    fn call(&self, request: Request<Body>) -> impl Future<Output = Response<Body>> + use<> {
        let is_short = wants_short_errors(&request);
        if request.uri().path().starts_with(KEY_VALUE) {
            let served = self.key_value.clone().call(request);
            return Either::Left(served.map(move |Ok(response)| shorten_if(is_short, response)));
        }
        let served = if request.uri().path().starts_with(ETCD) {
            async { Status::unimplemented(ETCD_ADVICE).into_http::<Body>() }.boxed()
        } else {
            Arc::clone(&self.others).serve(request)
        };
        Either::Right(served.map(move |response| shorten_if(is_short, response)))
    }
}

/// Makes a request fail that its caller or a proxy resets. tonic takes a reset with CANCEL for the end of the request,
/// and hyper one with NO_ERROR, so a Commit would apply the messages that it has received so far.
fn fail_if_cut(mut body: Body) -> Body {
    let cut = || Status::aborted("the request was cancelled before its end");
    Body::from_stream(futures::stream::poll_fn(move |context| {
        Poll::Ready(match ready!(Pin::new(&mut body).poll_frame(context)) {
            Some(Ok(frame)) => Some(Ok(frame.into_data().unwrap_or_default())),
            Some(Err(error)) => {
                let status = Status::from_error(error.into());
                Some(Err(if status.code() == Code::Cancelled { cut() } else { status }))
            }
            None if body.is_end_stream() => None,
            None => Some(Err(cut())),
        })
    }))
}

impl PortService for GrpcRouter {
    fn serve(self: Arc<Self>, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        Box::pin(async move {
            let kind = CallKind::of_grpc(request.uri().path()).unwrap_or_default();
            let request = if kind == CallKind::Commit { request.map(fail_if_cut) } else { request };
            let interface = interface_of(request.uri().path());
            let served =
                self.entrance.serve(interface, kind, request, (), |it| self.call(it)).await;
            served.unwrap_or_else(waiting_call::error_response)
        })
    }

    fn calls_max(&self) -> usize {
        self.entrance.calls_max()
    }
}
