//! Passes the calls of the gRPC port through the [`Entrance`] to their services.
//!
//! Owns: which service gets a call. Those of `KeyValue`, which are nearly all, are not looked up in a table of routes.

use super::{KeyValueService, deadline};
use crate::api::{Entrance, Interface};
use axum::body::Body;
use axum::http::{Request, Response};
use futures::FutureExt as _;
use futures::future::{BoxFuture, Either};
use rangedb_proto::v1::key_value_server::KeyValueServer;
use rangedb_service::calls::Protocol;
use rangedb_service::grpc::ApplicationService;
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;
use tonic::codegen::Service as _;
use tonic::service::Routes;

const KEY_VALUE: &str = "/rangedb.v1.KeyValue/";
const ETCD: &str = "/etcdserverpb.";
const ETCD_ADVICE: &str = "rangedb: this port serves RangeDB's own API; etcd's is at --etcd-listen";

static GRPC: Interface = Interface {
    protocol: Protocol::Grpc { message_bytes_max: MESSAGE_BYTES_MAX },
    open_paths: &[
        "/grpc.health.v1.Health/Check",
        "/grpc.health.v1.Health/Watch",
        "/rangedb.v1.Auth/Login",
    ],
    refuse: Status::into_http,
};

/// All services of the gRPC port.
pub struct GrpcRouter {
    entrance: Entrance,
    key_value: KeyValueServer<KeyValueService>,
    others: Routes,
}

impl GrpcRouter {
    #[must_use]
    pub fn new(entrance: Entrance, key_value: Arc<KeyValueService>, others: Routes) -> Self {
        let key_value = KeyValueServer::from_arc(key_value)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(usize::MAX);
        Self { entrance, key_value, others: others.prepare() }
    }

    fn call(&self, request: Request<Body>) -> impl Future<Output = Response<Body>> + use<> {
        if request.uri().path().starts_with(KEY_VALUE) {
            let served = self.key_value.clone().call(request);
            return Either::Left(served.map(|Ok(response)| response.map(Body::new)));
        }
        let is_for_etcd = request.uri().path().starts_with(ETCD);
        // `KeyValue` observes the deadline by itself, and not all other services do.
        let time = deadline::timeout_of(request.headers()).unwrap_or(Duration::MAX);
        let served = timeout(time, self.others.clone().call(request));
        Either::Right(Box::pin(served.map(move |served| match served {
            _ if is_for_etcd => Status::unimplemented(ETCD_ADVICE).into_http(),
            Ok(Ok(response)) => response.map(Body::new),
            Err(_elapsed) => Status::cancelled("Timeout expired").into_http(),
        })))
    }
}

impl ApplicationService for GrpcRouter {
    fn serve(self: Arc<Self>, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        Box::pin(async move { self.entrance.serve(&GRPC, request, (), |it| self.call(it)).await })
    }
}
