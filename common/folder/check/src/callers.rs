//! Finds the processes that expect a server at an address, before any server runs there.
//!
//! Every node and member presents itself once a second to each peer that does not answer. So a process
//! whose folder knows nothing about them can learn of them by listening.

use crate::incarnation::kind_of;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use parking_lot::Mutex;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::incarnations_server::{Incarnations, IncarnationsServer};
use rangedb_service::grpc::{ProcessKind, Security};
use rangedb_service::server::GrpcPort;
use rangedb_types::ClusterId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::service::Routes;

const EXCHANGE_PATH: &str = "/rangedb.internal.v1.Incarnations/Exchange";
/// In every call of a node or gateway that belongs to a cluster.
const CLUSTER_METADATA: &str = "rangedb-cluster";
const CALLERS_MAX: usize = 256;
/// How much longer a presentation is awaited after other calls for a cluster. Unlike those, it waits for its sender's disk.
const EXTENSION_MAX: Duration = Duration::from_secs(8);

/// The cluster of each process that has called, by its address.
pub type Callers = BTreeMap<String, ClusterId>;

/// Serves `port` for `time`, and answers every call with UNAVAILABLE. Only calls for `address` count: a stale name of
/// another cluster may lead to the same port.
pub async fn listen_for_callers(
    port: GrpcPort,
    address: &str,
    security: &Security,
    time: Duration,
) -> Callers {
    let recorder = listen(port, address, security, time).await;
    std::mem::take(&mut *recorder.callers.lock())
}

/// As [`listen_for_callers`], but finds none unless their cluster misses a server at the address: a member presents
/// itself, or other calls arrive. A node also presents itself at addresses of `--placement` that no member has any more.
pub async fn listen_for_former_cluster(
    port: GrpcPort,
    address: &str,
    security: &Security,
    time: Duration,
) -> Callers {
    let recorder = listen(port, address, security, time).await;
    let callers = std::mem::take(&mut *recorder.callers.lock());
    if recorder.is_expected.load(Ordering::Relaxed) { callers } else { Callers::new() }
}

async fn listen(
    port: GrpcPort,
    address: &str,
    security: &Security,
    time: Duration,
) -> Arc<Recorder> {
    let address = address.rsplit("://").next().unwrap_or_default().to_owned();
    let recorder = Arc::new(Recorder { address, ..Recorder::default() });
    let service = IncarnationsServer::from_arc(Arc::clone(&recorder))
        .max_decoding_message_size(crate::service::REQUEST_BYTES_MAX);
    let filter = from_fn_with_state(Arc::clone(&recorder), admit_presentations);
    let routes = Routes::new(service).into_axum_router().layer(filter).into();
    let stop = CancellationToken::new();
    // The node of a shared port gets all calls while there is no member.
    let mut serving = port.serve(ProcessKind::StorageNode, routes, security.clone(), stop.clone());
    let listening = async {
        tokio::time::sleep(time).await;
        if recorder.is_expected.load(Ordering::Relaxed) {
            let _late = tokio::time::timeout(EXTENSION_MAX, recorder.presented.cancelled()).await;
        }
    };
    let is_serving = tokio::select! {
        () = &mut serving => false,
        () = listening => true,
    };
    if is_serving {
        stop.cancel();
        // One more poll frees the port. Open connections end by themselves.
        let _open = futures::FutureExt::now_or_never(serving);
    }
    recorder
}

async fn admit_presentations(
    State(recorder): State<Arc<Recorder>>,
    request: Request,
    next: Next,
) -> Response {
    let is_for_own = request.uri().authority().is_some_and(|it| it.as_str() == recorder.address);
    if is_for_own && request.uri().path() == EXCHANGE_PATH {
        return next.run(request).await;
    }
    if is_for_own && request.headers().contains_key(CLUSTER_METADATA) {
        recorder.is_expected.store(true, Ordering::Relaxed);
    }
    no_server().into_http::<Body>()
}

fn no_server() -> Status {
    Status::unavailable("the process is starting or stopping")
}

#[derive(Default)]
struct Recorder {
    address: String,
    callers: Mutex<Callers>,
    /// Cancelled by the first of `callers`.
    presented: CancellationToken,
    /// A member has presented itself, or another call has named a cluster. That alone may be a gateway, which holds no
    /// data and does not count.
    is_expected: AtomicBool,
}

impl Incarnations for Recorder {
    async fn exchange(
        &self,
        request: tonic::Request<wire::ExchangeRequest>,
    ) -> Result<tonic::Response<wire::ExchangeResponse>, Status> {
        let caller = request.into_inner().caller.unwrap_or_default();
        let mut callers = self.callers.lock();
        // A process that waits for its first cluster names none.
        if let Ok(cluster_id) = caller.cluster_id.parse()
            && callers.len() < CALLERS_MAX
        {
            let is_member = kind_of(&caller.folder) == ProcessKind::Placement.to_string();
            self.is_expected.fetch_or(is_member, Ordering::Relaxed);
            callers.insert(caller.address, cluster_id);
            self.presented.cancel();
        }
        Err(no_server())
    }
}
