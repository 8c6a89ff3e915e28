//! Starts and stops one placement member: all its parts, in order.
//!
//! The private modules are the background work of every member. The public ones work without a running member: before
//! its first start, and for the recovery and migration commands of `rangedb-cli`.

mod auth;
mod disk;
pub mod founding;
mod lost_members;
pub mod lost_servers;
mod readiness;
pub mod recovery;

use crate::api::Services;
use crate::api::inspection::InspectionService;
use crate::consensus::{self, Consensus, Options};
use crate::leader;
use crate::oracle::TimestampService;
use crate::settings::{Deployment, InvalidSettings, Settings};
use disk::Disk;
use futures::future::BoxFuture;
use rangedb_host::{SystemClock, Tasks, blocking, boxed, join_few};
use rangedb_placement_client::LocalOracle;
use rangedb_proto::internal::v1::inspection_server::InspectionServer;
use rangedb_service::calls::{self, CallLimits, CallMemory};
use rangedb_service::data_dir::{DataDir, DataDirError, IDENTITY_FILE};
use rangedb_service::encryption::SuppliedKeys;
use rangedb_service::grpc::ProcessKind;
use rangedb_service::inspection::Inspector;
use rangedb_service::server::{DirectOffer, Ports, PortsError, Running, SharedProcess};
use rangedb_service::shutdown::STOP_LIMIT;
use rangedb_service::traces::continue_traces;
use rangedb_service::{Health, MemoryUsage, http};
use rangedb_types::{ClusterId, FeatureGate, ReplicaRole, SupportedLevels, WallClock};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::service::Routes;

/// The name in metrics.
const NAME: &str = "placement";
/// Streaming calls whose clients may pause between messages for any time.
const STREAMS: [&str; 3] = [
    "/rangedb.internal.v1.Placement/NodeSession",
    "/rangedb.internal.v1.Placement/Timestamps",
    "/rangedb.internal.v1.Placement/SyncLevels",
];
pub(crate) const DATA_DIR_KIND: &str = "placement";
/// How long streams and background work may take to end at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long clients may take to close their connections after the member has stopped. One that is paused never does.
const CONNECTIONS_TIMEOUT: Duration = Duration::from_millis(500);

/// Why a member could not start, in one line that says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Settings(#[from] InvalidSettings),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Ports(#[from] PortsError),
    #[error(transparent)]
    Consensus(#[from] consensus::StartError),
    #[error(
        "{calls}, so the data folder {folder} was wiped or replaced; bring the old folder back, or run `rangedb-cli admin placement remove {id}` and add the member under a new id (if no member is left: `admin recover plan --placement-from`); to found a new cluster, stop the processes of the old one first; lost_member_id={id}"
    )]
    LostFolder { calls: String, folder: String, id: rangedb_types::PlacementId },
}

/// The member did not stop cleanly. Everything acknowledged is on disk all the same.
#[derive(Debug, thiserror::Error)]
pub enum ShutdownError {
    #[error("streams were still open {} s after the stop", DRAIN_TIMEOUT.as_secs())]
    StillOpen,
    #[error("the member did not stop in time")]
    TimedOut,
}

/// A running member.
pub struct Server {
    consensus: Arc<Consensus>,
    levels: FeatureGate,
    timestamps: Arc<TimestampService>,
    health: Health,
    grpc_address: SocketAddr,
    http_address: SocketAddr,
    /// The leadership term, the streams and the background work.
    tasks: Tasks,
    direct: DirectOffer,
    /// Ends the listeners.
    listening: CancellationToken,
    leading: JoinHandle<()>,
    grpc: JoinHandle<()>,
    http: Option<JoinHandle<()>>,
}

/// Starts a member. Returns once it listens. It is ready when the quorum is formed and has a leader.
pub async fn start(settings: Settings) -> Result<Server, StartError> {
    start_within(settings, SharedProcess::default()).await
}

/// As [`start`], with another wall clock, and the feature levels of another release.
pub async fn start_at(
    settings: Settings,
    wall: Arc<dyn WallClock>,
    supported: SupportedLevels,
) -> Result<Server, StartError> {
    start_boxed(settings, wall, supported, SharedProcess::default()).await
}

/// As [`start`], in a process that also runs other servers.
pub async fn start_within(
    settings: Settings,
    process: SharedProcess,
) -> Result<Server, StartError> {
    let supported = process.release.unwrap_or(SupportedLevels::THIS_RELEASE);
    start_boxed(settings, Arc::new(SystemClock::new()), supported, process).await
}

/// An `async fn` is compiled in every crate that awaits it, with all that it calls; a boxed one only here.
fn start_boxed(
    settings: Settings,
    wall: Arc<dyn WallClock>,
    supported: SupportedLevels,
    process: SharedProcess,
) -> BoxFuture<'static, Result<Server, StartError>> {
    Box::pin(start_member(settings, wall, supported, process))
}

// tidy: long because it is one list: every part in the order in which it is started.
async fn start_member(
    mut settings: Settings,
    wall: Arc<dyn WallClock>,
    supported: SupportedLevels,
    process: SharedProcess,
) -> Result<Server, StartError> {
    crate::metrics::register();
    settings.memory_limit = rangedb_service::memory::bounded(settings.memory_limit);
    let limit = settings.memory_limit()?;
    let (id, first_admin) = (settings.member_id()?, settings.first_admin()?);
    let mut peers = settings.peer_map()?;
    let (path, storage) = (settings.data_dir.clone(), settings.storage_format()?);
    let encryption = settings.encryption.clone();
    let open = move || {
        storage.check_folder(&path, DATA_DIR_KIND)?;
        let keys = SuppliedKeys::read(&encryption, &path)?;
        // Opening writes to the disk, so the reserve must be released first.
        if path.join(IDENTITY_FILE).exists() {
            drop(Disk::released(&path));
        }
        DataDir::open_for(&path, DATA_DIR_KIND, &storage, supported)?.unlock(keys)
    };
    let data_dir = Arc::new(blocking(open).await?);
    let disk = Disk::released(data_dir.path());
    let listen = (settings.listen.as_str(), settings.http_listen.as_str());
    let bind = || {
        Ports::bind(
            ProcessKind::Placement,
            listen,
            settings.certs_dir.as_deref(),
            settings.insecure,
        )
    };
    let Ports { grpc, grpc_address, http, http_address, security } =
        process.ports.map_or_else(bind, Ok)?;
    let advertise = settings.advertised(peers.get(&id), grpc_address)?;
    if peers.is_empty() {
        peers.insert(id, advertise.clone());
    }
    let levels = data_dir.levels().clone();
    let folder = data_dir.path().to_owned();
    let (tasks, listening) = (Tasks::default(), CancellationToken::new());
    let health = Health::new();
    let keys = data_dir.keys().cloned();
    let inspector =
        Inspector::new(advertise.clone(), http_address, &settings, health.clone(), keys.clone());
    let tuning = settings.tuning();
    let options = Options {
        id,
        peers,
        advertise: advertise.clone(),
        listen: grpc_address.to_string(),
        region: settings.region.trim().to_owned(),
        is_dev: settings.deployment == Deployment::Dev,
        joins: process.cluster_id.is_some(),
        security: security.clone(),
        data_dir,
        tuning,
        wall: Arc::clone(&wall),
        cancel: CancellationToken::new(),
    };
    let consensus = Consensus::start(options).await?;
    let clock = SystemClock::new();
    let timestamps = TimestampService::start(consensus.clone(), wall, Arc::new(clock));
    let (leader_state, current_leader) = watch::channel(None);
    let (deployment, stop) = (settings.deployment, tasks.cancel.clone());
    let terms =
        leader::run(consensus.clone(), timestamps.clone(), clock, deployment, leader_state, stop);
    let leading = tokio::spawn(boxed(terms));
    tasks.run(disk.watch());
    if let Some(keys) = keys {
        tasks.spawn(|stop| keys.maintain(NAME, stop));
    }
    let only_member = (deployment == Deployment::SingleServer).then(|| current_leader.clone());
    let services = Services {
        consensus: consensus.clone(),
        timestamps: timestamps.clone(),
        leader: current_leader,
        tasks: tasks.tracker.clone(),
    };
    lost_members::announce_generation(&tasks, consensus.clone(), security.clone());
    if security.is_enabled() {
        tasks.run(auth::maintain(Arc::clone(&consensus), folder, first_admin));
    }
    let memory = CallMemory::new(limit, process.usage.unwrap_or_else(|| MemoryUsage::new(limit)));
    tasks.spawn(|stop| memory.clone().watch(NAME, stop));
    let oracle: Weak<dyn LocalOracle> = Arc::<TimestampService>::downgrade(&timestamps);
    let direct = process.direct.share(&advertise, oracle);
    let inspection = InspectionService { inspector, consensus: Arc::clone(&consensus) };
    let routes =
        grpc_services(services, &consensus, memory).add_service(InspectionServer::new(inspection));
    let serving = grpc.serve(ProcessKind::Placement, routes, security.clone(), listening.clone());
    let grpc = tokio::spawn(boxed(serving));
    let (routes, clients) = (http::router(&health), http::ClientKind::Servers);
    let http =
        http.map(|port| http::serve_clients(port, routes, clients, security, listening.clone()));
    tasks.spawn(|stop| readiness::watch(consensus.clone(), only_member, health.clone(), stop));
    tracing::info!(%id, grpc = %grpc_address, http = %http_address, "placement member started");
    Ok(Server {
        consensus,
        levels,
        timestamps,
        health,
        grpc_address,
        http_address,
        tasks,
        direct,
        listening,
        leading,
        grpc,
        http,
    })
}

fn grpc_services(services: Services, consensus: &Consensus, memory: CallMemory) -> Routes {
    let limits = CallLimits {
        server: NAME,
        memory,
        streams: &STREAMS,
        refusal: |exhausted| {
            Status::resource_exhausted(format!("{exhausted}, by placement's memory_limit"))
        },
        // Its callers repeat a call after RESOURCE_EXHAUSTED.
        oversized: Status::out_of_range,
    };
    // Messages between members are not limited, so that other calls cannot block them.
    continue_traces(calls::limit(services.routes(), limits))
        .add_service(consensus.grpc_service())
        .add_service(consensus.folder_check().grpc_service())
}

impl Running for Server {
    async fn failure(&self) -> String {
        self.failed().await.to_string()
    }

    async fn stop(self) -> Result<(), impl std::error::Error> {
        timeout(STOP_LIMIT, self.shutdown()).await.unwrap_or(Err(ShutdownError::TimedOut))
    }
}

impl Server {
    /// The gRPC address on which the member listens.
    pub const fn grpc_address(&self) -> SocketAddr {
        self.grpc_address
    }

    /// The address of metrics and health.
    pub const fn http_address(&self) -> SocketAddr {
        self.http_address
    }

    /// True while the quorum is formed and works.
    pub fn is_ready(&self) -> bool {
        self.health.is_ready()
    }

    /// Why the member is not ready; `None` while it is.
    pub fn not_ready_reason(&self) -> Option<String> {
        self.health.reason()
    }

    /// The readiness of the member.
    pub fn health(&self) -> Health {
        self.health.clone()
    }

    /// `None` until the quorum is formed.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.consensus.cluster_id()
    }

    /// The addresses in the quorum's membership, by id; empty until it is formed.
    pub fn members(&self) -> BTreeMap<u64, String> {
        let mut members = BTreeMap::new();
        for (id, address) in self.consensus.stored_addresses() {
            members.insert(id.get(), address);
        }
        members
    }

    /// The number of voters of the first range in placement's map.
    pub fn first_range_voters(&self) -> usize {
        self.consensus.read(|state| {
            let first = state.ranges().next();
            first.map_or(0, |range| range.with_role(ReplicaRole::Voter).count())
        })
    }

    /// True while this member leads, as far as it knows.
    pub fn is_leader(&self) -> bool {
        self.consensus.leadership().borrow().is_leader
    }

    /// The cluster's feature levels as this member knows them.
    pub fn levels(&self) -> FeatureGate {
        self.levels.clone()
    }

    /// Returns the reason when the member must stop because of a failure.
    pub async fn failed(&self) -> consensus::Failure {
        self.consensus.failed().await
    }

    /// Stops the member: first its streams, so that nodes and gateways move to the next leader, then its leadership and
    /// consensus, then the listeners.
    pub async fn shutdown(self) -> Result<(), ShutdownError> {
        self.health.stop();
        self.tasks.cancel.cancel();
        join(self.leading, "leader").await;
        drop(self.direct);
        self.timestamps.hand_over(self.consensus.voters()).await;
        let drained = timeout(DRAIN_TIMEOUT, self.tasks.stop()).await.is_ok();
        self.timestamps.shutdown().await;
        self.consensus.shutdown().await;
        self.listening.cancel();
        let listeners =
            self.http.map(|http| (http, "http")).into_iter().chain([(self.grpc, "grpc")]);
        join_few(listeners.map(|(task, name)| close_listener(task, name))).await;
        if drained { Ok(()) } else { Err(ShutdownError::StillOpen) }
    }
}

async fn close_listener(task: JoinHandle<()>, name: &'static str) {
    let abort = task.abort_handle();
    if timeout(CONNECTIONS_TIMEOUT, join(task, name)).await.is_err() {
        tracing::debug!(listener = name, "clients have not closed their connections");
        abort.abort();
    }
}

async fn join(task: JoinHandle<()>, name: &str) {
    if let Err(error) = task.await
        && error.is_panic()
    {
        tracing::error!(task = name, "a task of this member panicked");
    }
}
