//! The planner's input: the state of nodes and ranges, and the policy.

use crate::measures::{NodeLoad, RangeLoad};
use rangedb_types::{DiskState, NodeId, RangeDescriptor, RangeId, ReplicaId, ReplicaRole, Tier};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The most pieces of one cut. By default a range is split before it needs more.
pub(crate) const PIECES_MAX: u64 = 256;
/// A range below one in so many parts of a piece is small.
const SMALL_DIVISOR: u64 = 4;

/// Whether a node sends heartbeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Liveness {
    #[default]
    Up,
    /// Missed several heartbeats, or other nodes cannot reach it: it gets no new replicas and keeps those it has.
    Suspect,
    /// Has sent no heartbeat for so long that its replicas count as lost.
    Down,
}

/// A storage node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeView {
    pub node_id: NodeId,
    pub liveness: Liveness,
    /// Its replicas and leaderships move to other nodes.
    pub draining: bool,
    /// False if an administrator excluded it from new replicas.
    pub accepts_replicas: bool,
    /// Has just restarted and is behind: it gets no leaderships yet.
    pub catching_up: bool,
    /// The number of gateways that cannot call it. It gets no leaderships while another node has a lower number.
    pub unreached_by_gateways: usize,
    /// That has lasted for seconds, so the node also loses its leaderships to such a node.
    pub is_unreached_for_long: bool,
    /// It is in the region that is preferred for leaders.
    pub preferred: bool,
    /// It is preferred, but was away a moment ago: no leaderships come from other regions yet.
    pub just_returned: bool,
    pub region: String,
    pub zone: String,
    pub rack: String,
    pub tier: Tier,
    /// Size of the disk; 0 if unknown.
    pub capacity_bytes: u64,
    /// Free space; meaningless while the capacity is unknown.
    pub available_bytes: u64,
    /// Recent time to sync a write; zero if unknown.
    pub disk_sync: Duration,
    /// Its disk was much faster a moment ago, so the other nodes may not have measured yet that theirs are as slow. It
    /// keeps its leaderships meanwhile.
    pub just_slowed: bool,
    /// It gets, or lately got, much less processor time than most nodes. That counts like a slow disk.
    pub is_starved: bool,
    /// The state of the disk as the node reports it; replicas on their way to it are not counted.
    pub disk: DiskState,
    /// Why the node is not up, and the consequence, as the rest of a sentence that begins with the node; empty if
    /// unknown.
    pub problem: String,
    /// `None` if it has not measured yet, or its release does not.
    pub load: Option<NodeLoad>,
    /// Placement's leader runs in the same process, or on the same host.
    pub is_beside_placement: bool,
    /// Placement's leader runs in the same region and zone.
    pub is_in_placement_zone: bool,
}

impl NodeView {
    /// A node that is up and empty, with unknown locality and disk.
    pub fn new(node_id: NodeId) -> Self {
        Self { node_id, accepts_replicas: true, ..Self::default() }
    }
}

/// The merge that a range is frozen for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingMerge {
    /// The left neighbour, which absorbs the frozen range.
    pub left_range_id: RangeId,
    /// The left range's version when the merge started; once the version is higher, the merge cannot happen.
    pub left_version: u64,
}

/// A range as its leader last reported it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeView {
    /// The newest known descriptor.
    pub descriptor: RangeDescriptor,
    /// The node of the leader; `None` if no leader reported lately.
    pub leader: Option<NodeId>,
    /// Replicas that hold a snapshot and are at most a few entries behind, including the leader's.
    pub caught_up: BTreeSet<ReplicaId>,
    /// Replicas that the leader cannot reach.
    pub down: BTreeSet<ReplicaId>,
    /// A follower that the leader reaches needs a snapshot, or is receiving one.
    pub needs_snapshot: bool,
    /// `None` until the leader has measured and reported it; an empty range has 0.
    pub size_bytes: Option<u64>,
    pub reads_per_second: u64,
    pub writes_per_second: u64,
    pub bytes_written_per_second: u64,
    /// Zero until the present leader has measured it, and if its release does not.
    pub load: RangeLoad,
    /// A client has written to it in the last minutes, under whichever leader.
    pub is_recently_written: bool,
    /// The leader has found a key that splits the load in half.
    pub load_splittable: bool,
    /// Set while the range is frozen for a merge into its left neighbour.
    pub merging: Option<PendingMerge>,
    /// How long it has been frozen; zero if it is not.
    pub frozen_for: Duration,
    /// Learners whose copy failed, with the reason: they are removed and replaced.
    pub failed_learners: BTreeMap<ReplicaId, String>,
    /// Nodes where a copy failed lately, with the reason: they get no replica of this range for now.
    pub avoided_nodes: BTreeMap<NodeId, String>,
    /// Avoided nodes that may be tried again if no other node can receive a missing replica.
    pub retriable_nodes: BTreeSet<NodeId>,
    /// The leader changed recently: it is not moved again yet, unless its node is lost or draining.
    pub leader_cooldown: bool,
    /// An administrator chose the leader recently: it is not moved for balancing.
    pub leader_pinned: bool,
    /// A key inside the range at which it must be split, whatever its size: a damaged span, an etcd store, or a key space
    /// with a byte limit, a tier or a history begins or ends there.
    pub required_split: Option<Vec<u8>>,
    /// A damaged span begins or ends inside the range, so a repair waits for its required splits.
    pub splits_for_damage: bool,
    /// The range begins at such a key: it is not merged into its left neighbour.
    pub start_pinned: bool,
    /// It is merged with neither neighbour for now: it was split on purpose, or a job is still to move it.
    pub kept_apart: bool,
    /// It keeps the default size of small ranges, also where others grow large.
    pub stays_small: bool,
    /// The tier that its replicas belong on; `None`: that of most of its voters.
    pub tier: Option<Tier>,
}

impl RangeView {
    /// A range of which only the descriptor is known.
    pub fn new(descriptor: RangeDescriptor) -> Self {
        Self { descriptor, ..Self::default() }
    }

    /// True while a merge, a change of voters or the copy for a learner is in progress.
    pub fn is_in_motion(&self) -> bool {
        let mut learners = self.descriptor.with_role(ReplicaRole::Learner);
        self.merging.is_some()
            || self.descriptor.is_joint()
            || learners.any(|learner| !self.caught_up.contains(&learner.replica_id))
    }

    /// The nodes of its replicas.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> + Clone {
        self.descriptor.replicas.iter().map(|replica| replica.node_id)
    }

    /// True if the other range begins where this one ends.
    pub(crate) fn adjoins(&self, right: &Self) -> bool {
        let end = &self.descriptor.span.end;
        !end.is_empty() && *end == right.descriptor.span.start
    }

    /// True if leadership must not move for balancing or because of a slow disk.
    pub(crate) const fn keeps_leader(&self) -> bool {
        self.leader_cooldown || self.leader_pinned
    }

    /// Requests a second.
    pub(crate) const fn requests(&self) -> u64 {
        self.reads_per_second.saturating_add(self.writes_per_second)
    }
}

/// The complete input of a plan, but for the policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterView {
    /// In any order, each once. Replicas on nodes that are not listed count as lost.
    pub nodes: Vec<NodeView>,
    /// Ordered by key, so that neighbours are adjacent.
    pub ranges: Vec<RangeView>,
}

/// Limits and thresholds set by administrators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    pub replication_factor: usize,
    /// Maximum number of new replicas that one node sends or receives at the same time.
    pub moves_per_node_max: usize,
    /// A range larger than this is split.
    pub split_size_bytes: u64,
    /// Neighbours that are both smaller than this are merged; 0 disables merges.
    pub merge_size_bytes: u64,
    /// Larger neighbours are merged too, if they are on the same nodes.
    pub merges_any_size: bool,
    /// The size of the pieces in which a large range moves; 0 where ranges stay small, and move whole.
    pub piece_bytes: u64,
    /// False if an administrator has forbidden splits by load.
    pub layouts_change_bounds: bool,
    /// A range with more requests per second is split, if a key is known that halves them; 0 disables this.
    pub split_requests_per_second: u64,
    /// The same for bytes written per second; 0 disables this.
    pub split_bytes_per_second: u64,
    /// Maximum number of splits at the same time.
    pub splits_max: usize,
    /// Maximum number of merges in preparation or in progress at the same time.
    pub merges_max: usize,
    /// How long a range may be frozen before its merge is aborted.
    pub merge_timeout: Duration,
}

impl Policy {
    /// The defaults where ranges may be large.
    pub fn with_pieces(piece_bytes: u64) -> Self {
        Self {
            split_size_bytes: piece_bytes * PIECES_MAX,
            merge_size_bytes: piece_bytes / SMALL_DIVISOR,
            merges_any_size: true,
            piece_bytes,
            split_requests_per_second: 0,
            split_bytes_per_second: 0,
            ..Self::default()
        }
    }

    /// The bytes of a range that is balanced by them; `None` if it is balanced by count, as small ones are.
    pub(crate) fn weight(&self, range: &RangeView) -> Option<u64> {
        range
            .size_bytes
            .filter(|it| self.piece_bytes > 0 && *it >= self.piece_bytes / SMALL_DIVISOR)
    }

    /// Nodes that differ by less than these bytes count as equally full where that keeps pieces together.
    pub(crate) const fn run_bytes(&self) -> u64 {
        self.piece_bytes * (PIECES_MAX / 2)
    }

    /// The size above which the range is split; 0 if there is none.
    pub(crate) fn split_size_of(&self, range: &RangeView) -> u64 {
        let limit = if range.stays_small { Self::default().split_size_bytes } else { u64::MAX };
        self.split_size_bytes.min(limit)
    }

    /// True if the range is cut into pieces before it is copied.
    pub fn is_large(&self, range: &RangeView) -> bool {
        let limit = self.piece_bytes + self.piece_bytes / 2;
        self.piece_bytes > 0 && range.size_bytes.is_some_and(|bytes| bytes > limit)
    }
}

/// The defaults where ranges stay small.
impl Default for Policy {
    fn default() -> Self {
        Self {
            replication_factor: 3,
            moves_per_node_max: 4,
            split_size_bytes: 256 << 20,
            merge_size_bytes: 64 << 20,
            merges_any_size: false,
            piece_bytes: 0,
            layouts_change_bounds: true,
            split_requests_per_second: 2_500,
            split_bytes_per_second: 16 << 20,
            splits_max: 16,
            merges_max: 8,
            merge_timeout: Duration::from_secs(10),
        }
    }
}
