//! One gateway of the simulation: the real dispatcher, with simulated nodes at the other end of its connections.

use super::client::{ClientState, Log, greatest_acknowledged, key};
use crate::cluster::Cluster;
use crate::dispatch::{Dispatcher, Resolvers};
use crate::nodes::{Connection, Nodes, RequestOutcome};
use crate::routing::Routes;
use crate::transaction::intent_resolver;
use rangedb_placement_client::{PlacementClient, TimestampClient};
use rangedb_proto::internal::v1::data_request::Operation;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::{DataRequest, node_error};
use rangedb_service::calls::CallMemory;
use rangedb_service::{Bytes, MemoryLimit, MemoryUsage};
use rangedb_types::{
    ClusterLevels, Epoch, FeatureGate, NodeId, RangeDescriptor, RangeId, Replica, ReplicaId,
    ReplicaRole, Span, SupportedLevels, Timestamp,
};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The node that leads all ranges at first.
pub(super) const FIRST: NodeId = NodeId(1);
/// The node with the followers, in scenarios in which leaders change.
pub(super) const SECOND: NodeId = NodeId(2);
/// Longer than any run.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection of one of the gateway's dispatchers.
pub(super) struct NodeConnection {
    pub(super) connection: Arc<Connection>,
    pub(super) node: NodeId,
}

pub(super) struct Gateway {
    pub(super) connections: Vec<NodeConnection>,
    /// The route caches of the gateway's dispatchers.
    routes: Vec<Arc<Routes>>,
    pub(super) timestamps: Arc<TimestampClient>,
    pub(super) tasks: TaskTracker,
    pub(super) end: CancellationToken,
    pub(super) client: Option<JoinHandle<()>>,
    /// The unanswered requests to the oracle, each with whether its timestamp must be aligned.
    pub(super) timestamp_requests: Vec<(oneshot::Sender<Timestamp>, bool)>,
    pub(super) crashed: bool,
    /// True once a message of this gateway has been executed.
    pub(super) begun: bool,
    /// A read of the latest state encountered an intent.
    pub(super) reads_latest: bool,
    pub(super) state: Arc<ClientState>,
    /// A hash of all answers and their times, which determine what the gateway does next.
    pub(super) history: u64,
    /// The hash depends on the order of the answers, too. Otherwise concurrent steps of one gateway lead to the same
    /// state in any order; where the order matters, it shows in the next requests.
    pub(super) exact: bool,
}

impl Gateway {
    pub(super) fn new(exact: bool) -> Self {
        Self {
            connections: Vec::new(),
            routes: Vec::new(),
            timestamps: TimestampClient::manual(),
            tasks: TaskTracker::new(),
            end: CancellationToken::new(),
            client: None,
            timestamp_requests: Vec::new(),
            crashed: false,
            begun: false,
            reads_latest: false,
            state: Arc::default(),
            history: 0,
            exact,
        }
    }

    /// A dispatcher with routes for these ranges. A second one represents another gateway that the same client calls:
    /// it has its own routes and connections, and shares everything else.
    pub(super) fn dispatcher(&mut self, ranges: &[u64], followed: bool) -> Arc<Dispatcher> {
        let cluster = Cluster::new(PlacementClient::new(Vec::new()));
        let routes = Routes::new(Arc::clone(&cluster.placement), 16);
        for id in ranges {
            routes.insert(range(*id, followed), Some(FIRST));
        }
        self.routes.push(Arc::clone(&routes));
        let nodes: &[NodeId] = if followed { &[FIRST, SECOND] } else { &[FIRST] };
        let connections = nodes
            .iter()
            .map(|node| NodeConnection { connection: Connection::manual(), node: *node });
        let connections: Vec<_> = connections.collect();
        let listed = connections.iter().map(|connection| (connection.node, &connection.connection));
        let nodes = Nodes::manual(listed);
        self.connections.extend(connections);
        let supported = SupportedLevels::THIS_RELEASE;
        let levels = ClusterLevels { target: supported.max, active: supported.max };
        Arc::new(Dispatcher {
            cluster,
            routes,
            nodes,
            timestamps: Arc::clone(&self.timestamps),
            memory: memory(),
            open_queries: 0.into(),
            open_calls: Default::default(),
            bulk_spans: Default::default(),
            costs: Arc::default(),
            attempt_timeout: ATTEMPT_TIMEOUT,
            new_intent_resolver: intent_resolver,
            levels: FeatureGate::new(supported, levels),
            resolvers: Resolvers::default(),
            tasks: self.tasks.clone(),
            cancel: self.end.clone(),
        })
    }

    /// The requests submitted since the last call, with the index of their connection.
    pub(super) fn take_sent(&self) -> Vec<(usize, DataRequest)> {
        let connections = self.connections.iter().enumerate();
        let sent = connections.flat_map(|(number, connection)| {
            connection.connection.take_sent().into_iter().map(move |request| (number, request))
        });
        sent.collect()
    }

    /// Answers a request for a timestamp, which may have been cancelled. The ages of intents follow the latest answer.
    pub(super) fn grant(&self, waiter: oneshot::Sender<Timestamp>, timestamp: Timestamp) {
        self.timestamps.observe(timestamp);
        let _ = waiter.send(timestamp);
    }

    /// Ends a message with an outcome.
    pub(super) fn answer(&self, pending: &Message, outcome: RequestOutcome) {
        self.connections[pending.connection].connection.end(pending.tag, outcome);
    }

    /// The nodes to which the gateway would send requests for each key.
    pub(super) fn known_leaders(&self) -> Vec<Option<NodeId>> {
        let at =
            |routes: &Arc<Routes>, key: &[u8]| routes.cached_at(key).and_then(|it| it.target());
        self.routes.iter().flat_map(|routes| [at(routes, b"a"), at(routes, b"b")]).collect()
    }

    /// Adds an event to the hash of the gateway's history.
    pub(super) fn record(&mut self, event: impl std::hash::Hash) {
        let mut hasher = DefaultHasher::new();
        event.hash(&mut hasher);
        if self.exact {
            self.history.hash(&mut hasher);
            self.history = hasher.finish();
        } else {
            self.history = self.history.wrapping_add(hasher.finish());
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.crashed
            || (self.client.as_ref().is_none_or(JoinHandle::is_finished) && self.tasks.is_empty())
    }

    pub(super) fn begin(&mut self, log: &Log) {
        if !std::mem::replace(&mut self.begun, true) {
            self.state.acknowledged.store(greatest_acknowledged(log).0, Ordering::Relaxed);
        }
    }

    /// After meeting an intent, an operation asks the oracle whether the intent has expired, which needs only the
    /// time. A read of the latest state gets a version first.
    pub(super) fn record_conflict(&mut self, request: &DataRequest, answer: &Answer) {
        let Answer::Error(error) = answer else { return };
        let Some(node_error::Kind::KeyLocked(_)) = error.kind else { return };
        let latest =
            matches!(&request.operation, Some(Operation::Get(get)) if get.read_version == 0);
        self.reads_latest = latest;
        self.state.only_time.store(!latest, Ordering::Relaxed);
    }
}

/// A message in flight.
pub(super) struct Message {
    pub(super) gateway: usize,
    /// An index into the gateway's connections.
    pub(super) connection: usize,
    pub(super) tag: u64,
    pub(super) request: DataRequest,
    /// The encoded request without its tag, which carries no meaning.
    pub(super) bytes: Vec<u8>,
    pub(super) sent: Timestamp,
    pub(super) expires: Instant,
}

/// All keys, or those below or from `b` on. With `followed`, the range has a replica on the second node.
pub(super) fn range(id: u64, followed: bool) -> RangeDescriptor {
    let (start, end) = match id {
        2 => ("", "b"),
        3 => ("b", ""),
        _ => ("", ""),
    };
    let replica = |node_id: NodeId| {
        let replica_id = ReplicaId(id * 10 + node_id.get());
        Replica { replica_id, node_id, role: ReplicaRole::Voter }
    };
    let mut replicas = vec![replica(FIRST)];
    if followed {
        replicas.push(replica(SECOND));
    }
    RangeDescriptor {
        range_id: RangeId(id),
        span: Span { start: key(start).to_vec(), end: key(end).to_vec() },
        epoch: Epoch::default(),
        replicas,
    }
}

/// A memory budget that suffices for all runs. All gateways share it, so that the system's memory is queried only once.
fn memory() -> CallMemory {
    static MEMORY: OnceLock<CallMemory> = OnceLock::new();
    let memory = MEMORY.get_or_init(|| {
        let limit = MemoryLimit::resolve(Some(Bytes(1 << 40)), 1).expect("it is large");
        CallMemory::new(limit, MemoryUsage::new(limit))
    });
    memory.clone()
}
