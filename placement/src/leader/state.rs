//! The state of one leadership term, shared by the control loop and the services.

use super::folder_probes::FolderProbes;
use super::recovery_progress::RecoveryProgress;
use super::seats::SeatProgress;
use super::sessions::{CommandSender, Session, Sessions};
use super::write_guards::PublishedGuards;
use crate::consensus::Consensus;
use crate::leader::operator::OperatorController;
use crate::leader::range_jobs::RangeJobs;
use crate::leader::temporary_bounds::TemporaryBounds;
use crate::leader::view::{ArrivingCalls, KeyspaceShares, LeaderSite, View};
use crate::metrics::HEARTBEATS;
use crate::settings::Deployment;
use crate::state::{Index, NodeRecord, State};
use parking_lot::Mutex;
use rangedb_host::SystemClock;
use rangedb_planner::{ClusterView, Explanation, Operator};
use rangedb_proto::convert::Malformed;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::{
    ClusterLevels, FeatureLevel, MonotonicClock, MonotonicTime, NodeId, RangeDescriptor, RangeId,
    Span,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

/// Maximum number of reported descriptors that wait to be proposed. Descriptors beyond that are dropped, and arrive
/// again with the next full report of their node.
const UNSTORED_RANGES_MAX: usize = 100_000;
/// Maximum number of ranges that a walk over all of them visits at a time. Heartbeats, lookups and the state machine
/// wait meanwhile.
const PAGE_RANGES_MAX: usize = 512;

/// State that exists only while this member is placement's leader.
pub struct LeaderState {
    pub(crate) consensus: Arc<Consensus>,
    clock: SystemClock,
    /// When the term began.
    pub(super) since: MonotonicTime,
    pub(super) deployment: Deployment,
    /// The nodes that have registered in this term. Only kept within `dev`.
    registered: Mutex<BTreeSet<NodeId>>,
    /// The connected gateways, ordered by the number of their stream.
    pub(super) gateways: Mutex<Vec<(u64, wire::GatewayLevels)>>,
    pub(super) view: Mutex<View>,
    pub(super) sessions: Mutex<Sessions>,
    pub(super) operators: Mutex<OperatorController>,
    /// Of the last plan.
    pub(crate) explanation: Mutex<Explanation>,
    pub(crate) range_jobs: Mutex<RangeJobs>,
    pub(crate) temporary_bounds: Mutex<TemporaryBounds>,
    pub(crate) recovery: RecoveryProgress,
    pub(crate) seats: SeatProgress,
    /// Reported descriptors that are newer than the range map and not yet proposed.
    unstored_ranges: Mutex<BTreeMap<RangeId, RangeDescriptor>>,
    /// Starts the next round of the control loop at once.
    pub(super) wake: Notify,
    /// The runtime settings that nodes receive.
    pub(crate) config: watch::Sender<wire::ClusterConfig>,
    /// The addresses that nodes and gateways receive.
    pub(crate) addresses: watch::Sender<wire::NodeAddresses>,
    /// The cluster's feature levels that nodes and gateways receive.
    pub(crate) levels: watch::Sender<ClusterLevels>,
    /// The rules of key spaces that nodes receive, each with its shares.
    pub(crate) keyspaces: watch::Sender<KeyspaceShares>,
    pub(crate) write_guards: PublishedGuards,
    pub(crate) folder_probes: FolderProbes,
    /// Cancelled when the leadership term ends.
    pub(crate) ended: CancellationToken,
}

impl LeaderState {
    pub(super) fn new(
        consensus: Arc<Consensus>,
        clock: SystemClock,
        deployment: Deployment,
        ended: CancellationToken,
    ) -> Self {
        let now = clock.now();
        let (config, mut addresses) = config_and_addresses(&consensus);
        if deployment == Deployment::Dev {
            addresses.nodes.clear();
        }
        let levels = consensus.read(|state| state.levels());
        let address = consensus.own_address().unwrap_or_default();
        let mut view = View::new(now);
        view.site = LeaderSite { address, has_all_nodes: deployment == Deployment::Dev };
        let write_guards = consensus.read(PublishedGuards::new);
        Self {
            consensus,
            clock,
            since: now,
            deployment,
            registered: Mutex::default(),
            gateways: Mutex::default(),
            view: Mutex::new(view),
            sessions: Mutex::default(),
            operators: Mutex::default(),
            explanation: Mutex::default(),
            range_jobs: Mutex::default(),
            temporary_bounds: Mutex::default(),
            recovery: RecoveryProgress::default(),
            seats: SeatProgress::default(),
            unstored_ranges: Mutex::default(),
            wake: Notify::new(),
            config: watch::channel(config).0,
            addresses: watch::channel(addresses).0,
            levels: watch::channel(levels).0,
            keyspaces: watch::channel(KeyspaceShares::default()).0,
            write_guards,
            folder_probes: FolderProbes::default(),
            ended,
        }
    }

    pub fn now(&self) -> MonotonicTime {
        self.clock.now()
    }

    /// Records the target level that a node has persisted.
    pub fn set_persisted_level(&self, session: &Session, level: FeatureLevel) {
        self.view.lock().set_persisted_level(session.node_id, session.id, level);
        self.wake.notify_one();
    }

    /// Reads the stored state together with the reported one. Keep it short: both are locked meanwhile.
    pub fn with_state<R>(&self, read: impl FnOnce(&State, &View, MonotonicTime) -> R) -> R {
        let now = self.now();
        read(&self.consensus.state(), &self.view.lock(), now)
    }

    /// The whole cluster, copied page by page. Its ranges are from slightly different moments, as their reports are.
    pub fn cluster_view(&self) -> ClusterView {
        let mut ranges = Vec::with_capacity(self.consensus.read(State::range_count));
        let mut rest = Some(Span::all());
        while let Some(span) = rest {
            rest = self.with_state(|state, view, now| {
                view.copy_ranges(state, &span, PAGE_RANGES_MAX, now, &mut ranges)
            });
        }
        // Last, so that every node is known that a range names.
        let nodes = self.with_state(|state, view, now| view.node_views(state, now));
        ClusterView { nodes, ranges }
    }

    /// All nodes, and some ranges with their neighbours, copied page by page.
    pub(super) fn partial_view(&self, range_ids: &BTreeSet<RangeId>) -> ClusterView {
        let (range_ids, mut ranges) = (Vec::from_iter(range_ids.iter().copied()), BTreeMap::new());
        for page in range_ids.chunks(PAGE_RANGES_MAX / 3) {
            self.with_state(|state, view, now| {
                view.copy_with_neighbours(state, page, now, &mut ranges);
            });
        }
        let nodes = self.with_state(|state, view, now| view.node_views(state, now));
        ClusterView { nodes, ranges: ranges.into_values().collect() }
    }

    /// Removes the reports of ranges that no longer exist, page by page.
    pub(super) fn retain_ranges(&self) {
        let mut next = Some(RangeId(0));
        while let Some(first) = next {
            next = self.consensus.read(|state| {
                self.view.lock().retain_ranges(state, first, PAGE_RANGES_MAX, self.now())
            });
        }
    }

    pub(super) fn update_reachability(&self) {
        let (now, calls) = (self.now(), ArrivingCalls::of(&self.consensus));
        self.consensus.read(|state| self.view.lock().update_reachability(state, &calls, now));
    }

    /// The running operators, and the reasons why other changes cannot start.
    pub fn operators_and_pending(&self) -> (Vec<Operator>, Vec<String>) {
        if self.consensus.read(State::is_recovering) {
            let why = "nothing is scheduled during a recovery; see `admin recover status`";
            return (Vec::new(), vec![why.to_owned()]);
        }
        let operators = self.operators.lock().running().cloned().collect();
        (operators, self.explanation.lock().pending())
    }

    /// The running operator of a range.
    pub fn operator_of(&self, range_id: RangeId) -> Option<Operator> {
        let operators = self.operators.lock();
        operators.running().find(|operator| operator.range_id == range_id).cloned()
    }

    /// Sends a command that no operator owns. False if the node has no stream, or its stream has no room.
    pub fn send_command(&self, node_id: NodeId, command: wire::NodeCommand) -> bool {
        let sessions = self.sessions.lock();
        sessions.has_room(node_id) && sessions.send(node_id, command)
    }

    /// Ends the stream of a node that was removed from the cluster.
    pub fn end_session(&self, node_id: NodeId) {
        self.sessions.lock().end(node_id);
        self.publish_changes();
    }

    /// Begins the session of a node that has registered.
    pub fn open_session(&self, node_id: NodeId, commands: CommandSender) -> Session {
        if self.deployment == Deployment::Dev {
            self.registered.lock().insert(node_id);
        }
        // The registration may have changed the node's address.
        self.publish_changes();
        let session = self.sessions.lock().open(node_id, commands, self.ended.child_token());
        self.view.lock().connected(node_id, session.id, self.now());
        self.wake.notify_one();
        session
    }

    pub fn close_session(&self, session: &Session) {
        self.sessions.lock().close(session);
        self.view.lock().disconnected(session.node_id, session.id);
        self.wake.notify_one();
    }

    /// Applies a heartbeat.
    pub fn heartbeat(
        &self,
        session: &Session,
        heartbeat: &wire::Heartbeat,
    ) -> Result<(), Malformed> {
        HEARTBEATS.inc();
        let now = self.now();
        let (mut reported, changed) = {
            let mut view = self.view.lock();
            let before = view.node_changes;
            let reported = view.heartbeat(session.node_id, session.id, heartbeat, now)?;
            (reported, view.node_changes != before)
        };
        self.retain_newer(&mut reported);
        self.add_unstored_ranges(reported);
        if !heartbeat.keyspaces.is_empty() {
            self.publish_keyspaces();
        }
        if changed || !heartbeat.ranges.is_empty() || !heartbeat.lost_leaderships.is_empty() {
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Drops the descriptors that would not replace a stored one.
    pub(super) fn retain_newer(&self, reported: &mut Vec<RangeDescriptor>) {
        self.consensus.read(|state| reported.retain(|range| state.is_newer_range(range)));
    }

    pub(super) fn add_unstored_ranges(&self, ranges: impl IntoIterator<Item = RangeDescriptor>) {
        let mut unstored = self.unstored_ranges.lock();
        for range in ranges {
            let is_newer = unstored
                .get(&range.range_id)
                .is_none_or(|known| range.epoch.newer_than(known.epoch));
            if is_newer && unstored.len() < UNSTORED_RANGES_MAX {
                unstored.insert(range.range_id, range);
            }
        }
    }

    pub(super) fn take_unstored_ranges(&self, count_max: usize) -> Vec<RangeDescriptor> {
        let mut unstored = self.unstored_ranges.lock();
        std::iter::from_fn(|| Some(unstored.pop_first()?.1)).take(count_max).collect()
    }

    /// Publishes the next round of the rules and allowances of key spaces, if it is due.
    fn publish_keyspaces(&self) {
        self.with_state(|state, view, now| {
            self.keyspaces.send_if_modified(|last| {
                let Some(next) = view.next_keyspace_shares(state, last, now) else { return false };
                *last = next;
                true
            })
        });
    }

    /// Publishes what has changed for the streams of nodes and gateways: settings, addresses, feature levels, the
    /// rules of key spaces, and write guards.
    pub(super) fn publish_changes(&self) {
        self.publish_keyspaces();
        self.consensus.read(|state| self.write_guards.publish(state));
        let (config, mut addresses) = config_and_addresses(&self.consensus);
        // The stored addresses of a copied `dev` folder may be those of its running original.
        let registered = (self.deployment == Deployment::Dev).then(|| self.registered.lock());
        if let Some(registered) = &registered {
            addresses.nodes.retain(|node| registered.contains(&NodeId(node.node_id)));
        }
        let levels = self.consensus.read(|state| state.levels());
        self.levels.send_if_modified(|published| {
            let raised = levels.target > published.target || levels.active > published.active;
            if raised {
                *published = levels;
            }
            raised
        });
        self.config.send_if_modified(|published| {
            let differs =
                published.settings != config.settings || published.indexes != config.indexes;
            let changed = differs && config.revision >= published.revision;
            if changed {
                *published = config;
            }
            changed
        });
        self.addresses.send_if_modified(|published| {
            let differs =
                published.nodes != addresses.nodes || published.placement != addresses.placement;
            let changed = differs && addresses.revision >= published.revision;
            if changed {
                *published = addresses;
            }
            changed
        });
    }
}

/// The settings that nodes receive, and the addresses that nodes and gateways receive.
fn config_and_addresses(consensus: &Consensus) -> (wire::ClusterConfig, wire::NodeAddresses) {
    let placement = consensus.members().into_iter().map(|member| member.address).collect();
    let address = |node: &NodeRecord| wire::NodeAddress {
        node_id: node.node_id.get(),
        address: node.address.clone(),
    };
    consensus.read(|state| {
        let settings = state.settings().map(|setting| (setting.name, setting.value)).collect();
        let indexes = state.indexes().map(index_to_wire).collect();
        let (nodes, revision) = (state.present_nodes().map(address).collect(), state.revision());
        (
            wire::ClusterConfig { settings, indexes, revision },
            wire::NodeAddresses { nodes, revision, placement },
        )
    })
}

pub(crate) fn index_to_wire(index: &Index) -> rangedb_proto::v1::Index {
    let Index { id, definition } = index.clone();
    let prefix = definition.prefix.0.into();
    rangedb_proto::v1::Index { name: definition.name, prefix, fields: definition.fields, id }
}
