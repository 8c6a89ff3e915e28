//! One gRPC port for the placement member and the storage node of a process.
//!
//! Owns: which of the two gets a call. Must not know: what the calls do. Invariants: each server applies its own checks
//! to its calls; a call for a server that has not started yet, or has stopped, fails with UNAVAILABLE; a member attaches
//! before the node and detaches after it.

use crate::grpc::{self, ClientKind, ProcessKind, Security};
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use parking_lot::RwLock;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::codegen::Service as _;
use tonic::service::Routes;

/// Names the kind of the server that a call is for, if both kinds have its service. The default is the member.
pub const CALLEE_METADATA: &str = "rangedb-callee";
/// Part of the destination of a gateway's calls to a node.
const NODE_METADATA: &str = "rangedb-node";
const NODE_SERVICES: [&str; 3] = [
    "/rangedb.internal.v1.Node/",
    "/rangedb.internal.v1.RaftTransport/",
    "/grpc.health.v1.Health/",
];

/// A port that servers attach to. Clones are the same port.
#[derive(Clone, Default)]
pub struct SharedPort(Arc<RwLock<Attached>>);

#[derive(Default)]
struct Attached {
    member: Option<Router>,
    node: Option<Router>,
}

impl SharedPort {
    /// Accepts connections until `stop` is cancelled, then waits for open calls. The caller must limit this wait.
    ///
    /// # Errors
    /// The server failed.
    pub async fn serve(
        self,
        listener: TcpListener,
        security: Security,
        stop: CancellationToken,
    ) -> Result<(), tonic::transport::Error> {
        let routes: Router = Router::new().fallback(forward).with_state(self);
        let server = grpc::server_builder().add_routes(routes.into());
        grpc::serve_clients(server, listener, ClientKind::Servers, security, stop).await
    }

    /// Passes calls to these services from now on. The future removes them when `stop` is cancelled.
    pub(super) fn attach(
        self,
        kind: ProcessKind,
        services: Routes,
        stop: CancellationToken,
    ) -> impl Future<Output = ()> + Send + 'static {
        self.set(kind, Some(services.prepare().into_axum_router()));
        async move {
            stop.cancelled().await;
            self.set(kind, None);
        }
    }

    fn set(&self, kind: ProcessKind, services: Option<Router>) {
        let mut attached = self.0.write();
        match kind {
            ProcessKind::Placement => attached.member = services,
            ProcessKind::StorageNode | ProcessKind::Gateway => attached.node = services,
        }
    }

    /// Without a member, the node gets every call, like a node with a port of its own.
    fn services_for(&self, request: &Request) -> Option<Router> {
        let attached = self.0.read();
        attached
            .member
            .as_ref()
            .filter(|_| !is_for_node(request))
            .or(attached.node.as_ref())
            .cloned()
    }
}

fn is_for_node(request: &Request) -> bool {
    let (path, headers) = (request.uri().path(), request.headers());
    NODE_SERVICES.iter().any(|service| path.starts_with(service))
        || headers.contains_key(NODE_METADATA)
        || headers.get(CALLEE_METADATA).is_some_and(|kind| kind == ProcessKind::StorageNode.name())
}

async fn forward(State(port): State<SharedPort>, request: Request) -> Response {
    let Some(mut services) = port.services_for(&request) else {
        return Status::unavailable("the process is starting or stopping").into_http::<Body>();
    };
    // A router is always ready.
    services.call(request).await.unwrap_or_else(|never| match never {})
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The server that answers, or the gRPC status of the port itself.
    async fn callee(port: &SharedPort, service: &str, header: (&str, &str)) -> String {
        let request = Request::builder().uri(format!("/rangedb.internal.v1.{service}/Method"));
        let request = request.header(header.0, header.1).body(Body::empty()).unwrap();
        let response = forward(State(port.clone()), request).await;
        let headers = response.headers();
        headers.get("server").or(headers.get("grpc-status")).unwrap().to_str().unwrap().to_owned()
    }

    #[tokio::test]
    async fn a_call_reaches_the_server_that_it_is_for() {
        const UNAVAILABLE: &str = "14";
        let (port, stop, plain) = (SharedPort::default(), CancellationToken::new(), ("x", "y"));
        let attach = |kind: ProcessKind| {
            let services: Router =
                Router::new().fallback(move || async move { [("server", kind.name())] });
            port.clone().attach(kind, services.into(), stop.clone())
        };
        assert_eq!(callee(&port, "Placement", plain).await, UNAVAILABLE);
        let member = attach(ProcessKind::Placement);
        assert_eq!(callee(&port, "Node", plain).await, UNAVAILABLE);
        let _node = attach(ProcessKind::StorageNode);
        for (service, header, server) in [
            ("Placement", plain, "placement"),
            ("RaftTransport", plain, "storage-node"),
            ("Inspection", plain, "placement"),
            ("Inspection", (NODE_METADATA, "1"), "storage-node"),
            ("Incarnations", (CALLEE_METADATA, "placement"), "placement"),
            ("Incarnations", (CALLEE_METADATA, "storage-node"), "storage-node"),
        ] {
            assert_eq!(callee(&port, service, header).await, server, "{service} {header:?}");
        }
        stop.cancel();
        member.await;
        assert_eq!(callee(&port, "Incarnations", plain).await, "storage-node");
    }
}
