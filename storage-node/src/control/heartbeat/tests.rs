use super::*;
use crate::control::split::SplitCommand;
use crate::execution::keyspaces::{Eviction, KeyspaceTable, KeyspaceUsage};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rangedb_engine::{EngineKind, EngineSettings};
use rangedb_multiraft::merge::MergeCommand;
use rangedb_multiraft::store::{HaltedReplica, ReplicaStatus, StoreError};
use rangedb_placement_client::PlacementClient;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::NodeReport;
use rangedb_proto::internal::v1::node_command::Command;
use rangedb_proto::internal::v1::placement_server::{Placement, PlacementServer};
use rangedb_proto::v1::PlacementMember;
use rangedb_raft_log::{LogError, LogState, LogWrite, RaftLog};
use rangedb_replica::membership::ReplicaChangeKind;
use rangedb_service::DataDir;
use rangedb_types::{Epoch, NodeId, RangeDescriptor, RangeId, Replica, ReplicaId};
use std::collections::HashMap;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

const CLUSTER: &str = "000000000000000000000000000000aa";
const LIMIT: Duration = Duration::from_secs(10);

type Commands = mpsc::Sender<Result<wire::NodeCommand, Status>>;

/// A placement of one member that passes its streams to the test.
struct FakePlacement {
    address: String,
    streams: mpsc::Sender<(Streaming<NodeReport>, Commands)>,
    refuse: Option<Status>,
}

type Answers<T> = ReceiverStream<Result<T, Status>>;

impl Placement for FakePlacement {
    type NodeSessionStream = Answers<wire::NodeCommand>;
    type TimestampsStream = Answers<wire::TimestampBatch>;
    type WatchNodesStream = Answers<wire::NodeAddresses>;
    type WatchRangesStream = Answers<wire::RangeChanges>;
    type SyncLevelsStream = Answers<wire::ClusterLevels>;
    type WatchAuthStream = Answers<wire::AuthRecords>;

    async fn hello(
        &self,
        _: Request<wire::HelloRequest>,
    ) -> Result<Response<wire::HelloResponse>, Status> {
        let member =
            PlacementMember { id: 1, address: self.address.clone(), ..PlacementMember::default() };
        Ok(Response::new(wire::HelloResponse {
            generation: 0,
            cluster_id: CLUSTER.to_owned(),
            member_id: 1,
            leader_address: self.address.clone(),
            members: vec![member],
            unreached_leader_node_ids: Vec::new(),
        }))
    }

    async fn node_session(
        &self,
        request: Request<Streaming<NodeReport>>,
    ) -> Result<Response<Self::NodeSessionStream>, Status> {
        if let Some(status) = &self.refuse {
            return Err(status.clone());
        }
        let (commands, answers) = mpsc::channel(16);
        let taken = self.streams.send((request.into_inner(), commands)).await;
        taken.map_err(|_| Status::unavailable("the test is over"))?;
        Ok(Response::new(ReceiverStream::new(answers)))
    }

    async fn timestamps(
        &self,
        _: Request<Streaming<wire::TimestampRequest>>,
    ) -> Result<Response<Self::TimestampsStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn lookup_ranges(
        &self,
        _: Request<wire::LookupRangesRequest>,
    ) -> Result<Response<wire::LookupRangesResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn safe_point(
        &self,
        _: Request<wire::SafePointRequest>,
    ) -> Result<Response<wire::SafePointResponse>, Status> {
        Err(Status::unimplemented("nothing is removed here"))
    }

    async fn token_key(
        &self,
        _: Request<wire::TokenKeyRequest>,
    ) -> Result<Response<wire::TokenKeyResponse>, Status> {
        Err(Status::unimplemented("no secrets here"))
    }

    async fn watch_auth(
        &self,
        _: Request<wire::WatchAuthRequest>,
    ) -> Result<Response<Self::WatchAuthStream>, Status> {
        Err(Status::unimplemented("no users here"))
    }

    async fn sync_levels(
        &self,
        _: Request<Streaming<wire::GatewayLevels>>,
    ) -> Result<Response<Self::SyncLevelsStream>, Status> {
        Err(Status::unimplemented("no feature levels here"))
    }

    async fn watch_ranges(
        &self,
        _: Request<wire::WatchRangesRequest>,
    ) -> Result<Response<Self::WatchRangesStream>, Status> {
        Err(Status::unimplemented("no range changes here"))
    }

    async fn watch_nodes(
        &self,
        _: Request<wire::WatchNodesRequest>,
    ) -> Result<Response<Self::WatchNodesStream>, Status> {
        Err(Status::unimplemented(""))
    }
}

#[derive(Default)]
struct FakeStore {
    changed: Arc<Notify>,
    leads: Mutex<bool>,
    transfers: Mutex<Vec<(RangeId, ReplicaId)>>,
    splits: Mutex<Vec<SplitCommand>>,
}

impl ReplicaStatuses for FakeStore {
    fn replicas_count(&self) -> usize {
        1
    }

    fn range_ids_from(&self, _: RangeId, _: usize) -> Vec<RangeId> {
        vec![RangeId(4)]
    }

    fn take_changed_ranges(&self) -> Vec<RangeId> {
        vec![RangeId(4)]
    }

    fn used_ranges(&self) -> Vec<RangeId> {
        Vec::new()
    }

    fn status(&self, range_id: RangeId) -> Option<ReplicaStatus> {
        let descriptor = RangeDescriptor {
            range_id: RangeId(4),
            span: rangedb_types::Span::all(),
            epoch: Epoch { version: 1, conf_version: 1 },
            replicas: Vec::new(),
        };
        (range_id == descriptor.range_id).then(|| ReplicaStatus {
            descriptor: Arc::new(descriptor),
            replica_id: ReplicaId(1),
            leader: None,
            is_leader: *self.leads.lock(),
            term: 6,
            applied_index: 12,
            last_index: 12,
            caught_up: Vec::new(),
            down: Vec::new(),
            needs_snapshot: false,
            size_bytes: None,
            is_recently_written: false,
            frozen: None,
            min_match_index: 0,
        })
    }
}

impl ManagedReplicas for FakeStore {
    fn recover(&self, _: wire::RecoveryRound) -> BoxFuture<'_, wire::NodeSurvey> {
        Box::pin(std::future::ready(wire::NodeSurvey::default()))
    }

    fn changed(&self) -> Arc<Notify> {
        Arc::clone(&self.changed)
    }

    fn bootstrap(&self, _: RangeDescriptor) -> BoxFuture<'_, Result<(), StoreError>> {
        async { Ok(()) }.boxed()
    }

    fn change_replicas(&self, _: RangeId, _: Epoch, _: Vec<(ReplicaChangeKind, Replica)>, _: bool) {
    }

    fn transfer_leader(&self, range_id: RangeId, _: Epoch, to: ReplicaId) {
        self.transfers.lock().push((range_id, to));
    }

    fn split(&self, command: SplitCommand) {
        self.splits.lock().push(command);
    }

    fn merge(&self, _: MergeCommand) {}

    fn abort_merge(&self, _: RangeId, _: u64) {}

    fn record_measured_size(&self, _: RangeId, _: u64) {}

    fn halted(&self) -> Vec<HaltedReplica> {
        Vec::new()
    }
}

struct NoLog;

impl RaftLog for NoLog {
    fn write(&self, _: LogWrite, _: bool) -> Result<(), LogError> {
        Ok(())
    }
    fn load(&self, _: ReplicaId) -> Result<Option<LogState>, LogError> {
        Ok(None)
    }
    fn entries(
        &self,
        _: ReplicaId,
        _: u64,
        _: u64,
        _: u64,
    ) -> Result<Vec<raft::eraftpb::Entry>, LogError> {
        Ok(Vec::new())
    }
    fn replicas(&self) -> Vec<ReplicaId> {
        Vec::new()
    }
    fn purge(&self) -> Result<Vec<ReplicaId>, LogError> {
        Ok(Vec::new())
    }
    fn size_bytes(&self) -> u64 {
        1000
    }
}

struct Fixture {
    store: Arc<FakeStore>,
    data_dir: Arc<DataDir>,
    streams: mpsc::Receiver<(Streaming<NodeReport>, Commands)>,
    registered: watch::Receiver<bool>,
    addresses: Arc<Mutex<HashMap<NodeId, String>>>,
    keyspaces: Arc<KeyspaceTable>,
    members: watch::Receiver<Vec<String>>,
    cancel: CancellationToken,
    running: JoinHandle<Result<(), SessionError>>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    async fn start(refuse: Option<Status>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (sender, streams) = mpsc::channel(4);
        let fake = FakePlacement { address: address.clone(), streams: sender, refuse };
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let server = tonic::transport::Server::builder().add_service(PlacementServer::new(fake));
        tokio::spawn(server.serve_with_incoming(incoming));
        let data_dir = DataDir::open(dir.path().join("node"), "storage-node").unwrap();
        let data_dir = Arc::new(data_dir);
        let engine = rangedb_engine::open(
            EngineKind::RocksDb,
            &dir.path().join("data"),
            &EngineSettings::default(),
        );
        let store = Arc::new(FakeStore::default());
        let keyspaces = Arc::new(KeyspaceTable::default());
        let addresses = Arc::new(Mutex::new(HashMap::new()));
        let sink = Arc::clone(&addresses);
        let (registered_sender, registered) = watch::channel(false);
        let cancel = CancellationToken::new();
        let client = PlacementClient::new(vec![address]);
        let members = client.members();
        let heartbeat = Heartbeat {
            connector: PlacementConnector {
                client,
                data_dir: Arc::clone(&data_dir),
                info: NodeInfo { address: "127.0.0.1:1".to_owned(), ..NodeInfo::default() },
            },
            commands: CommandHandler {
                replicas: Arc::clone(&store) as Arc<dyn ManagedReplicas>,
                settings: watch::Sender::default(),
                keyspaces: Arc::clone(&keyspaces),
                indexes: Arc::default(),
                write_guards: Arc::default(),
                addresses: Box::new(move |all| *sink.lock() = all),
            },
            meter: Arc::new(Meter::new(
                engine.unwrap(),
                Arc::new(NoLog),
                Arc::default(),
                dir.path().to_owned(),
                0,
            )),
            reachability: Arc::default(),
            snapshots: Arc::default(),
            registered: registered_sender,
            stall: watch::channel(None).1,
            cancel: cancel.clone(),
        };
        let running = tokio::spawn(heartbeat.run());
        Self {
            store,
            data_dir,
            streams,
            registered,
            addresses,
            keyspaces,
            members,
            cancel,
            running,
            _dir: dir,
        }
    }

    /// Accepts the next stream and answers its registration.
    async fn accept(&mut self) -> (wire::RegisterNode, Streaming<NodeReport>, Commands) {
        let (mut reports, commands) =
            timeout(LIMIT, self.streams.recv()).await.unwrap().expect("a stream");
        let Report::Register(register) = next(&mut reports).await else {
            panic!("the first report is the registration")
        };
        let registered = wire::Registered { cluster_id: CLUSTER.to_owned(), node_id: 3 };
        send(&commands, Command::Registered(registered)).await;
        (register, reports, commands)
    }
}

async fn next(reports: &mut Streaming<NodeReport>) -> Report {
    let report = timeout(LIMIT, reports.message()).await.unwrap().unwrap();
    report.and_then(|report| report.report).expect("a report")
}

async fn send(commands: &Commands, command: Command) {
    commands.send(Ok(wire::NodeCommand { command: Some(command) })).await.unwrap();
}

#[tokio::test]
async fn a_node_registers_reports_executes_commands_and_reconnects() {
    let mut node = Fixture::start(None).await;
    let (register, mut reports, commands) = node.accept().await;
    assert_eq!((register.node_id, register.cluster_id.as_str()), (0, ""));
    let Report::Heartbeat(first) = next(&mut reports).await else { panic!("a heartbeat") };
    assert_eq!((first.replicas, first.leaders), (1, 0));
    assert_eq!(node.data_dir.node_id(), Some(NodeId(3)));
    node.registered.wait_for(|registered| *registered).await.unwrap();

    // A change is reported at once, not with the next periodic heartbeat.
    *node.store.leads.lock() = true;
    let found = loop {
        node.store.changed.notify_waiters();
        let Report::Heartbeat(heartbeat) = next(&mut reports).await else { panic!("a heartbeat") };
        if let Some(range) = heartbeat.ranges.first() {
            break range.clone();
        }
    };
    assert_eq!((found.term, found.applied_index), (6, 12));

    let address = wire::NodeAddress { node_id: 9, address: "h:1".to_owned() };
    let placement = vec!["p:1".to_owned()];
    let nodes = wire::NodeAddresses { nodes: vec![address], revision: 1, placement };
    send(&commands, Command::Nodes(nodes)).await;
    let transfer = wire::TransferLeader {
        range_id: 4,
        epoch: Some(wire::Epoch { version: 1, conf_version: 1 }),
        to_replica_id: 5,
    };
    send(&commands, Command::TransferLeader(transfer)).await;
    let range = wire::RangeDescriptor { epoch: Some(wire::Epoch::default()), ..Default::default() };
    send(&commands, Command::BootstrapRange(wire::BootstrapRange { range: Some(range) })).await;
    while !matches!(next(&mut reports).await, Report::BootstrapDone(_)) {}
    assert_eq!(*node.store.transfers.lock(), [(RangeId(4), ReplicaId(5))]);
    assert_eq!(node.addresses.lock().get(&NodeId(9)).map(String::as_str), Some("h:1"));
    assert_eq!(*node.members.borrow(), ["p:1"]);

    // The stream ends, as at an election. The node registers again under its id and reports everything.
    drop((commands, reports));
    let (register, mut reports, _commands) = node.accept().await;
    assert_eq!((register.node_id, register.cluster_id.as_str()), (3, CLUSTER));
    let Report::Heartbeat(first) = next(&mut reports).await else { panic!("a heartbeat") };
    assert_eq!(first.ranges.len(), 1);
    node.cancel.cancel();
    timeout(LIMIT, node.running).await.unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn a_node_adopts_the_rules_of_key_spaces_and_reports_their_use() {
    let mut node = Fixture::start(None).await;
    let (_, mut reports, commands) = node.accept().await;
    let keyspace = rangedb_proto::v1::Keyspace {
        prefix: "c/".into(),
        bytes_max: 5 << 20,
        eviction: rangedb_proto::v1::Eviction::Lru.into(),
        ttl_default_ms: 7,
        history_ms: 0,
    };
    let allowance = Some(wire::KeyspaceAllowance { growth_bytes_max: 9, ..Default::default() });
    let share = wire::KeyspaceShare { keyspace: Some(keyspace), allowance };
    send(&commands, Command::Keyspaces(wire::Keyspaces { keyspaces: vec![share], round: 1 })).await;
    let adopted = loop {
        let Report::Heartbeat(heartbeat) = next(&mut reports).await else { panic!("a heartbeat") };
        assert!(heartbeat.keyspaces.is_empty(), "nothing is measured yet");
        if let Some(adopted) = node.keyspaces.find(b"c/1") {
            break adopted;
        }
    };
    assert_eq!((adopted.rule.eviction, adopted.rule.ttl_default_ms), (Eviction::Lru, 7));
    let usage = KeyspaceUsage { live_bytes: 3, disk_bytes: 4, ..KeyspaceUsage::default() };
    adopted.end_measurement(usage, &HashMap::new());
    let used = loop {
        let Report::Heartbeat(heartbeat) = next(&mut reports).await else { panic!("a heartbeat") };
        if let Some(used) = heartbeat.keyspaces.first() {
            break used.clone();
        }
    };
    assert_eq!((&*used.prefix, used.live_bytes, used.disk_bytes), (&b"c/"[..], 3, 4));
    assert_eq!((adopted.rule.bytes_max, used.unused_bytes), (5 << 20, 9));
}

#[tokio::test]
async fn a_node_persists_the_target_level_before_it_confirms_it_and_ends_if_it_is_not_supported() {
    let mut node = Fixture::start(None).await;
    let (register, mut reports, commands) = node.accept().await;
    let supported = rangedb_types::SupportedLevels::THIS_RELEASE;
    assert_eq!(register.levels, Some(supported.announced().into()));
    let newest = u32::from(supported.max.get());
    let levels = |target| Command::Levels(wire::ClusterLevels { target, active: 1 });
    send(&commands, levels(newest)).await;
    let kept = loop {
        if let Report::PersistedLevel(kept) = next(&mut reports).await {
            break kept.target;
        }
    };
    assert_eq!((kept, node.data_dir.levels().cluster().target), (newest, supported.max));
    send(&commands, levels(99)).await;
    let error = timeout(LIMIT, node.running).await.unwrap().unwrap().unwrap_err();
    assert!(error.is_final() && error.to_string().contains("level 99 is needed"), "{error}");
    assert!(!node.data_dir.levels().is_active(supported.max));
}

#[tokio::test]
async fn a_permanent_refusal_ends_the_heartbeat_with_its_reason() {
    let status = Status::failed_precondition("node 3 is known under another store id");
    let node = Fixture::start(Some(status)).await;
    let error = timeout(LIMIT, node.running).await.unwrap().unwrap().unwrap_err();
    assert!(error.is_final() && error.to_string().contains("another store id"), "{error}");
}
