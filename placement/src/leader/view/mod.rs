//! The state that placement's leader builds from reports of nodes alone. It is dropped when the member stops leading.
//!
//! It tells which nodes are alive, which ranges they lead, and the size and load of those ranges. Invariants: of two
//! reports of one range, the one with the higher Raft term wins, then the one with the newer epoch. Nothing here is
//! stored: the first heartbeats of every stream hold a full report.

mod allowances;
mod broken_links;
mod cluster_view;
mod damaged_spans;
mod gateway_reach;
mod health;
mod keyspaces;
mod learners;
mod load;
mod new_leaders;
mod range_changes;
mod reachability;
mod starvation;
mod usage;

pub use broken_links::ArrivingCalls;
pub use cluster_view::{dev_policy, policy};
pub use damaged_spans::RequiredBounds;
pub use keyspaces::{KeyspaceShares, KeyspaceUse};
pub use load::LeaderSite;
pub use range_changes::RangeChanges;

use crate::state::State;
use broken_links::BrokenLinks;
use gateway_reach::GatewayReach;
use learners::Learners;
use new_leaders::NewLeaders;
use rangedb_planner::{Liveness, NodeLoad, PendingMerge, RangeLoad};
use rangedb_proto::convert::{Malformed, disk_state};
use rangedb_proto::damage_with_states;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::v1::DamageState;
use rangedb_types::slow_disk::{MEASURE_INTERVAL, SLOW_SYNC, STALL_MAX};
use rangedb_types::starvation::ProcessorShare;
use rangedb_types::{
    DiskState, FeatureLevel, MonotonicTime, NodeId, RangeDescriptor, RangeId, ReplicaId,
    ReplicaRole, Span,
};
use reachability::Reachability;
use starvation::Starvation;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;
use usage::Usage;

/// A node without a heartbeat for this long is suspect: it gets no new replicas or leaderships.
pub const SUSPECT_AFTER: Duration = Duration::from_secs(3);
/// How long a node or member of the preferred region must be back before it gets leaderships from other regions.
pub const STEADY_AFTER: Duration = Duration::from_secs(10);
/// How long a node must have reported a slow disk before it loses its leaderships. Each node measures at its own
/// moments, so this leaves the others the time for a measurement, and for its probe and its report.
const SLOW_AFTER: Duration = MEASURE_INTERVAL.saturating_add(STALL_MAX);
/// The leader of a range is unknown if its node has sent no heartbeat for this long.
pub const LEADER_STALE_AFTER: Duration = Duration::from_secs(10);

/// How long a reported range is kept that is not in the range map: it may not have been stored yet.
const UNSTORED_RANGE_KEPT_FOR: Duration = Duration::from_secs(10);

const ENGINES: [&str; 3] = ["rocksdb", "btree", "memory"];

/// Identifies one stream of a node. Ids increase, so that events of an earlier stream can be ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId(pub u64);

/// What a node reported about itself in its last heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeStats {
    pub capacity_bytes: u64,
    pub available_bytes: u64,
    pub used_bytes: u64,
    pub replicas: u64,
    pub leaders: u64,
    /// How long the node's disk takes to sync a write; zero if unknown.
    pub disk_sync: Duration,
    pub disk: DiskState,
    /// Zero if the node syncs every write.
    pub sync_interval_ms: u64,
    pub rejoining_replicas: u64,
    /// Empty if the node has not reported it.
    pub engine: &'static str,
    pub is_encrypted: bool,
    pub processor_share: ProcessorShare,
    pub load: Option<NodeLoad>,
}

#[derive(Clone, Debug, Default)]
struct ReportedNode {
    session: Option<SessionId>,
    /// True after the first heartbeat of the session, which begins the report of all ranges that the node leads.
    full_report_received: bool,
    /// True if the node had an earlier session, in which it may have reported leaderships.
    is_reconnected: bool,
    last_heartbeat_at: MonotonicTime,
    /// When it last connected again, or ended a silence that had made it suspect.
    returned_at: Option<MonotonicTime>,
    /// When it last reported that its disk has become slow, or twice as slow as it was.
    slowed_at: Option<MonotonicTime>,
    starvation: Starvation,
    stats: NodeStats,
    /// The target feature level that the node has persisted, as reported on this stream.
    persisted_level: Option<FeatureLevel>,
    /// The replicas that stopped at a log entry which the node cannot apply.
    halted: Vec<wire::HaltedReplica>,
    damage: Vec<(DamageState, String)>,
    /// Kept from an earlier stream until the first heartbeat.
    damaged_spans: Vec<Span>,
    /// Whether the node reaches other nodes, and the results of the snapshots that it sends.
    peers: Vec<wire::PeerReachability>,
    snapshots: Vec<wire::SnapshotAttempt>,
    /// How much the ranges that it leads hold of each key space with a byte limit, by prefix.
    keyspaces: HashMap<Vec<u8>, wire::KeyspaceUse>,
    /// The round of `KeyspaceShares` that it had adopted before it measured them.
    keyspaces_round: u64,
    indexes: Vec<wire::IndexProgress>,
}

impl ReportedNode {
    /// True if its stream is open, and its heartbeats arrive.
    fn is_live(&self, now: MonotonicTime) -> bool {
        self.session.is_some() && now.since(self.last_heartbeat_at) < SUSPECT_AFTER
    }
}

/// The last report of a range's leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportedRange {
    pub descriptor: RangeDescriptor,
    /// `None` after the node reported that it no longer leads.
    pub leader: Option<NodeId>,
    pub term: u64,
    /// `None` while the leader does not know it.
    pub size_bytes: Option<u64>,
    pub caught_up: BTreeSet<ReplicaId>,
    pub down: BTreeSet<ReplicaId>,
    needs_snapshot: bool,
    pub reads_per_second: u64,
    pub writes_per_second: u64,
    pub bytes_written_per_second: u64,
    pub load_splittable: bool,
    pub load: RangeLoad,
    is_recently_written: bool,
    pub merging: Option<PendingMerge>,
    pub reported_at: MonotonicTime,
    /// Since when the range has been frozen for that merge, as far as this placement leader knows.
    pub frozen_since: Option<MonotonicTime>,
    usage: Usage,
    /// The node that led last, and when leadership moved to it; `None` if no change was observed.
    last_leader: Option<NodeId>,
    leader_since: Option<MonotonicTime>,
}

/// The state of one leadership term.
#[derive(Debug, Default)]
pub struct View {
    /// When the term began. Nodes count as alive at this time, so that they can find the new leader.
    since: MonotonicTime,
    nodes: BTreeMap<NodeId, ReportedNode>,
    ranges: BTreeMap<RangeId, ReportedRange>,
    /// Those of `ranges` that have a learner.
    with_learners: BTreeSet<RangeId>,
    reachability: Reachability,
    gateway_reach: GatewayReach,
    pub broken_links: BrokenLinks,
    learners: Learners,
    pub new_leaders: NewLeaders,
    /// By prefix: the last use of each key space in which every range was counted exactly once.
    complete_uses: HashMap<Vec<u8>, KeyspaceUse>,
    pub(super) site: LeaderSite,
    /// Increases with every change of a node that concerns its ranges. Those that follow from time alone are not counted.
    pub(super) node_changes: u64,
    range_changes: RangeChanges,
    /// Follows the setting `cold_after`.
    pub(super) cold_after: Option<Duration>,
}

impl View {
    pub fn new(now: MonotonicTime) -> Self {
        Self { since: now, ..Self::default() }
    }

    /// Registers a node's new stream. Reports of its earlier streams are ignored from now on.
    pub fn connected(&mut self, node_id: NodeId, session: SessionId, now: MonotonicTime) {
        let is_reconnected = self.nodes.contains_key(&node_id);
        let was_away = is_reconnected || now.since(self.since) >= SUSPECT_AFTER;
        let node = self.nodes.entry(node_id).or_default();
        let ReportedNode { slowed_at, starvation, damaged_spans, stats, .. } = std::mem::take(node);
        *node = ReportedNode {
            session: Some(session),
            is_reconnected,
            returned_at: was_away.then_some(now),
            slowed_at,
            starvation,
            damaged_spans,
            last_heartbeat_at: now,
            stats,
            ..ReportedNode::default()
        };
        self.node_changes += 1;
    }

    pub fn disconnected(&mut self, node_id: NodeId, session: SessionId) {
        if let Some(node) = self.nodes.get_mut(&node_id)
            && node.session == Some(session)
        {
            node.session = None;
            self.node_changes += 1;
        }
    }

    /// Applies a heartbeat. Returns the reported descriptors that are not older than the known ones.
    /// Applies nothing if one of its ranges cannot be decoded.
    pub fn heartbeat(
        &mut self,
        node_id: NodeId,
        session: SessionId,
        heartbeat: &wire::Heartbeat,
        now: MonotonicTime,
    ) -> Result<Vec<RangeDescriptor>, Malformed> {
        let mut reports = Vec::with_capacity(heartbeat.ranges.len());
        for report in &heartbeat.ranges {
            reports.push(reported_range(node_id, report)?);
        }
        let Some(node) = self.nodes.get_mut(&node_id).filter(|node| node.session == Some(session))
        else {
            return Ok(Vec::new());
        };
        if now.since(node.last_heartbeat_at) >= SUSPECT_AFTER {
            node.returned_at = Some(now);
        }
        node.last_heartbeat_at = now;
        let (disk_before, sync_before) = (node.stats.disk, node.stats.disk_sync);
        node.stats = NodeStats {
            capacity_bytes: heartbeat.capacity_bytes,
            available_bytes: heartbeat.available_bytes,
            used_bytes: heartbeat.used_bytes,
            replicas: heartbeat.replicas,
            leaders: heartbeat.leaders,
            disk_sync: Duration::from_micros(heartbeat.disk_sync_micros),
            disk: disk_state(heartbeat.disk),
            sync_interval_ms: heartbeat.sync_interval_ms,
            rejoining_replicas: heartbeat.rejoining_replicas,
            engine: ENGINES.into_iter().find(|it| *it == heartbeat.engine).unwrap_or_default(),
            is_encrypted: heartbeat.encrypted,
            processor_share: ProcessorShare(heartbeat.processor_share_micros),
            load: heartbeat.load.map(|it| load::node_load(it, &self.site)),
        };
        if node.stats.disk_sync >= SLOW_SYNC
            && (sync_before < SLOW_SYNC || node.stats.disk_sync >= sync_before.saturating_mul(2))
        {
            node.slowed_at = Some(now);
        }
        let halted_changed = node.halted != heartbeat.halted;
        node.halted.clone_from(&heartbeat.halted);
        let damage = damage_with_states(&heartbeat.damage, &heartbeat.damage_states);
        node.damage = damage.map(|(state, text)| (state, text.clone())).collect();
        node.damaged_spans = damaged_spans::reported(heartbeat);
        self.node_changes += u64::from(node.stats.disk != disk_before);
        node.peers.clone_from(&heartbeat.peers);
        node.snapshots.clone_from(&heartbeat.snapshots);
        node.keyspaces = keyspaces::reported_uses(heartbeat);
        node.keyspaces_round = heartbeat.keyspaces_round;
        node.indexes.clone_from(&heartbeat.indexes);
        let first = !std::mem::replace(&mut node.full_report_received, true);
        let has_old_reports = first && node.is_reconnected;
        self.update_complete_uses();
        self.compare_processor_share(node_id, now);
        if has_old_reports {
            self.clear_leaderships(node_id);
        }
        self.node_changes += u64::from(first || halted_changed);
        for range_id in heartbeat.lost_leaderships.iter().copied().map(RangeId) {
            if let Some(range) = self.ranges.get_mut(&range_id)
                && range.leader.take_if(|leader| *leader == node_id).is_some()
            {
                self.range_changes.add(range_id, true);
            }
        }
        Ok(reports.into_iter().filter_map(|report| self.update_range(report, now)).collect())
    }

    /// Records the target feature level that a node has persisted.
    pub fn set_persisted_level(
        &mut self,
        node_id: NodeId,
        session: SessionId,
        level: FeatureLevel,
    ) {
        if let Some(node) = self.nodes.get_mut(&node_id)
            && node.session == Some(session)
        {
            node.persisted_level = Some(level);
        }
    }

    /// The target feature level that a connected node has persisted.
    pub fn persisted_level(&self, node_id: NodeId) -> Option<FeatureLevel> {
        self.nodes.get(&node_id).filter(|node| node.session.is_some())?.persisted_level
    }

    /// The replicas that have stopped on a node.
    pub fn halted(&self, node_id: NodeId) -> &[wire::HaltedReplica] {
        self.nodes.get(&node_id).map_or(&[], |node| &node.halted)
    }

    /// The same as sentences.
    pub fn halted_texts(&self, node_id: NodeId) -> impl Iterator<Item = String> {
        self.halted(node_id).iter().map(|wire::HaltedReplica { range_id, replica_id, reason }| {
            format!("its replica {replica_id} of range {range_id} has stopped: {reason}")
        })
    }

    /// What a node last reported about damage, as sentences.
    pub fn damage(&self, node_id: NodeId) -> &[(DamageState, String)] {
        self.nodes.get(&node_id).map_or(&[], |node| &node.damage)
    }

    /// How far a node has built a secondary index; `None` until it reports that.
    pub fn index_progress(&self, node_id: NodeId, index_id: u64) -> Option<&wire::IndexProgress> {
        self.nodes.get(&node_id)?.indexes.iter().find(|progress| progress.index_id == index_id)
    }

    fn clear_leaderships(&mut self, node_id: NodeId) {
        for range in self.ranges.values_mut() {
            range.leader.take_if(|leader| *leader == node_id);
        }
    }

    fn update_range(
        &mut self,
        mut report: ReportedRange,
        now: MonotonicTime,
    ) -> Option<RangeDescriptor> {
        let range_id = report.descriptor.range_id;
        report.frozen_since = report.merging.map(|_| now);
        report.reported_at = now;
        let requests = report.reads_per_second.saturating_add(report.writes_per_second);
        let usage = self.ranges.get(&range_id).map(|known| known.usage).unwrap_or_default();
        report.usage = usage.after(requests, self.cold_after, now);
        if let Some(known) = self.ranges.get(&range_id) {
            let same_leader = known.last_leader == report.last_leader;
            report.leader_since = if same_leader { known.leader_since } else { Some(now) };
            if known.merging == report.merging {
                report.frozen_since = known.frozen_since;
            }
            let epoch = report.descriptor.epoch;
            if report.term < known.term || !epoch.at_least(known.descriptor.epoch) {
                return None;
            }
        }
        let descriptor = report.descriptor.clone();
        if descriptor.with_role(ReplicaRole::Learner).next().is_some() {
            self.with_learners.insert(range_id);
        } else {
            self.with_learners.remove(&range_id);
        }
        if self.ranges.get(&range_id).is_none_or(|known| known.leader != report.leader) {
            self.new_leaders.push(range_id);
        }
        self.range_changes.add_report(self.ranges.get(&range_id), &report);
        self.ranges.insert(range_id, report);
        Some(descriptor)
    }

    /// The last report of a range.
    pub fn range(&self, range_id: RangeId) -> Option<&ReportedRange> {
        self.ranges.get(&range_id)
    }

    /// The node that leads a range, unless its heartbeats have stopped.
    pub fn leader_of(&self, range_id: RangeId, now: MonotonicTime) -> Option<NodeId> {
        let leader = self.ranges.get(&range_id)?.leader?;
        let last_heartbeat_at = self.nodes.get(&leader)?.last_heartbeat_at;
        (now.since(last_heartbeat_at) < LEADER_STALE_AFTER).then_some(leader)
    }

    pub fn stats(&self, node_id: NodeId) -> NodeStats {
        self.nodes.get(&node_id).map(|node| node.stats).unwrap_or_default()
    }

    fn has_just_returned(&self, node_id: NodeId, now: MonotonicTime) -> bool {
        let returned_at = self.nodes.get(&node_id).and_then(|node| node.returned_at);
        returned_at.is_some_and(|at| now.since(at) < STEADY_AFTER)
    }

    /// A disk that hangs needs no comparison with the others.
    fn has_just_slowed(&self, node_id: NodeId, now: MonotonicTime) -> bool {
        let node = self.nodes.get(&node_id).filter(|node| node.stats.disk_sync < STALL_MAX);
        node.and_then(|node| node.slowed_at).is_some_and(|at| now.since(at) < SLOW_AFTER)
    }

    pub fn is_connected(&self, node_id: NodeId) -> bool {
        self.nodes.get(&node_id).is_some_and(|node| node.session.is_some())
    }

    /// True if the node's stream is open and its first heartbeat has been received.
    pub fn has_full_report(&self, node_id: NodeId) -> bool {
        self.nodes
            .get(&node_id)
            .is_some_and(|node| node.session.is_some() && node.full_report_received)
    }

    /// The number of ranges with a replica on the node, in the stored or in a newer reported descriptor.
    pub fn count_replicas_on(&self, state: &State, node_id: NodeId) -> usize {
        let has_replica = |range: &RangeDescriptor| range.replica_on(node_id).is_some();
        let on_node = state.ranges().filter(|stored| {
            let reported = self.range(stored.range_id).map(|reported| &reported.descriptor);
            // The stored descriptor is updated soon; the replica is gone once neither has it.
            has_replica(stored)
                || reported.is_some_and(|it| it.epoch.newer_than(stored.epoch) && has_replica(it))
        });
        on_node.count()
    }

    pub fn liveness(&self, node_id: NodeId, now: MonotonicTime, dead_after: Duration) -> Liveness {
        let last_heartbeat_at =
            self.nodes.get(&node_id).map_or(self.since, |node| node.last_heartbeat_at);
        match now.since(last_heartbeat_at) {
            silence if silence < SUSPECT_AFTER => Liveness::Up,
            silence if silence < dead_after => Liveness::Suspect,
            _ => Liveness::Down,
        }
    }

    /// Removes ranges that no longer exist, among at most `count_max` from the id `first` on. Returns the next id.
    pub fn retain_ranges(
        &mut self,
        state: &State,
        first: RangeId,
        count_max: usize,
        now: MonotonicTime,
    ) -> Option<RangeId> {
        let mut ranges = self.ranges.range(first..);
        let is_gone = |(range_id, range): &(&RangeId, &ReportedRange)| {
            state.range(**range_id).is_none()
                && now.since(range.reported_at) >= UNSTORED_RANGE_KEPT_FOR
        };
        let page = ranges.by_ref().take(count_max);
        let gone: Vec<RangeId> = page.filter(is_gone).map(|(range_id, _)| *range_id).collect();
        let next = ranges.next().map(|(range_id, _)| *range_id);
        for range_id in &gone {
            self.ranges.remove(range_id);
            self.with_learners.remove(range_id);
        }
        next
    }
}

fn reported_range(node_id: NodeId, report: &wire::RangeReport) -> Result<ReportedRange, Malformed> {
    let ids = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect();
    let range = report.range.as_ref().ok_or(Malformed("range report without a range"))?;
    let descriptor: RangeDescriptor = range.try_into()?;
    let load = report.load.as_ref().map(|it| load::range_load(it, &descriptor.span));
    Ok(ReportedRange {
        descriptor,
        leader: Some(node_id),
        term: report.term,
        size_bytes: report.size_bytes,
        caught_up: ids(&report.caught_up_replica_ids),
        down: ids(&report.down_replica_ids),
        needs_snapshot: report.needs_snapshot,
        reads_per_second: report.reads_per_second,
        writes_per_second: report.writes_per_second,
        bytes_written_per_second: report.bytes_written_per_second,
        load_splittable: report.load_splittable,
        load: load.unwrap_or_default(),
        is_recently_written: report.is_recently_written,
        merging: report.merging.map(|intent| PendingMerge {
            left_range_id: RangeId(intent.left_range_id),
            left_version: intent.left_version,
        }),
        last_leader: Some(node_id),
        ..ReportedRange::default()
    })
}

#[cfg(test)]
mod tests;
