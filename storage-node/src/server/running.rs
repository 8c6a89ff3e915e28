//! Starts and stops the parts of a node that has its id.

use super::open::{ENGINE_DIR, LOG_DIR, Opened, SNAPSHOT_DIR};
use super::readiness::{self, LocalReplicaProgress};
use super::{Context, StartError, folder_check, inspection, metrics};
use crate::background::closed_timestamps::ClosedTimestampSender;
use crate::background::damage::DamageTasks;
use crate::background::deadlock::{Detector, DetectorClient, WaitForReporter};
use crate::background::disk_monitor::DiskMonitor;
use crate::background::expiry::ExpirySweeper;
use crate::background::gc::{Abandoned, GarbageCollector, Reclaimer};
use crate::background::heartbeat;
use crate::background::heartbeat::{
    CommandHandler, Heartbeat, ManagedReplicas, Meter, PeerStatus, PlacementLinkError,
    ReplicaManager,
};
use crate::background::recovery::{RecoveryExecutor, points};
use crate::background::split::Splitter;
use crate::background::watchdog::Watchdog;
use crate::execution::read;
use crate::execution::read::{ReadPool, Reader};
use crate::execution::state::ExecutionStates;
use crate::execution::txn::{TransactionExecutor, WaitForEdges};
use crate::execution::write;
use crate::execution::write::Writer;
use crate::execution::{LocalReplicas, TimestampSource};
use crate::keyspaces::{CacheCollector, KeyspaceManager, KnownRules};
use crate::service::{self, Admission, NodeService, RequestDispatcher};
use rangedb_multiraft::merge::Merger;
use rangedb_multiraft::removals;
use rangedb_multiraft::service::{RaftTransportService, raft_transport_service};
use rangedb_multiraft::snapshot::{self, SnapshotInbox, SnapshotOptions, SnapshotWorker};
use rangedb_multiraft::store::{Store, StoreOptions};
use rangedb_multiraft::transport::{AddressBook, NodeIdentity, Outbox, ReachabilityChecker};
use rangedb_placement_client::TimestampClient;
use rangedb_proto::internal::v1::node_server::NodeServer;
use rangedb_proto::internal::v1::raft_transport_server::RaftTransportServer;
use rangedb_proto::internal::v1::{DataRequests, DataResponses};
use rangedb_service::grpc::{self, ProcessKind};
use rangedb_service::inspection::Inspector;
use rangedb_service::server::{DirectOffer, GrpcPort, Messages};
use rangedb_types::SystemClock;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};

/// Timeouts of the steps of a shutdown. Together they stay below ten seconds.
const TRANSFER_LIMIT: Duration = Duration::from_millis(2500);
const REQUESTS_LIMIT: Duration = Duration::from_millis(1500);
const CONNECTIONS_LIMIT: Duration = Duration::from_secs(1);
/// How often the execution states of removed ranges are dropped.
const STATE_CLEANUP_INTERVAL: Duration = Duration::from_secs(10);

/// A running node.
pub(super) struct RunningNode {
    opened: Opened,
    store: Store,
    pool: Arc<ReadPool>,
    outbox: Arc<Outbox>,
    snapshots: Arc<SnapshotWorker>,
    timestamps: Arc<TimestampClient>,
    /// Data requests, and the tasks they have started.
    requests: TaskTracker,
    requests_stop: CancellationToken,
    /// Background tasks.
    background: TaskTracker,
    background_stop: CancellationToken,
    heartbeat: Option<JoinHandle<Result<(), PlacementLinkError>>>,
    heartbeat_stop: CancellationToken,
    grpc: Option<JoinHandle<Result<(), tonic::transport::Error>>>,
    grpc_stop: CancellationToken,
    direct: DirectOffer,
}

/// The connections to other nodes.
struct PeerConnections {
    identity: NodeIdentity,
    addresses: Arc<AddressBook>,
    outbox: Arc<Outbox>,
    snapshots: Arc<SnapshotWorker>,
    reachability: Arc<ReachabilityChecker>,
}

/// Starts all parts. The data folder contains the node's id.
// tidy: long because it is one list: which part is started after which.
pub(super) async fn start_parts(
    context: &Context,
    opened: Opened,
    port: GrpcPort,
) -> Result<RunningNode, StartError> {
    heartbeat::metrics::register();
    read::metrics::register();
    service::metrics::register();
    write::metrics::register();
    let connections = connections(context, &opened)?;
    heartbeat::metrics::NODE_ID.set(connections.identity.node_id.get().cast_signed());
    let store = start_store(context, &opened, &connections).await?;
    let pool = ReadPool::start(context.settings.read_threads()).map_err(StartError::Thread)?;
    let pool = Arc::new(pool);
    let (background, background_stop) = (TaskTracker::new(), CancellationToken::new());
    let timestamps =
        TimestampClient::start(Arc::clone(&context.placement), background_stop.clone());

    let (requests, requests_stop) = (TaskTracker::new(), CancellationToken::new());
    let states = Arc::new(ExecutionStates::default());
    let oracle = Arc::clone(&timestamps) as Arc<dyn TimestampSource>;
    let reader = Reader::new(
        Arc::clone(&opened.engine),
        Arc::clone(&pool),
        Arc::clone(&oracle),
        requests.clone(),
    );
    let reporter = Arc::new(WaitForReporter::default());
    let replicas = Arc::new(store.clone()) as Arc<dyn LocalReplicas>;
    let detector =
        Detector::new(Arc::clone(&replicas), background.clone(), background_stop.clone());
    background.spawn(report_wait_for_edges(
        context,
        &connections,
        &replicas,
        &states,
        &reporter,
        &background_stop,
    ));
    let edges = Arc::clone(&reporter) as Arc<dyn WaitForEdges>;
    let executor = TransactionExecutor::new(Arc::clone(&reader), Arc::clone(&oracle), edges);
    let sweeper = ExpirySweeper {
        store: store.clone(),
        engine: Arc::clone(&opened.engine),
        replicas: Arc::clone(&replicas),
        states: Arc::clone(&states),
        executor: Arc::clone(&executor),
        timestamps: Arc::clone(&oracle),
    };
    background.spawn(sweeper.run(background_stop.clone()));
    let keyspaces = KeyspaceManager {
        store: store.clone(),
        engine: Arc::clone(&opened.engine),
        replicas: Arc::clone(&replicas),
        states: Arc::clone(&states),
        executor: Arc::clone(&executor),
        timestamps: Arc::clone(&oracle),
        known_rules: KnownRules::load(opened.data_dir.path(), &states.keyspaces),
    };
    background.spawn(keyspaces.run(background_stop.clone()));
    let dispatcher = RequestDispatcher::new(
        replicas,
        Arc::clone(&states),
        Arc::clone(&reader),
        Writer::new(reader, oracle),
        executor,
        (requests.clone(), requests_stop.clone()),
        Admission::new(&context.settings.memory()?),
    );
    background.spawn(Arc::clone(&connections.reachability).run(
        connections.identity,
        Arc::clone(&connections.addresses),
        background_stop.clone(),
    ));
    background.spawn(drop_removed_states(
        Arc::clone(&states),
        store.clone(),
        background_stop.clone(),
    ));
    let engine = Arc::clone(&opened.engine);
    background.spawn(metrics::sample(store.clone(), engine, background_stop.clone()));
    background
        .spawn(disk_monitor(context, &opened, &connections, &store).run(background_stop.clone()));
    let (stall, stalled) = watch::channel(None);
    let watchdog = Watchdog {
        store: store.clone(),
        engine: Arc::clone(&opened.engine),
        log: Arc::clone(&opened.log),
        pool: Arc::clone(&pool),
        outbox: Arc::clone(&connections.outbox),
        stall,
    };
    background.spawn(watchdog.run(background_stop.clone()));
    let sender = ClosedTimestampSender::new(
        store.clone(),
        Arc::clone(&states),
        Arc::clone(&timestamps) as Arc<dyn TimestampSource>,
        connections.identity,
        Arc::clone(&connections.addresses),
    );
    background.spawn(sender.run(background_stop.clone()));
    let damage = DamageTasks {
        store: store.clone(),
        engine: Arc::clone(&opened.engine),
        log: Arc::clone(&opened.log),
        data_dir: opened.data_dir.path().to_owned(),
        identity: connections.identity,
        addresses: Arc::clone(&connections.addresses),
        comparison_interval: context.settings.comparison_interval.0,
        restart: context.restart.clone(),
    };
    let damage = damage.spawn(&background, &background_stop);
    let placement = Arc::clone(&context.placement);
    background.spawn(removals::confirm(store.clone(), placement, background_stop.clone()));

    let (reporter, health_service) = tonic_health::server::health_reporter();
    readiness::report(&reporter, tonic_health::ServingStatus::NotServing).await;
    let grpc_stop = CancellationToken::new();
    let raft = raft_service(context, &opened, &connections, &store, &grpc_stop);
    let abandoned = Arc::new(Abandoned::default());
    let reclaimer = Arc::new(Reclaimer {
        store: store.clone(),
        engine: Arc::clone(&opened.engine),
        states: Arc::clone(&states),
    });
    let direct = offer_data(context, connections.identity, &dispatcher);
    let service = NodeService::new(
        dispatcher,
        store.clone(),
        detector,
        Arc::clone(&abandoned),
        reclaimer,
        connections.identity,
    );
    let node = NodeServer::new(service)
        .max_decoding_message_size(grpc::MESSAGE_BYTES_MAX)
        .max_encoding_message_size(grpc::MESSAGE_BYTES_MAX);
    let node = InterceptedService::new(node, admission(connections.identity));
    let services = context.folder_check.guard(Routes::new(node).add_service(raft));
    let services =
        services.add_service(context.folder_check.grpc_service()).add_service(health_service);
    let security = context.security.clone();
    let (address, own) = (context.info.address.clone(), connections.identity.destination());
    let inspector = Inspector::new(address, &context.settings, context.health.clone());
    let services = services.add_service(inspection::server(inspector, own));
    let grpc =
        tokio::spawn(port.serve(ProcessKind::StorageNode, services, security, grpc_stop.clone()));

    let heartbeat_stop = CancellationToken::new();
    let (registered, registered_receiver) = watch::channel(false);
    let engine = Arc::clone(&opened.engine);
    let splitter = Splitter::new(store.clone(), engine, Arc::clone(&states), background.clone());
    let merger = Merger::new(store.clone(), background.clone());
    background.spawn(merger.clone().thaw_abandoned(background_stop.clone()));
    let collector = GarbageCollector {
        store: store.clone(),
        engine: Arc::clone(&opened.engine),
        states: Arc::clone(&states),
        placement: Arc::clone(&context.placement),
        settings: context.cluster_settings.subscribe(),
        timestamps: Arc::clone(&timestamps) as Arc<dyn TimestampSource>,
        abandoned,
    };
    let caches = CacheCollector::new(collector.clone(), &context.settings.raft_log);
    background.spawn(caches.run(background_stop.clone()));
    background.spawn(collector.run(background_stop.clone()));
    background.spawn(points::keep(store.clone(), opened.data_dir.path(), background_stop.clone()));
    let recovery = RecoveryExecutor::new(&store, &opened.engine, &states, &timestamps);
    let manager = ReplicaManager { store: store.clone(), splitter, recovery, merger, damage };
    let heartbeat = new_heartbeat(
        context,
        &opened,
        manager,
        states,
        &connections,
        registered,
        heartbeat_stop.clone(),
    );
    let heartbeat = heartbeat.with_stall(stalled.clone());
    let (book, tasks) = (&connections.addresses, (&background, &background_stop));
    let heartbeat = tokio::spawn(folder_check::start(context, &opened, book, heartbeat, tasks));
    context.health.set_not_ready("waiting for placement");
    let progress =
        LocalReplicaProgress { store: store.clone(), timestamps: Arc::clone(&timestamps) };
    let (health, stop) = (context.health.clone(), context.stop.clone());
    background.spawn(readiness::watch(
        progress,
        registered_receiver,
        stalled,
        health,
        reporter,
        stop,
    ));
    Ok(RunningNode {
        opened,
        store,
        pool,
        outbox: connections.outbox,
        snapshots: connections.snapshots,
        timestamps,
        requests,
        requests_stop,
        background,
        background_stop,
        heartbeat: Some(heartbeat),
        heartbeat_stop,
        grpc: Some(grpc),
        grpc_stop,
        direct,
    })
}

fn disk_monitor(
    context: &Context,
    opened: &Opened,
    connections: &PeerConnections,
    store: &Store,
) -> DiskMonitor {
    DiskMonitor {
        guard: Arc::clone(&opened.disk),
        engine: Arc::clone(&opened.engine),
        log: Arc::clone(&opened.log),
        store: store.clone(),
        outbox: Arc::clone(&connections.outbox),
        folders: [ENGINE_DIR, LOG_DIR].map(|folder| opened.data_dir.join(folder)),
        capacity_bytes: context.settings.disk_capacity.0,
        write_buffer_bytes: opened.write_buffer_bytes,
        full_checks: AtomicU32::new(0),
    }
}

/// Refuses calls for another node or cluster. Raft streams are checked by their first message.
fn admission(
    identity: NodeIdentity,
) -> impl FnMut(Request<()>) -> Result<Request<()>, Status> + Clone + Send + Sync + 'static {
    move |call| identity.destination().admit(call.metadata()).map(|()| call)
}

/// Offers the data stream to a gateway in this process, behind the checks that a call over the network passes.
fn offer_data(
    context: &Context,
    identity: NodeIdentity,
    dispatcher: &Arc<RequestDispatcher>,
) -> DirectOffer {
    let (folder_check, dispatcher) = (Arc::clone(&context.folder_check), Arc::clone(dispatcher));
    let direct = context.placement.direct_calls();
    direct.offer(&context.info.address, move |call, requests: Messages<DataRequests>| {
        let (folder_check, dispatcher) = (Arc::clone(&folder_check), Arc::clone(&dispatcher));
        async move {
            folder_check.check_call(&call).await?;
            identity.destination().admit(&call)?;
            let answers: Messages<DataResponses> =
                Box::pin(RequestDispatcher::serve(&dispatcher, requests));
            Ok(answers)
        }
    })
}

/// Reports wait-for edges to the deadlock detector.
fn report_wait_for_edges(
    context: &Context,
    connections: &PeerConnections,
    replicas: &Arc<dyn LocalReplicas>,
    states: &Arc<ExecutionStates>,
    reporter: &Arc<WaitForReporter>,
    stop: &CancellationToken,
) -> impl Future<Output = ()> + Send + 'static {
    let client = DetectorClient {
        identity: connections.identity,
        replicas: Arc::clone(replicas),
        placement: Arc::clone(&context.placement),
        addresses: Arc::clone(&connections.addresses),
        states: Arc::clone(states),
    };
    let (reporter, stop) = (Arc::clone(reporter), stop.clone());
    async move { reporter.run(client, stop).await }
}

/// The service for Raft messages and snapshots of other nodes.
fn raft_service(
    context: &Context,
    opened: &Opened,
    connections: &PeerConnections,
    store: &Store,
    stop: &CancellationToken,
) -> RaftTransportServer<RaftTransportService> {
    let inbox = SnapshotInbox::new(
        connections.identity,
        opened.data_dir.join(SNAPSHOT_DIR),
        context.settings.snapshots.clone(),
        Arc::new(store.clone()),
    );
    let inbox = inbox.supporting(opened.data_dir.levels().supported());
    let inbox = Arc::new(inbox.with_disk(Arc::clone(store.own_disk())));
    raft_transport_service(connections.identity, Arc::new(store.clone()), inbox, stop.clone())
}

fn connections(context: &Context, opened: &Opened) -> Result<PeerConnections, StartError> {
    let identity = NodeIdentity {
        cluster_id: opened.data_dir.cluster_id().expect("set before the node's id"),
        node_id: opened.data_dir.node_id().expect("the caller waits for the id"),
    };
    let addresses = AddressBook::with_security(context.security.clone());
    let addresses = Arc::new(addresses.with_stream_metadata(context.folder_check.metadata()));
    let runtime = Handle::current();
    let queue_bytes = context.settings.memory()?.outbox;
    let outbox = Outbox::new(identity, queue_bytes, Arc::clone(&addresses), runtime.clone());
    outbox.start_heartbeats();
    let options = SnapshotOptions {
        identity,
        engine: Arc::clone(&opened.engine),
        addresses: Arc::clone(&addresses),
        settings: context.settings.snapshots.clone(),
        runtime,
    };
    let snapshots = SnapshotWorker::start(options).map_err(StartError::Thread)?;
    Ok(PeerConnections { identity, addresses, outbox, snapshots, reachability: Arc::default() })
}

/// Completes interrupted installations of snapshots, then loads and starts every replica.
async fn start_store(
    context: &Context,
    opened: &Opened,
    connections: &PeerConnections,
) -> Result<Store, StartError> {
    let (engine, log) = (Arc::clone(&opened.engine), Arc::clone(&opened.log));
    let (sender, snapshots) = (Arc::clone(&connections.outbox), Arc::clone(&connections.snapshots));
    let staged = opened.data_dir.join(SNAPSHOT_DIR);
    let path = opened.data_dir.path().display().to_string();
    let settings = context.settings.store_settings(&context.settings.memory()?);
    let node_id = connections.identity.node_id;
    let levels = opened.data_dir.levels().clone();
    let starting = tokio::task::spawn_blocking(move || {
        let installed = snapshot::recover(&*engine, &staged)?;
        let recovered: Vec<_> = installed.keys().copied().collect();
        let store = Store::start(StoreOptions {
            node_id,
            engine: Arc::clone(&engine),
            log,
            sender,
            snapshots,
            clock: Arc::new(SystemClock::new()),
            settings,
            levels,
            installed,
        })
        .map_err(|source| StartError::Store { path, source })?;
        snapshot::finish_recovery(&*engine, recovered)?;
        Ok(store)
    });
    match starting.await {
        Ok(store) => store,
        Err(panic) => Err(StartError::Thread(std::io::Error::other(panic))),
    }
}

fn new_heartbeat(
    context: &Context,
    opened: &Opened,
    manager: ReplicaManager,
    states: Arc<ExecutionStates>,
    connections: &PeerConnections,
    registered: watch::Sender<bool>,
    stop: CancellationToken,
) -> Heartbeat {
    let outbox = Arc::clone(&connections.outbox);
    let commands = CommandHandler {
        replicas: Arc::new(manager) as Arc<dyn ManagedReplicas>,
        settings: context.cluster_settings.clone(),
        keyspaces: Arc::clone(&states.keyspaces),
        addresses: Box::new(move |addresses| outbox.set_addresses(addresses)),
    };
    let meter = Meter::new(
        Arc::clone(&opened.engine),
        Arc::clone(&opened.log),
        states,
        opened.data_dir.path().to_owned(),
        context.settings.disk_capacity.0,
    );
    let peers = PeerStatus {
        reachability: Arc::clone(&connections.reachability),
        snapshots: connections.snapshots.attempts(),
    };
    Heartbeat::new(context.link(opened), commands, meter, peers, registered, stop)
}

/// Drops the execution states of removed ranges.
async fn drop_removed_states(states: Arc<ExecutionStates>, store: Store, stop: CancellationToken) {
    let mut ticks = tokio::time::interval(STATE_CLEANUP_INTERVAL);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => states.retain(|range_id| store.replica(range_id).is_some()),
        }
    }
}

impl RunningNode {
    pub(super) fn has_new_damaged_file(&self) -> bool {
        self.opened.engine.damage().has_new_file
    }

    /// Resolves with the reason of a failure that must end the process.
    pub(super) async fn failed(&mut self) -> String {
        let reason = tokio::select! {
            reason = self.store.failed() => {
                return failure_message(&reason, self.store.has_panicked(), self.opened.data_dir.path());
            }
            ended = ended(&mut self.heartbeat) => match ended {
                Ok(Err(error)) => error.to_string(),
                Ok(Ok(())) => "the connection to placement stopped by itself".to_owned(),
                Err(error) => format!("the connection to placement stopped: {error}"),
            },
            ended = ended(&mut self.grpc) => match ended {
                Ok(Err(error)) => format!("the gRPC server stopped: {error}"),
                Ok(Ok(())) => "the gRPC server stopped by itself".to_owned(),
                Err(error) => format!("the gRPC server stopped: {error}"),
            },
        };
        tracing::error!(reason, "the node must stop");
        reason
    }

    /// Stops the parts in an order in which none misses another: leaderships are transferred, requests end, then the
    /// store and its connections, and last the engine.
    pub(super) async fn stop(mut self, is_store_working: bool) {
        if is_store_working {
            self.store.drain_leaders(TRANSFER_LIMIT).await;
        }
        self.requests_stop.cancel();
        self.requests.close();
        if timeout(REQUESTS_LIMIT, self.requests.wait()).await.is_err() {
            tracing::info!("requests were still running at shutdown");
        }
        self.heartbeat_stop.cancel();
        finish("the connection to placement", self.heartbeat.take()).await;
        self.store.stop().await;
        drop(self.direct);
        self.grpc_stop.cancel();
        finish("the gRPC server", self.grpc.take()).await;
        let connections = async {
            self.outbox.stop().await;
            self.snapshots.stop().await;
            // The store has answered all remaining proposals.
            self.requests.wait().await;
        };
        if timeout(CONNECTIONS_LIMIT, connections).await.is_err() {
            tracing::info!("connections to other nodes were aborted at shutdown");
        }
        self.background_stop.cancel();
        self.background.close();
        self.background.wait().await;
        self.timestamps.stopped().await;
        let pool = Arc::clone(&self.pool);
        if let Err(error) = tokio::task::spawn_blocking(move || pool.stop()).await {
            tracing::error!(%error, "stopping the read pool panicked");
        }
        self.opened.close().await;
    }
}

/// The message about why the node ended, and what to do.
fn failure_message(reason: &str, panicked: bool, data_dir: &Path) -> String {
    let advice = if panicked {
        "this is a bug in RangeDB: restart the node, and report the bug with the log".to_owned()
    } else {
        let folder = data_dir.display();
        format!("check that the disk of {folder} works, then restart the node")
    };
    format!("{reason}; the node stopped so that no acknowledged write is lost: {advice}")
}

/// Waits for a task, and clears it so that it is not polled again.
async fn ended<T>(task: &mut Option<JoinHandle<T>>) -> Result<T, JoinError> {
    let ended = match task {
        Some(running) => running.await,
        None => std::future::pending().await,
    };
    *task = None;
    ended
}

/// Waits for a cancelled task, and aborts it if it takes too long.
async fn finish<T>(what: &str, task: Option<JoinHandle<T>>) {
    let Some(mut task) = task else { return };
    if timeout(CONNECTIONS_LIMIT, &mut task).await.is_err() {
        tracing::info!(task = what, "a task was aborted at shutdown");
        task.abort();
        // What the task owns is dropped only when it has really ended.
        let _ = task.await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_about_a_panic_does_not_blame_the_disk() {
        let [disk, panic] =
            [false, true].map(|panicked| failure_message("x", panicked, Path::new("/d")));
        assert!(disk.contains("disk of /d works"), "{disk}");
        assert!(!panic.contains("disk") && panic.contains("report"), "{panic}");
    }
}
