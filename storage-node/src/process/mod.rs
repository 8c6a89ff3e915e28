//! One storage node, from opening its data folder to a clean shutdown.
//!
//! Invariants: no part of Raft runs before the node has its id; a store that has failed serves nothing; the engine is
//! always closed at the end.

mod background;
mod connections;
mod folder_check;
mod open;
mod readiness;
mod running;
mod unsynced;

use crate::control::heartbeat::{NodeInfo, PlacementConnector, register_first};
use crate::control::recovery::generation;
use crate::settings::{ClusterSettings, InvalidSettings, Settings};
use futures::future::BoxFuture;
use open::{Opened, open};
use rangedb_engine::EngineError;
use rangedb_folder_check::FolderCheck;
use rangedb_host::boxed;
use rangedb_multiraft::snapshot::RecoverError;
use rangedb_multiraft::store::StoreError;
use rangedb_placement_client::PlacementClient;
use rangedb_raft_log::{EngineLog, LogError, RaftLog, RaftLogSettings, SyncMarks};
use rangedb_service::data_dir::DataDirError;
use rangedb_service::grpc::{ProcessKind, Security};
use rangedb_service::server::{GrpcPort, Ports, PortsError, Running, SharedProcess};
use rangedb_service::shutdown::STOP_LIMIT;
use rangedb_service::{Health, http};
use rangedb_types::{FeatureGate, SupportedLevels};
use running::{RunningNode, start_parts};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The failure of a node that [needs a restart](Running::needs_restart).
const RESTART_REASON: &str =
    "the node has found damaged data, which it repairs when it starts again";

/// Opens the Raft log in a folder. Tests pass one that runs on a failing disk.
pub type OpenLog = Box<
    dyn FnOnce(&Path, &RaftLogSettings, SyncMarks) -> Result<Arc<dyn RaftLog>, LogError> + Send,
>;

/// Why a storage node did not start. Each message is one line that says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Settings(#[from] InvalidSettings),
    #[error(transparent)]
    Ports(#[from] PortsError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("could not open the data in {path}: {source}")]
    Engine { path: String, source: EngineError },
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Snapshot(#[from] RecoverError),
    #[error("could not load the replicas in {path}: {source}")]
    Store { path: String, source: StoreError },
    #[error(
        "--sync interval needs the boot id of the machine to notice power failures, and {path} cannot be read: {source}; correct the setting `boot_id_file`, or use --sync always"
    )]
    BootId { path: String, source: std::io::Error },
    #[error("could not use {path}: {source}; check that the disk works")]
    Unsynced { path: String, source: std::io::Error },
    #[error("could not start a thread: {0}")]
    Thread(#[source] std::io::Error),
}

/// The shutdown did not finish in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node did not stop in time and was aborted; no acknowledged write is lost")]
pub struct ShutdownError;

/// A running storage node.
pub struct Server {
    grpc_address: SocketAddr,
    http_address: SocketAddr,
    health: Health,
    levels: FeatureGate,
    failure: watch::Receiver<Option<String>>,
    restart: CancellationToken,
    removed: CancellationToken,
    stop: CancellationToken,
    running_task: JoinHandle<()>,
    http: Option<JoinHandle<()>>,
    http_stop: CancellationToken,
}

/// What all parts share from the start.
struct Context {
    settings: Settings,
    security: Security,
    health: Health,
    placement: Arc<PlacementClient>,
    info: NodeInfo,
    http_address: SocketAddr,
    folder_check: Arc<FolderCheck>,
    cluster_settings: watch::Sender<ClusterSettings>,
    /// Cancelled when damage can only be repaired by a restart.
    restart: CancellationToken,
    /// Cancelled when the node must end because it was removed from the cluster.
    removed: CancellationToken,
    stop: CancellationToken,
}

impl Context {
    fn connector(&self, opened: &Opened) -> PlacementConnector {
        PlacementConnector {
            client: Arc::clone(&self.placement),
            data_dir: Arc::clone(&opened.data_dir),
            info: self.info.clone(),
        }
    }
}

/// Binds the ports, recovers the data on disk, and serves in the background. Returns once both ports listen. The node
/// is ready later, because that takes placement.
pub async fn start(settings: Settings) -> Result<Server, StartError> {
    start_within(settings, SharedProcess::default()).await
}

/// As [`start`], in a process with other servers.
pub async fn start_within(
    settings: Settings,
    process: SharedProcess,
) -> Result<Server, StartError> {
    start_boxed(settings, Box::new(EngineLog::open_shared), process).await
}

/// As [`start`], with a Raft log that the caller opens.
pub async fn start_with(settings: Settings, open_log: OpenLog) -> Result<Server, StartError> {
    start_at(settings, SupportedLevels::THIS_RELEASE, open_log).await
}

/// As [`start_with`], but as a release that supports these feature levels.
pub async fn start_at(
    settings: Settings,
    supported: SupportedLevels,
    open_log: OpenLog,
) -> Result<Server, StartError> {
    let process = SharedProcess { release: Some(supported), ..SharedProcess::default() };
    start_boxed(settings, open_log, process).await
}

/// An `async fn` is compiled in every crate that awaits it, with all that it calls; a boxed one only here.
fn start_boxed(
    settings: Settings,
    open_log: OpenLog,
    process: SharedProcess,
) -> BoxFuture<'static, Result<Server, StartError>> {
    Box::pin(start_node(settings, open_log, process))
}

async fn start_node(
    mut settings: Settings,
    open_log: OpenLog,
    process: SharedProcess,
) -> Result<Server, StartError> {
    settings.memory_limit = rangedb_service::memory::bounded(settings.memory_limit);
    settings.check()?;
    let listen = (settings.listen.as_str(), settings.http_listen.as_str());
    let (certs_dir, insecure) = (settings.certs_dir.as_deref(), settings.insecure);
    let bind = || Ports::bind(ProcessKind::StorageNode, listen, certs_dir, insecure);
    let Ports { grpc, grpc_address, http, http_address, security } =
        process.ports.map_or_else(bind, Ok)?;
    let (locality, address) = (settings.locality()?, settings.advertised(grpc_address)?);
    let supported = process.release.unwrap_or(SupportedLevels::THIS_RELEASE);
    let opened = open(&settings, supported, open_log).await?;
    let folder_check =
        folder_check::open(&opened, &settings, &security, &address, grpc_address).await?;
    let (region, zone, rack) = (locality.region, locality.zone, locality.rack);
    let (tier, metadata) = (settings.tier, folder_check.metadata());
    let info = NodeInfo { address, region, zone, rack, tier, metadata };
    let cluster_id = opened.data_dir.cluster_id().or(process.cluster_id);
    let (members, direct) = (settings.placement.clone(), process.direct);
    let placement = PlacementClient::within(members, cluster_id, security.clone(), direct);
    placement.set_fallback_members(&opened.addresses.placement);
    placement.raise_placement_generation(generation::load(opened.data_dir.path()));

    let (failed, failure) = watch::channel(None);
    let context = Context {
        placement,
        health: Health::new(),
        restart: CancellationToken::new(),
        removed: CancellationToken::new(),
        stop: CancellationToken::new(),
        settings,
        security: security.clone(),
        info,
        http_address,
        folder_check,
        cluster_settings: watch::Sender::default(),
    };
    let (health, stop) = (context.health.clone(), context.stop.clone());
    let (levels, restart) = (opened.data_dir.levels().clone(), context.restart.clone());
    let (removed, http_stop) = (context.removed.clone(), CancellationToken::new());
    let running_task = match opened.data_dir.node_id() {
        // Started here, so that `start` returns every error in the data on disk.
        Some(_) => {
            let running = start_parts(&context, opened, grpc).await?;
            tokio::spawn(boxed(run_until_stopped(context, running, failed)))
        }
        None => tokio::spawn(boxed(register_and_run(context, opened, grpc, failed))),
    };
    let (routes, clients) = (http::router(&health), http::ClientKind::Servers);
    let http =
        http.map(|port| http::serve_clients(port, routes, clients, security, http_stop.clone()));
    tracing::info!(grpc = %grpc_address, http = %http_address, "the storage node listens");
    Ok(Server {
        grpc_address,
        http_address,
        health,
        levels,
        failure,
        restart,
        removed,
        stop,
        running_task,
        http,
        http_stop,
    })
}

async fn register_and_run(
    context: Context,
    opened: Opened,
    port: GrpcPort,
    failed: watch::Sender<Option<String>>,
) {
    context.health.set_not_ready("waiting for placement to assign an id to this node");
    let registered =
        context.stop.run_until_cancelled(register_first(&context.connector(&opened))).await;
    if let Some(Err(error)) = registered {
        failed.send_replace(Some(error.to_string()));
        opened.close().await;
        return;
    }
    if context.stop.is_cancelled() {
        opened.close().await;
        return;
    }
    match start_parts(&context, opened, port).await {
        Ok(running) => run_until_stopped(context, running, failed).await,
        Err(error) => {
            failed.send_replace(Some(error.to_string()));
        }
    }
}

/// Runs until the node is stopped, or until a failure that must end the process.
async fn run_until_stopped(
    context: Context,
    mut running: RunningNode,
    failed: watch::Sender<Option<String>>,
) {
    let reason = tokio::select! {
        () = context.stop.cancelled() => None,
        () = context.restart.cancelled() => {
            failed.send_replace(Some(RESTART_REASON.to_owned()));
            context.stop.cancelled().await;
            None
        }
        reason = running.failed() => Some(reason),
        refusal = context.folder_check.refused() => Some(refusal.to_string()),
    };
    if let Some(reason) = reason {
        // At most once for each file, because the next start knows it.
        if running.has_new_damaged_file() {
            context.restart.cancel();
        }
        context.health.set_not_ready(reason.clone());
        failed.send_replace(Some(reason));
        context.stop.cancelled().await;
        running.stop(false).await;
    } else {
        running.stop(true).await;
    }
}

impl Running for Server {
    async fn failure(&self) -> String {
        let mut failure = self.failure.clone();
        let reason = failure.wait_for(Option::is_some).await.map(|reason| reason.clone());
        match reason {
            Ok(reason) => reason.unwrap_or_default(),
            // The node has ended without a failure.
            Err(_) => std::future::pending().await,
        }
    }

    /// The next start handles the damage that the node has found (`docs/internals/damage.md`).
    fn needs_restart(&self) -> bool {
        self.restart.is_cancelled()
    }

    fn is_removed(&self) -> bool {
        self.removed.is_cancelled()
    }

    async fn stop(self) -> Result<(), impl std::error::Error> {
        self.shutdown().await
    }
}

impl Server {
    /// The address of the gRPC server, with the actual port if 0 was configured.
    pub const fn grpc_address(&self) -> SocketAddr {
        self.grpc_address
    }

    /// The address of metrics and health.
    pub const fn http_address(&self) -> SocketAddr {
        self.http_address
    }

    /// True while the node serves requests: it is registered with placement, and its replicas have caught up.
    pub fn is_ready(&self) -> bool {
        self.health.is_ready()
    }

    /// Why the node is not ready; `None` while it is.
    pub fn not_ready_reason(&self) -> Option<String> {
        self.health.reason()
    }

    /// The readiness of the node.
    pub fn health(&self) -> Health {
        self.health.clone()
    }

    /// The cluster's feature levels, as far as this node knows them.
    pub fn levels(&self) -> FeatureGate {
        self.levels.clone()
    }

    /// Stops the node: transfers its leaderships, finishes the requests in flight, and closes the store.
    pub async fn shutdown(mut self) -> Result<(), ShutdownError> {
        // Reported as not ready first: requests are still served while leaderships are transferred.
        self.health.stop();
        self.stop.cancel();
        let stopped = timeout(STOP_LIMIT, &mut self.running_task).await;
        self.http_stop.cancel();
        self.http.iter().for_each(JoinHandle::abort);
        if stopped.is_err() {
            self.running_task.abort();
            return Err(ShutdownError);
        }
        Ok(())
    }
}
