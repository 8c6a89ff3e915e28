//! One gRPC port for the placement member, the storage node and the gateway of a process.
//!
//! Invariants: each server applies its own checks to its calls; a call for a server that has not started yet, or has
//! stopped, fails with UNAVAILABLE, or is declined if it was forwarded; a member attaches before the node and detaches
//! after it.

use crate::grpc::{PortService, ProcessKind};
use axum::extract::Request;
use axum::response::Response;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::metadata::MetadataValue;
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
const GATEWAY_SERVICE: &str = "/rangedb.internal.v1.Forwarding/";
const DECLINED_METADATA: &str = "rangedb-declined";

/// The error of a forwarded call that has had no effect. No code can say that, because a proxy may send any of them.
pub fn declined(why: &str) -> Status {
    let mut status = Status::aborted(why);
    status.metadata_mut().insert(DECLINED_METADATA, MetadataValue::from_static("true"));
    status
}

pub fn is_declined(status: &Status) -> bool {
    status.metadata().contains_key(DECLINED_METADATA)
}

/// A port that servers attach to. Clones are the same port.
#[derive(Clone, Default)]
pub struct SharedPort(Arc<RwLock<Attached>>);

#[derive(Default)]
struct Attached {
    member: Option<Arc<Routes>>,
    node: Option<Arc<Routes>>,
    gateway: Option<Arc<Routes>>,
}

impl SharedPort {
    /// Passes calls to these services from now on. The future removes them when `stop` is cancelled.
    pub(super) fn attach(
        self,
        kind: ProcessKind,
        services: Arc<Routes>,
        stop: CancellationToken,
    ) -> impl Future<Output = ()> + Send + 'static {
        self.set(kind, Some(services));
        async move {
            stop.cancelled().await;
            self.set(kind, None);
        }
    }

    fn set(&self, kind: ProcessKind, services: Option<Arc<Routes>>) {
        let mut attached = self.0.write();
        match kind {
            ProcessKind::Placement => attached.member = services,
            ProcessKind::StorageNode => attached.node = services,
            ProcessKind::Gateway => attached.gateway = services,
        }
    }
}

impl PortService for SharedPort {
    /// Without a member, the node gets every call, like a node with a port of its own.
    fn serve(self: Arc<Self>, request: Request) -> BoxFuture<'static, Response> {
        let attached = self.0.read();
        if request.uri().path().starts_with(GATEWAY_SERVICE) {
            return match &attached.gateway {
                Some(services) => Arc::clone(services).serve(request),
                None => {
                    Box::pin(async { declined("the gateway is starting or stopping").into_http() })
                }
            };
        }
        let member = attached.member.as_ref().filter(|_| !is_for_node(&request));
        let Some(services) = member.or(attached.node.as_ref()) else {
            return Box::pin(async {
                Status::unavailable("the process is starting or stopping").into_http()
            });
        };
        Arc::clone(services).serve(request)
    }
}

fn is_for_node(request: &Request) -> bool {
    let (path, headers) = (request.uri().path(), request.headers());
    NODE_SERVICES.iter().any(|service| path.starts_with(service))
        || headers.contains_key(NODE_METADATA)
        || headers.get(CALLEE_METADATA).is_some_and(|kind| kind == ProcessKind::StorageNode.name())
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::Router;
    use axum::body::Body;

    /// The server that answers, or the gRPC status of the port itself.
    async fn callee(port: &SharedPort, service: &str, header: (&str, &str)) -> String {
        let request = Request::builder().uri(format!("/rangedb.internal.v1.{service}/Method"));
        let request = request.header(header.0, header.1).body(Body::empty()).unwrap();
        let response = Arc::new(port.clone()).serve(request).await;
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
            port.clone().attach(kind, Arc::new(services.into()), stop.clone())
        };
        assert_eq!(callee(&port, "Placement", plain).await, UNAVAILABLE);
        let member = attach(ProcessKind::Placement);
        assert_eq!(callee(&port, "Node", plain).await, UNAVAILABLE);
        let _node = attach(ProcessKind::StorageNode);
        let _gateway = attach(ProcessKind::Gateway);
        for (service, header, server) in [
            ("Forwarding", (NODE_METADATA, "1"), "gateway"),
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
