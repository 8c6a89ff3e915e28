//! Starts and stops the parts of a node that has its id.

use super::background::HealthReports;
use super::connections::{self, PeerConnections};
use super::open::{Opened, SNAPSHOT_DIR};
use super::readiness::{self, LocalReplicaProgress};
use super::{Context, StartError, folder_check, unsynced};
use crate::api::inspection::InspectionService;
use crate::api::{self, Admission, NodeService, RequestDispatcher};
use crate::control::heartbeat;
use crate::control::heartbeat::{
    CommandHandler, Heartbeat, ManagedReplicas, Meter, ReplicaManager, SessionError,
};
use crate::control::recovery::RecoveryExecutor;
use crate::control::split::Splitter;
use crate::execution::deadlock::Detector;
use crate::execution::read::{ReadPool, Reader};
use crate::execution::state::ExecutionStates;
use crate::execution::txn::TransactionExecutor;
use crate::execution::{LocalReplicas, TimestampSource, read, write_path};
use crate::health::damage::DamageReport;
use crate::health::watchdog::Stall;
use crate::space::gc::{Abandoned, Reclaimer};
use rangedb_engine::Engine;
use rangedb_host::{Tasks, blocking, boxed};
use rangedb_multiraft::merge::Merger;
use rangedb_multiraft::service::raft_transport_service;
use rangedb_multiraft::snapshot::{self, SnapshotInbox};
use rangedb_multiraft::store::{Store, StoreOptions};
use rangedb_multiraft::transport::NodeIdentity;
use rangedb_placement_client::TimestampClient;
use rangedb_proto::internal::v1::inspection_server::InspectionServer;
use rangedb_proto::internal::v1::node_server::NodeServer;
use rangedb_proto::internal::v1::{DataRequests, DataResponses};
use rangedb_service::grpc::{self, ProcessKind};
use rangedb_service::inspection::Inspector;
use rangedb_service::server::{DirectOffer, GrpcPort, Messages};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};

/// Timeouts of the steps of a shutdown. Together they stay below ten seconds.
const TRANSFER_LIMIT: Duration = Duration::from_millis(2500);
const REQUESTS_LIMIT: Duration = Duration::from_millis(1500);
const CONNECTIONS_LIMIT: Duration = Duration::from_secs(1);

/// A running node.
pub(super) struct RunningNode {
    parts: SharedParts,
    heartbeat: Option<JoinHandle<Result<(), SessionError>>>,
    heartbeat_stop: CancellationToken,
    grpc: Option<JoinHandle<()>>,
    grpc_stop: CancellationToken,
    direct: [DirectOffer; 2],
    /// Cancelled when placement has refused the node as a removed one.
    removed: CancellationToken,
}

/// What services and background tasks are built from.
pub(super) struct SharedParts {
    pub opened: Opened,
    pub connections: PeerConnections,
    pub store: Store,
    pub pool: Arc<ReadPool>,
    pub query_pool: Arc<ReadPool>,
    pub timestamps: Arc<TimestampClient>,
    pub states: Arc<ExecutionStates>,
    pub abandoned: Arc<Abandoned>,
    /// Data requests, and the tasks they have started.
    pub requests: Tasks,
    pub background: Tasks,
    /// Background tasks that write to the engine. They are cancelled with the others, but awaited only after the engine is
    /// closed, because a write may wait for disk space or a compaction may run until then.
    pub engine_writers: Tasks,
}

/// Starts all parts. The data folder contains the node's id.
pub(super) async fn start_parts(
    context: &Context,
    opened: Opened,
    port: GrpcPort,
) -> Result<RunningNode, StartError> {
    register_metrics();
    let connections = connections::open(context, &opened)?;
    heartbeat::metrics::NODE_ID.set(connections.identity.node_id.get().cast_signed());
    let background = Tasks::default();
    let query_pool = ReadPool::start_for_queries(context.settings.query_threads());
    let store = start_store(context, &opened, &connections).await?;
    let timestamps =
        TimestampClient::start(Arc::clone(&context.placement), background.cancel.clone());
    connections.outbox.name_guarded_jobs(Arc::clone(&timestamps.guarded_jobs));
    let pool = ReadPool::start(context.settings.read_threads());
    let parts = SharedParts {
        store,
        pool: Arc::new(pool.map_err(StartError::Thread)?),
        query_pool: Arc::new(query_pool.map_err(StartError::Thread)?),
        states: Arc::new(ExecutionStates::starting(
            context.settings.memory()?.range_tables as usize,
            Arc::clone(&opened.indexes),
            Arc::clone(&timestamps.guarded_jobs),
        )),
        timestamps,
        abandoned: Arc::default(),
        requests: Tasks::default(),
        engine_writers: Tasks { cancel: background.cancel.clone(), ..Tasks::default() },
        background,
        opened,
        connections,
    };
    let dispatcher = parts.start_execution(context)?;
    let HealthReports { stalled, damage } = parts.start_health_checks(context);
    let manager = parts.replica_manager(context, parts.start_control_tasks(context), damage);

    let (reporter, health_service) = tonic_health::server::health_reporter();
    readiness::report(&reporter, tonic_health::ServingStatus::NotServing).await;
    let [grpc_stop, heartbeat_stop] = std::array::from_fn(|_| CancellationToken::new());
    let direct = [
        offer_data(context, parts.connections.identity, &dispatcher),
        parts.timestamps.offer_stream(&context.placement, &context.info.address),
    ];
    let services = parts.services(context, dispatcher, &grpc_stop);
    let services = grpc::add_services(services, vec![health_service.into()]);
    let (security, stop) = (context.security.clone(), grpc_stop.clone());
    let grpc =
        Some(tokio::spawn(boxed(port.serve(ProcessKind::StorageNode, services, security, stop))));

    let (registered, is_registered) = watch::channel(false);
    let stop = heartbeat_stop.clone();
    let heartbeat = parts.heartbeat(context, manager, registered, stalled.clone(), stop);
    let SharedParts { opened, connections, background, .. } = &parts;
    let heartbeat = folder_check::start(context, opened, connections, heartbeat, background);
    let heartbeat = Some(tokio::spawn(boxed(heartbeat)));
    context.health.set_not_ready("waiting for placement");
    let progress = LocalReplicaProgress {
        store: parts.store.clone(),
        timestamps: Arc::clone(&parts.timestamps),
        placement: Arc::clone(&context.placement),
    };
    let (health, stop) = (context.health.clone(), context.stop.clone());
    parts
        .background
        .spawn(|_| readiness::watch(progress, is_registered, stalled, health, reporter, stop));
    let removed = context.removed.clone();
    Ok(RunningNode { parts, heartbeat, heartbeat_stop, grpc, grpc_stop, direct, removed })
}

fn register_metrics() {
    heartbeat::metrics::register();
    read::metrics::register();
    api::metrics::register();
    std::sync::LazyLock::force(&api::metrics::KINDS);
    write_path::metrics::register();
}

impl SharedParts {
    pub(super) fn engine(&self) -> Arc<dyn Engine> {
        Arc::clone(&self.opened.engine)
    }

    pub(super) fn oracle(&self) -> Arc<dyn TimestampSource> {
        Arc::<TimestampClient>::clone(&self.timestamps)
    }

    pub(super) fn replicas(&self) -> Arc<dyn LocalReplicas> {
        Arc::new(self.store.clone())
    }

    /// What executes the requests of gateways. Starts the background tasks that depend on it.
    fn start_execution(&self, context: &Context) -> Result<Arc<RequestDispatcher>, StartError> {
        let Self { states, requests, .. } = self;
        let reader = Reader::new(
            self.engine(),
            Arc::clone(&self.pool),
            Arc::clone(&self.query_pool),
            self.oracle(),
            requests.tracker.clone(),
            context.settings.slice_bytes,
        );
        let admission = Admission::new(&context.settings.memory()?);
        let wait_for_edges = self.start_execution_tasks(context, admission.backlog.clone());
        let executor = TransactionExecutor::new(Arc::clone(&reader), wait_for_edges);
        self.start_space_tasks(context, &executor);
        Ok(RequestDispatcher::new(
            self.replicas(),
            Arc::clone(states),
            reader,
            executor,
            (requests.tracker.clone(), requests.cancel.clone()),
            admission,
        ))
    }

    /// What executes the commands of placement.
    fn replica_manager(
        &self,
        context: &Context,
        merger: Merger,
        damage: watch::Receiver<DamageReport>,
    ) -> ReplicaManager {
        let Self { store, states, background, .. } = self;
        ReplicaManager {
            store: store.clone(),
            changes: store.replica_changes(),
            states: Arc::clone(states),
            splitter: Splitter::new(
                self.size_checker(context),
                Arc::clone(states),
                background.tracker.clone(),
            ),
            recovery: RecoveryExecutor {
                store: store.clone(),
                engine: self.engine(),
                states: Arc::clone(states),
                timestamps: Arc::clone(&self.timestamps),
            },
            merger,
            damage,
        }
    }

    /// The services for gateways and other nodes. `stop` ends the streams of Raft.
    fn services(
        &self,
        context: &Context,
        dispatcher: Arc<RequestDispatcher>,
        stop: &CancellationToken,
    ) -> Routes {
        let Self { opened, store, background, .. } = self;
        let identity = self.connections.identity;
        let detector = Detector::new(self.replicas(), background.clone());
        let (states, abandoned) = (Arc::clone(&self.states), Arc::clone(&self.abandoned));
        let reclaimer = Arc::new(Reclaimer { store: store.clone(), engine: self.engine(), states });
        let checks = self.check_starter(context);
        let node = NodeService {
            dispatcher,
            store: store.clone(),
            detector,
            abandoned,
            reclaimer,
            checks,
        };
        let node = NodeServer::new(node)
            .max_decoding_message_size(grpc::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(grpc::MESSAGE_BYTES_MAX);
        let node = InterceptedService::new(node, admission(identity));
        let (staged, settings) =
            (opened.data_dir.join(SNAPSHOT_DIR), context.settings.snapshots.clone());
        let mut inbox = SnapshotInbox::new(identity, staged, settings, Arc::new(store.clone()));
        inbox.supported = opened.data_dir.levels().supported();
        inbox.keyring = opened.data_dir.keyring().cloned();
        inbox.disk = Arc::clone(store.own_disk());
        let check = Arc::clone(&context.folder_check);
        let raft = raft_transport_service(
            identity,
            Arc::new(store.clone()),
            Box::new(move |presentation| check.observe_streamed(presentation)),
            Arc::clone(&self.timestamps.guarded_jobs),
            Arc::new(inbox),
            stop.clone(),
        );
        let (address, keys) = (context.info.address.clone(), opened.data_dir.keys().cloned());
        let inspector = Inspector::new(
            address,
            context.http_address,
            &context.settings,
            context.health.clone(),
            keys,
        );
        let (states, destination) = (Arc::clone(&self.states), identity.destination());
        let guarded = context.folder_check.guard(Routes::new(node).add_service(raft));
        let inspection = InspectionServer::new(InspectionService {
            inspector,
            states,
            store: store.clone(),
            destination,
        });
        grpc::add_services(
            guarded,
            vec![context.folder_check.grpc_service().into(), inspection.into()],
        )
    }

    fn heartbeat(
        &self,
        context: &Context,
        manager: ReplicaManager,
        registered: watch::Sender<bool>,
        stall: watch::Receiver<Option<Stall>>,
        cancel: CancellationToken,
    ) -> Heartbeat {
        let Self { opened, states, connections, .. } = self;
        let (outbox, store) = (Arc::clone(&connections.outbox), self.store.clone());
        let commands = CommandHandler {
            replicas: Arc::new(manager) as Arc<dyn ManagedReplicas>,
            settings: context.cluster_settings.clone(),
            keyspaces: Arc::clone(&states.keyspaces),
            indexes: Arc::clone(&states.indexes),
            write_guards: Arc::clone(&states.write_guards),
            addresses: Box::new(move |addresses| {
                outbox.set_addresses(addresses.clone());
                store.retain_nodes(|node_id| addresses.contains_key(&node_id));
            }),
        };
        let (folder, capacity) =
            (opened.data_dir.path().to_owned(), context.settings.disk_capacity.0);
        let meter = Meter::new(
            self.engine(),
            Arc::clone(&opened.log),
            Arc::clone(states),
            folder,
            capacity,
        );
        let processor = Arc::clone(&meter.processor);
        self.background.run(async move { processor.run().await });
        Heartbeat {
            connector: context.connector(opened),
            commands,
            meter: Arc::new(meter),
            reachability: Arc::clone(&connections.reachability),
            snapshots: connections.snapshots.attempts(),
            registered,
            stall,
            cancel,
        }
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
    let (clock, support) = (Arc::clone(&connections.clock), Arc::clone(&connections.support));
    let node_settings = context.settings.clone();
    let starting = blocking(move || {
        let installed = snapshot::recover(&*engine, &staged)?;
        unsynced::begin(&node_settings, &*engine, &*log)?;
        let recovered: Vec<_> = installed.keys().copied().collect();
        let store = Store::start(StoreOptions {
            node_id,
            engine: Arc::clone(&engine),
            log,
            sender,
            snapshots,
            clock,
            support,
            settings,
            levels,
            installed,
        })
        .map_err(|source| StartError::Store { path, source })?;
        snapshot::finish_recovery(&*engine, recovered)?;
        Ok(store)
    })
    .catch_panic();
    let store: Result<Store, StartError> =
        starting.await.map_err(|panic| StartError::Thread(std::io::Error::other(panic)))?;
    store.inspect(|store| connections.outbox.start_rounds(store.rounds()))
}

impl RunningNode {
    pub(super) fn has_new_damaged_file(&self) -> bool {
        self.parts.opened.engine.damage().has_new_file
    }

    /// Resolves with the reason of a failure that must end the process.
    pub(super) async fn failed(&mut self) -> String {
        let SharedParts { store, opened, .. } = &self.parts;
        let reason = tokio::select! {
            reason = store.failed() => {
                return failure_message(&reason, store.has_panicked(), opened.data_dir.path());
            }
            ended = ended(&mut self.heartbeat) => match ended {
                Ok(Err(error @ SessionError::Removed(_))) => {
                    self.removed.cancel();
                    error.to_string()
                }
                Ok(Err(error)) => error.to_string(),
                Ok(Ok(())) => "the connection to placement stopped by itself".to_owned(),
                Err(error) => format!("the connection to placement stopped: {error}"),
            },
            ended = ended(&mut self.grpc) => match ended {
                Ok(()) => "the gRPC server stopped by itself".to_owned(),
                Err(error) => format!("the gRPC server stopped: {error}"),
            },
        };
        tracing::error!(reason, "the node must stop");
        reason
    }

    /// Stops the parts in an order in which none misses another: leaderships are transferred, requests end, then the
    /// store and its connections, and last the engine.
    pub(super) async fn stop(self, is_store_working: bool) {
        let SharedParts {
            opened,
            connections,
            store,
            pool,
            query_pool,
            timestamps,
            requests,
            background,
            engine_writers,
            ..
        } = self.parts;
        if is_store_working {
            store.drain_leaders(TRANSFER_LIMIT).await;
        }
        if timeout(REQUESTS_LIMIT, requests.stop()).await.is_err() {
            tracing::info!("requests were still running at shutdown");
        }
        self.heartbeat_stop.cancel();
        finish("the connection to placement", self.heartbeat).await;
        store.stop().await;
        opened.sync_log().await;
        drop(self.direct);
        self.grpc_stop.cancel();
        finish("the gRPC server", self.grpc).await;
        let closing = async {
            connections.outbox.stop().await;
            connections.snapshots.stop().await;
            // The store has answered all remaining proposals.
            requests.stop().await;
        };
        if timeout(CONNECTIONS_LIMIT, closing).await.is_err() {
            tracing::info!("connections to other nodes were aborted at shutdown");
        }
        background.stop().await;
        timestamps.stopped().await;
        let stop_pools = move || [pool, query_pool].iter().for_each(|pool| pool.stop());
        if let Err(error) = blocking(stop_pools).catch_panic().await {
            tracing::error!(%error, "stopping the read pool panicked");
        }
        opened.close().await;
        if timeout(CONNECTIONS_LIMIT, engine_writers.stop()).await.is_err() {
            tracing::debug!("background work was still running after the engine was closed");
        }
    }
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
