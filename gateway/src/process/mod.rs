//! Starts the parts of a gateway, connects them, and stops them in order.

mod readiness;

use crate::api::console::Surveyor;
use crate::api::etcd_access::EtcdAccess;
use crate::api::grpc::{
    AdminService, AuthService, BackupsService, DiagnosticsService, ForwardingService, GrpcRouter,
    KeyValueService, LocationsService, PipelineLimits, ReplicationService, ServiceLimits,
};
use crate::api::inspection::KnownProcesses;
use crate::api::rest::{self, HttpCalls, Rest};
use crate::api::{Entrance, console};
use crate::auth::{AuditLog, Auth, AuthRecords, RecordWatch, StoreAccess};
use crate::settings::{InvalidSetting, Settings};
use futures::future::{BoxFuture, join};
use rangedb_etcd::api::{EtcdListener, EtcdParts};
use rangedb_gateway_core::cluster::{Cluster, FeatureLevelSync};
use rangedb_gateway_core::dispatch::{Dispatcher, Resolvers};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::forwarding::Forwarder;
use rangedb_gateway_core::nodes::Nodes;
use rangedb_gateway_core::routing::Routes;
use rangedb_gateway_core::transaction::{TokenSigner, intent_resolver, resolve_abandoned};
use rangedb_gateway_core::watch::Hub;
use rangedb_gateway_jobs::LocalCluster;
use rangedb_gateway_jobs::backup::Jobs;
use rangedb_gateway_jobs::links::Replication;
use rangedb_host::{Tasks, boxed};
use rangedb_placement_client::{PlacementClient, TimestampClient};
use rangedb_proto::internal::gateway::admin_server::AdminServer;
use rangedb_proto::internal::gateway::auth_server::AuthServer;
use rangedb_proto::internal::gateway::backups_server::BackupsServer;
use rangedb_proto::internal::gateway::diagnostics_server::DiagnosticsServer;
use rangedb_proto::internal::gateway::locations_server::LocationsServer;
use rangedb_proto::internal::gateway::queries_server::QueriesServer;
use rangedb_proto::internal::gateway::replication_server::ReplicationServer;
use rangedb_proto::internal::gateway::replication_source_server::ReplicationSourceServer;
use rangedb_proto::internal::gateway::transactions_server::TransactionsServer;
use rangedb_proto::v1::FILE_DESCRIPTOR_SET;
use rangedb_service::calls::{CALL_BYTES, CallLimits, CallMemory};
use rangedb_service::grpc::ProcessKind;
use rangedb_service::inspection::Inspector;
use rangedb_service::server::{GrpcPort, Ports, PortsError, Running, SharedProcess};
use rangedb_service::{Health, MemoryUsage, grpc, http};
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use rangedb_types::{ClusterLevels, FeatureGate, SupportedLevels};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes as TonicRoutes;

/// Time limits at shutdown: for open calls, for background work of finished calls, and for the remaining tasks.
/// Together they are the [`STOP_LIMIT`](rangedb_service::shutdown::STOP_LIMIT) of a process.
const CALLS_DRAIN_TIMEOUT: Duration = Duration::from_secs(6);
const OPERATIONS_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const TASKS_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The percentage of the memory limit that changes may use while they wait for clients of watches.
const WATCH_QUEUES_SHARE: u64 = 10;

/// The server's name in metrics.
const NAME: &str = "gateway";
/// Calls with client streams of unlimited length.
const STREAMS: [&str; 3] = [
    "/rangedb.v1.KeyValue/Pipeline",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

/// Why a gateway did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Setting(#[from] InvalidSetting),
    #[error(transparent)]
    Ports(#[from] PortsError),
    #[error("cannot write the audit log {path}: {source}; correct --audit-log")]
    AuditLog { path: String, source: std::io::Error },
    #[error("the reflection service could not be built")]
    Reflection(#[source] tonic_reflection::server::Error),
}

/// What was still running when a time limit of the shutdown expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShutdownError {
    #[error("open calls were aborted")]
    CallsCutOff,
    #[error("background tasks did not end in time")]
    TasksRunning,
}

/// A running gateway.
pub struct Server {
    grpc_address: SocketAddr,
    http_address: SocketAddr,
    etcd_address: Option<SocketAddr>,
    health: Health,
    /// Cancelled first: the gateway reports that it is not ready. After `drain_delay`, `stop` is cancelled.
    leaving: CancellationToken,
    drain_delay: Duration,
    /// Stops the gRPC server and ends open streams.
    stop: CancellationToken,
    /// What calls depend on; stopped after all calls have ended.
    background: Tasks,
    timestamps: Arc<TimestampClient>,
    /// Background work of calls, such as commits whose callers have disconnected.
    operations: TaskTracker,
    grpc: JoinHandle<()>,
    http: Option<JoinHandle<()>>,
    /// The open calls of the HTTP server and of other gateways, and the server of the etcd port.
    http_calls: TaskTracker,
    memory: CallMemory,
    failure: watch::Receiver<Option<String>>,
}

/// Starts a gateway in the background. Returns as soon as its ports accept connections, which is before the gateway
/// is ready.
pub async fn start(settings: Settings) -> Result<Server, StartError> {
    start_within(settings, SharedProcess::default()).await
}

/// Starts a gateway as a release that supports these feature levels.
pub async fn start_at(
    settings: Settings,
    supported: SupportedLevels,
) -> Result<Server, StartError> {
    start_within(settings, SharedProcess { release: Some(supported), ..Default::default() }).await
}

/// Starts a gateway in a process with other servers.
// An `async fn` is compiled in every crate that awaits it, with all that it calls; a boxed one only here.
pub fn start_within(
    settings: Settings,
    process: SharedProcess,
) -> BoxFuture<'static, Result<Server, StartError>> {
    Box::pin(start_server(settings, process))
}

// tidy: long because it is one list: the order in which the parts are started.
async fn start_server(
    mut settings: Settings,
    process: SharedProcess,
) -> Result<Server, StartError> {
    settings.memory_limit = rangedb_service::memory::bounded(settings.memory_limit);
    settings.check()?;
    let (limit, cors_origins) = (settings.memory_limit()?, settings.cors_origins()?);
    let hosts = settings.http_hosts()?;
    let memory = CallMemory::new(limit, process.usage.unwrap_or_else(|| MemoryUsage::new(limit)));
    let listen = (settings.listen.as_str(), settings.http_listen.as_str());
    let bind = || {
        Ports::bind(ProcessKind::Gateway, listen, settings.certs_dir.as_deref(), settings.insecure)
    };
    let Ports { grpc, grpc_address, http, http_address, security } =
        process.ports.map_or_else(bind, Ok)?;
    let etcd = settings.etcd_port().map(EtcdListener::open).transpose()?;
    let etcd_address = etcd.as_ref().map(|etcd| etcd.address);

    crate::metrics::register_all();
    let [leaving, stop] = std::array::from_fn(|_| CancellationToken::new());
    let (operations, background) = (TaskTracker::new(), Tasks::default());
    let placement = PlacementClient::within(
        settings.placement.clone(),
        process.cluster_id,
        security.clone(),
        process.direct,
    );
    let timestamps = TimestampClient::start(Arc::clone(&placement), background.cancel.clone());
    if process.peer_port.is_some() {
        background.run(Arc::clone(&timestamps).use_offered_stream(Arc::clone(&placement)));
    }
    let supported = process.release.unwrap_or(SupportedLevels::THIS_RELEASE);
    let levels = FeatureGate::new(supported, ClusterLevels::default());
    let (stall_timeout, links) = (settings.stall_timeout.get(), settings.links_per_node);
    let dispatcher = Arc::new(Dispatcher {
        cluster: Cluster::new(Arc::clone(&placement)),
        routes: Routes::new(Arc::clone(&placement), settings.routes_max),
        nodes: Nodes::new(stall_timeout, links, security.clone(), background.clone()),
        timestamps: Arc::clone(&timestamps),
        memory: memory.clone(),
        open_queries: 0.into(),
        open_calls: Default::default(),
        bulk_spans: Default::default(),
        costs: Arc::default(),
        attempt_timeout: settings.attempt_timeout.get(),
        new_intent_resolver: intent_resolver,
        levels: levels.clone(),
        resolvers: Resolvers::holding_marks(),
        tasks: operations.clone(),
        cancel: background.cancel.clone(),
    });

    let health = Health::new();
    let address = settings.advertise.clone().unwrap_or_else(|| grpc_address.to_string());
    let inspector = Inspector::new(address.clone(), http_address, &settings, health.clone(), None);
    let nodes = Arc::clone(&dispatcher.nodes);
    let processes = KnownProcesses::new(inspector, Arc::clone(&placement), nodes);
    let diagnostics = DiagnosticsServer::new(DiagnosticsService(Arc::clone(&processes)));
    let (reporter, health_service) = tonic_health::server::health_reporter();
    readiness::report(&reporter, tonic_health::ServingStatus::NotServing).await;
    let cluster = Arc::clone(&dispatcher.cluster);
    cluster.start(&dispatcher.nodes, &dispatcher.routes, &background);
    let (nodes, costs) = (Arc::clone(&dispatcher.nodes), Arc::clone(&dispatcher.costs));
    cluster.start_checks(address.clone(), nodes, costs, &background);
    Arc::clone(&dispatcher).start_failover(&background);
    readiness::keep_timestamp_recent(Arc::clone(&dispatcher), &background);
    background.run(resolve_abandoned(Arc::clone(&dispatcher)));
    background.spawn(|stop| memory.clone().watch(NAME, stop));
    let (serving, left) = (Arc::clone(&dispatcher), leaving.clone());
    let auth = open_auth(&settings, &cluster, &timestamps, &background)?;
    background
        .spawn(|_| readiness::watch(serving, Arc::clone(&auth), health.clone(), reporter, left));
    let jobs = LocalCluster {
        placement: Arc::clone(&placement),
        dispatcher: Arc::clone(&dispatcher),
        folder_turn: Arc::default(),
    };

    let request_timeout = settings.request_timeout.get();
    let forwarder = Forwarder::new(Arc::clone(&dispatcher));
    let tokens = Arc::new(TokenSigner::new(Arc::clone(&placement)));
    background.run(Arc::clone(&tokens).fetch_key());
    let queue_bytes_max = limit.percent(WATCH_QUEUES_SHARE);
    let watches = Hub::start(Arc::clone(&dispatcher), queue_bytes_max, background.clone());
    let key_value = Arc::new(KeyValueService {
        dispatcher: Arc::clone(&dispatcher),
        tokens,
        limits: service_limits(&settings),
        stop: stop.clone(),
        watches: Arc::clone(&watches),
        batches: Arc::default(),
        forwarder: Arc::clone(&forwarder),
    });
    let open_http_calls = TaskTracker::new();
    let mut forwarded = ForwardingService {
        dispatcher: Arc::clone(&dispatcher),
        auth: Arc::clone(&auth),
        key_value: Arc::clone(&key_value),
        etcd: None,
        health: health.clone(),
        open: open_http_calls.clone(),
    };
    let users =
        Arc::new(AuthService { auth: Arc::clone(&auth), levels: levels.clone(), request_timeout });
    background.run(Arc::clone(&users).end_first_key());
    let replication = ReplicationService::new(Replication(jobs.clone()), stop.clone());
    let rest = Rest {
        key_value: Arc::clone(&key_value),
        auth: Arc::clone(&users),
        admin: Arc::new(AdminService {
            placement: Arc::clone(&placement),
            dispatcher: Arc::clone(&dispatcher),
            request_timeout,
            stop: stop.clone(),
        }),
        backups: BackupsService(Jobs(jobs.clone())),
        replication: replication.clone(),
        surveyor: Surveyor::new(
            Arc::clone(&placement),
            processes,
            address.clone(),
            background.clone(),
        ),
        memory: memory.clone(),
    };
    let locations =
        LocationsService { dispatcher: Arc::clone(&dispatcher), health: health.clone() };
    let transactions = TransactionsServer::from_arc(Arc::clone(&key_value))
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    let services = vec![
        QueriesServer::from_arc(Arc::clone(&key_value)).into(),
        AdminServer::from_arc(Arc::clone(&rest.admin)).into(),
        AuthServer::from_arc(Arc::clone(&users)).into(),
        BackupsServer::new(BackupsService(Jobs(jobs.clone()))).into(),
        ReplicationServer::new(replication.clone()).into(),
        ReplicationSourceServer::new(replication).into(),
        health_service.clone().into(),
        diagnostics.into(),
        LocationsServer::new(locations).into(),
        reflection().build_v1().map_err(StartError::Reflection)?.into(),
        reflection().build_v1alpha().map_err(StartError::Reflection)?.into(),
    ];
    let services = grpc::add_services(TonicRoutes::new(transactions), services);

    let entrance = Entrance::new(Arc::clone(&auth), call_limits(memory.clone()), &dispatcher);
    let services = Arc::new(GrpcRouter::new(entrance.clone(), key_value, services));
    let tasks = Tasks { tracker: open_http_calls.clone(), cancel: stop.clone() };
    let http_calls = HttpCalls { entrance, hosts: hosts.clone(), tasks };
    let (failed, failure) = watch::channel(None);
    let calls = Tasks { tracker: background.tracker.clone(), cancel: stop.clone() };
    rangedb_gateway_jobs::start(&jobs, &address, &calls);
    let served_store = etcd.as_ref().map(|etcd| (etcd.settings.prefix.clone(), etcd.url.clone()));
    let creation = Vec::from_iter(etcd.as_ref().map(|etcd| etcd.creation.clone()));
    let process_health = health.with_others([process.others, creation.clone()].concat());
    if let Some(etcd) = etcd {
        let parts = EtcdParts {
            access: Box::new(EtcdAccess::new(
                auth,
                users,
                http_calls.clone(),
                cors_origins.clone(),
            )),
            dispatcher,
            forwarder: Arc::clone(&forwarder),
            watches,
            address: address.clone(),
            calls: http_calls.tasks.clone(),
            health: process_health.clone(),
            grpc_health: grpc::add_services(TonicRoutes::default(), vec![health_service.into()])
                .prepare(),
        };
        forwarded.etcd = Some(etcd.serve(parts, security.clone(), &background));
    }
    if let Some(port) = process.peer_port.map(GrpcPort::Shared) {
        let services = forwarded.into_routes(call_limits(memory.clone()));
        background
            .spawn(|_| port.serve(ProcessKind::Gateway, services, security.clone(), stop.clone()));
        forwarder.start(security.clone(), &background);
    }
    let follower = FeatureLevelSync {
        levels,
        cluster: Arc::clone(&cluster),
        address,
        etcd: served_store,
        failed,
    };
    background.run(cluster.follow(follower));
    let grpc = grpc::serve_port(
        services,
        grpc.into_listener(),
        grpc::Port::Applications,
        security.clone(),
        stop.clone(),
    );
    let grpc = tokio::spawn(boxed(grpc));
    let clients = http::ClientKind::Applications { calls_max: http_calls.entrance.calls_max() };
    let rest_routes = rest::router(rest, http_calls, http_address.ip().is_loopback());
    let rest_routes = rest::allow_origins(rest_routes, cors_origins);
    let http_routes = http::router_for(process_health, &hosts).merge(rest_routes);
    let http_routes = http::with_grpc_hint(
        http_routes.merge(hosts.protect(console::file_routes())),
        grpc_address.port(),
    );
    let console = console::url(http_address, security.is_enabled());
    let stopped = background.cancel.clone();
    let http = http.map(|port| http::serve_clients(port, http_routes, clients, security, stopped));
    tracing::info!(grpc = %grpc_address, http = %http_address, %console, "gateway listens");
    Ok(Server {
        grpc_address,
        http_address,
        etcd_address,
        health: health.with_others(creation),
        leaving,
        drain_delay: settings.drain_delay_at(grpc_address),
        stop,
        background,
        timestamps,
        operations,
        grpc,
        http,
        http_calls: open_http_calls,
        memory,
        failure,
    })
}

/// Access control. Without certificates only an etcd store can require an identity.
fn open_auth(
    settings: &Settings,
    cluster: &Arc<Cluster>,
    timestamps: &Arc<TimestampClient>,
    background: &Tasks,
) -> Result<Arc<Auth>, StartError> {
    let audit = match &settings.audit_log {
        None => AuditLog::Process(Arc::default()),
        Some(path) => AuditLog::open(path).map_err(|source| {
            let path = path.display().to_string();
            StartError::AuditLog { path, source }
        })?,
    };
    let has_cluster_users = settings.certs_dir.is_some();
    let served = settings.etcd_listen.as_ref().map(|_| {
        let prefix = settings.etcd_store.as_bytes().to_vec();
        let keys_prefix = rangedb_etcd::Keys::new(prefix.clone().into()).key(b"").into();
        rangedb_auth::ServedStore { prefix, keys_prefix, has_cluster_users }
    });
    let records = (has_cluster_users || served.is_some()).then(|| {
        let age_max = settings.auth_staleness_max.get();
        let records = AuthRecords::new(age_max, served.clone(), Arc::clone(timestamps));
        let placement = Arc::clone(&cluster.placement);
        background.run(cluster.follow(RecordWatch { records: Arc::clone(&records), placement }));
        records
    });
    let allows_anonymous = settings.etcd_allow_anonymous || !has_cluster_users;
    let store =
        served.and(records.clone()).map(|records| StoreAccess { records, allows_anonymous });
    Ok(Auth::new(records.filter(|_| has_cluster_users), store, audit, Arc::clone(cluster)))
}

fn call_limits(memory: CallMemory) -> CallLimits {
    CallLimits {
        server: NAME,
        memory,
        streams: &STREAMS,
        refusal: |exhausted| {
            // Only a call that is starting wants so little.
            if exhausted.wanted_bytes > CALL_BYTES {
                return Failure::from(*exhausted).into();
            }
            let message = format!(
                "the gateway's memory_limit allows {} open calls and watches, and that memory is in use; raise memory_limit, or use another gateway",
                exhausted.bytes_max / CALL_BYTES
            );
            Failure::AtCapacity { message }.into()
        },
        oversized: |message| Failure::OversizedMessage { message }.into(),
    }
}

fn service_limits(settings: &Settings) -> ServiceLimits {
    ServiceLimits {
        request_timeout: settings.request_timeout.get(),
        page_bytes: settings.page_bytes.get(),
        pipeline: PipelineLimits {
            operations_max: settings.pipeline_operations_max,
            bytes_max: settings.pipeline_bytes_max.get(),
        },
    }
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

impl Running for Server {
    async fn failure(&self) -> String {
        let mut failure = self.failure.clone();
        let reason = failure.wait_for(Option::is_some).await.map(|reason| reason.clone());
        match reason {
            Ok(reason) => reason.unwrap_or_default(),
            // The server stopped without a failure.
            Err(_) => std::future::pending().await,
        }
    }

    fn drain_delay(&self) -> Duration {
        self.drain_delay
    }

    async fn stop(self) -> Result<(), impl std::error::Error> {
        self.shutdown().await
    }
}

impl Server {
    /// Address of the gRPC server, with the actual port if port 0 was configured.
    pub const fn grpc_address(&self) -> SocketAddr {
        self.grpc_address
    }

    /// Address of the HTTP server for REST, metrics and health.
    pub const fn http_address(&self) -> SocketAddr {
        self.http_address
    }

    /// Address of the etcd port, if the gateway has one.
    pub const fn etcd_address(&self) -> Option<SocketAddr> {
        self.etcd_address
    }

    /// True while the gateway can serve calls.
    pub fn is_ready(&self) -> bool {
        self.health.is_ready()
    }

    /// Why the gateway is not ready; `None` while it is.
    pub fn not_ready_reason(&self) -> Option<String> {
        self.health.reason()
    }

    /// Shuts the gateway down: reports that it is not ready, still accepts calls for `drain_delay`, then finishes
    /// open calls and ends all tasks. Takes at most 9 s after `drain_delay`.
    pub async fn shutdown(mut self) -> Result<(), ShutdownError> {
        self.health.stop();
        self.leaving.cancel();
        if !self.drain_delay.is_zero() && self.failure.borrow().is_none() {
            tracing::info!(delay = ?self.drain_delay, "draining: load balancers redirect new calls");
            tokio::time::sleep(self.drain_delay).await;
        }
        self.stop.cancel();
        let mut result = Ok(());
        self.http_calls.close();
        let calls = join(&mut self.grpc, self.http_calls.wait());
        if timeout(CALLS_DRAIN_TIMEOUT, calls).await.is_err() {
            self.grpc.abort();
            // A client that is paused keeps its connection open, also without a call.
            if self.memory.has_open_calls() {
                result = Err(ShutdownError::CallsCutOff);
            }
        }
        // Background work of finished calls may complete while the storage nodes are still connected.
        self.operations.close();
        let _late = timeout(OPERATIONS_DRAIN_TIMEOUT, self.operations.wait()).await;
        let ended = timeout(TASKS_DRAIN_TIMEOUT, async {
            self.background.stop().await;
            self.operations.wait().await;
            self.timestamps.stopped().await;
        });
        if ended.await.is_err() {
            result = Err(ShutdownError::TasksRunning);
        }
        // The HTTP server is stopped last, so that readiness and metrics stay readable until here.
        if let Some(http) = self.http {
            http.abort();
            // The port is free only when the task has ended.
            let _aborted = http.await;
        }
        result
    }
}
