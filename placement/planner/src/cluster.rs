//! The nodes with their replica, leader and load counts, which are kept up to date while a plan is built.

use crate::{ClusterView, Liveness, NodeView, Policy, RangeView};
use rangedb_types::slow_disk::is_clearly_slower;
use rangedb_types::{DiskSpace, DiskState, NodeId, Replica, ReplicaRole, Tier};
use std::collections::HashMap;

/// A disk fuller than this receives no replicas for balancing: it would soon have to give them away again.
pub(crate) const BALANCING_FILL_PERCENT_MAX: u64 = 75;

/// The region, zone and rack of a node as numbers. Equal numbers mean the same place, including the outer levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Locality {
    region: u32,
    zone: u32,
    rack: u32,
}

/// How many other replicas are in the same region, zone and rack: fewer is better, the region counts most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LocalityOverlap {
    region: usize,
    zone: usize,
    rack: usize,
}

impl Locality {
    pub(crate) fn overlap_with(self, others: impl Iterator<Item = Self>) -> LocalityOverlap {
        let mut overlap = LocalityOverlap::default();
        for other in others {
            overlap.region += usize::from(other.region == self.region);
            overlap.zone += usize::from(other.zone == self.zone);
            overlap.rack += usize::from(other.rack == self.rack);
        }
        overlap
    }
}

/// The nodes among which leaders and load are balanced.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LeaderGroup {
    pub(crate) tier: Tier,
    pub(crate) preferred: bool,
}

/// A node with its counts after all moves in progress and all operators of this plan.
pub(crate) struct Node<'a> {
    pub(crate) view: &'a NodeView,
    pub(crate) locality: Locality,
    /// Orders nodes that are otherwise equal.
    pub(crate) tie_breaker: u64,
    /// Its replicas that are balanced by count.
    pub(crate) replicas: usize,
    /// The size of its other replicas.
    pub(crate) bytes: u64,
    pub(crate) leaders: usize,
    pub(crate) requests: u64,
    pub(crate) incoming_bytes: u64,
    /// Its disk is much slower than the median disk of its tier, or it is starved while another node of the tier is not.
    pub(crate) is_slow: bool,
    /// Its disk is full, while some other node's disk is not.
    pub(crate) is_full: bool,
    /// More gateways can call another node that may lead.
    pub(crate) is_unreached: bool,
}

impl Node<'_> {
    pub(crate) const fn group(&self) -> LeaderGroup {
        LeaderGroup { tier: self.view.tier, preferred: self.view.preferred }
    }

    pub(crate) fn is_up(&self) -> bool {
        self.view.liveness == Liveness::Up
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.view.liveness == Liveness::Down
    }

    pub(crate) fn may_lead(&self) -> bool {
        self.is_fit_to_lead() && !self.is_unreached
    }

    /// True if the node itself is in order, whether or not all gateways can call it.
    pub(crate) fn is_fit_to_lead(&self) -> bool {
        self.is_up()
            && !self.view.draining
            && !self.view.catching_up
            && !self.is_slow
            && !self.is_full
    }

    /// True if the node may receive new replicas.
    pub(crate) fn can_receive_replicas(&self) -> bool {
        self.is_up()
            && self.view.accepts_replicas
            && !self.view.draining
            && self.disk() < DiskState::Tight
    }

    /// The state of the disk after all replicas on their way to it have arrived.
    pub(crate) fn disk(&self) -> DiskState {
        self.view.disk.max(DiskState::of(self.space()))
    }

    /// True if replicas have to leave this disk for lack of space.
    pub(crate) fn is_low_on_space(&self) -> bool {
        self.disk() >= DiskState::Low
    }

    /// True if the node may receive replicas for balancing.
    pub(crate) fn has_room_for_balancing(&self) -> bool {
        self.has_room_for_load() && self.used_percent() <= BALANCING_FILL_PERCENT_MAX
    }

    /// True if the disk is not about to give replicas away. The relief of a busy node is worth more space than even counts.
    pub(crate) fn has_room_for_load(&self) -> bool {
        let space = self.space();
        !self.is_low_on_space() && (space.size_bytes == 0 || space.free_bytes >= self.line_bytes())
    }

    /// The bytes that the node may receive for load.
    pub(crate) fn room_for_load_bytes(&self) -> u64 {
        let space = self.space();
        if space.size_bytes == 0 {
            return u64::MAX;
        }
        space.free_bytes.saturating_sub(self.line_bytes())
    }

    /// The bytes that the node may receive for balancing.
    pub(crate) fn room_bytes(&self) -> u64 {
        let space = self.space();
        if !self.can_receive_replicas() || !self.has_room_for_balancing() {
            return 0;
        }
        if space.size_bytes == 0 {
            return u64::MAX;
        }
        let kept = space.size_bytes / 100 * (100 - BALANCING_FILL_PERCENT_MAX);
        space.free_bytes.saturating_sub(kept.max(self.line_bytes()))
    }

    /// The bytes that have to leave until the disk is no longer about to give replicas away.
    pub(crate) fn excess_bytes(&self) -> u64 {
        self.line_bytes().saturating_sub(self.space().free_bytes)
    }

    /// With less free space than this, the disk is about to give replicas away.
    fn line_bytes(&self) -> u64 {
        self.space().threshold_bytes(DiskState::Low) / 4 * 5
    }

    fn space(&self) -> DiskSpace {
        let free_bytes = self.view.available_bytes.saturating_sub(self.incoming_bytes);
        DiskSpace { size_bytes: self.view.capacity_bytes, free_bytes }
    }

    /// True if the node counts in an even distribution, now or when it is back.
    pub(crate) fn takes_part_in_balancing(&self) -> bool {
        !self.is_lost() && self.view.accepts_replicas && !self.view.draining
    }

    /// Fill level of the disk; 0 if unknown.
    pub(crate) fn used_percent(&self) -> u64 {
        let capacity = self.view.capacity_bytes;
        if capacity == 0 {
            return 0;
        }
        let used = capacity.saturating_sub(self.view.available_bytes);
        let percent =
            u128::from(used.saturating_add(self.incoming_bytes)) * 100 / u128::from(capacity);
        u64::try_from(percent).unwrap_or(u64::MAX)
    }
}

/// Compares each disk with the median one. If all disks are slow, moving leaders does not help.
fn mark_slow(nodes: &mut [Node<'_>], tier: Tier) {
    let of_tier = nodes.iter().filter(|node| node.view.tier == tier);
    let known = of_tier.filter(|node| node.is_up() && !node.view.disk_sync.is_zero());
    let mut times: Vec<_> = known.map(|node| node.view.disk_sync).collect();
    times.sort_unstable();
    // Of two disks, the faster one is the median.
    let Some(middle) = times.len().checked_sub(1).map(|last| times[last / 2]) else { return };
    for node in nodes.iter_mut().filter(|node| node.view.tier == tier) {
        node.is_slow = is_clearly_slower(node.view.disk_sync, middle);
    }
}

/// If all nodes are starved, moving leaders does not help.
fn mark_starved(nodes: &mut [Node<'_>], tier: Tier) {
    if nodes.iter().any(|node| node.view.tier == tier && node.is_up() && !node.view.is_starved) {
        for node in nodes.iter_mut().filter(|node| node.view.tier == tier) {
            node.is_slow |= node.view.is_starved;
        }
    }
}

/// If all disks are full, moving leaders does not help.
fn mark_full(nodes: &mut [Node<'_>]) {
    let is_full = |node: &Node<'_>| node.view.disk >= DiskState::Full;
    if nodes.iter().any(|node| node.is_up() && !is_full(node)) {
        nodes.iter_mut().for_each(|node| node.is_full = is_full(node));
    }
}

/// Compares only with nodes that may lead, so that this rule never excludes the last of them.
fn mark_unreached(nodes: &mut [Node<'_>]) {
    let candidates = nodes.iter().filter(|node| node.may_lead());
    if let Some(fewest) = candidates.map(|node| node.view.unreached_by_gateways).min() {
        nodes.iter_mut().for_each(|it| it.is_unreached = it.view.unreached_by_gateways > fewest);
    }
}

/// All nodes, ordered by id.
pub(crate) struct Cluster<'a> {
    pub(crate) nodes: Vec<Node<'a>>,
    /// True if the nodes are not all in the same locality.
    pub(crate) has_localities: bool,
    has_hot_nodes: bool,
    pub(crate) has_cold_nodes: bool,
    /// Determines whether a replica counts as one, or by its bytes. It must be set before replicas are counted.
    pub(crate) policy: Policy,
}

impl<'a> Cluster<'a> {
    /// Counts leaders and their load. Replicas are counted by the caller, which knows which of them stay.
    pub(crate) fn of(view: &'a ClusterView, seed: u64) -> Self {
        let mut names = HashMap::new();
        let mut nodes: Vec<_> = view
            .nodes
            .iter()
            .map(|node| Node {
                view: node,
                locality: locality(&mut names, node),
                tie_breaker: mix(seed ^ node.node_id.get()),
                replicas: 0,
                bytes: 0,
                leaders: 0,
                requests: 0,
                incoming_bytes: 0,
                is_slow: false,
                is_full: false,
                is_unreached: false,
            })
            .collect();
        for tier in Tier::ALL {
            mark_slow(&mut nodes, tier);
            mark_starved(&mut nodes, tier);
        }
        mark_full(&mut nodes);
        mark_unreached(&mut nodes);
        nodes.sort_unstable_by_key(|node| node.view.node_id);
        let has_localities = nodes.windows(2).any(|pair| pair[0].locality != pair[1].locality);
        let [has_hot_nodes, has_cold_nodes] =
            Tier::ALL.map(|tier| nodes.iter().any(|node| node.view.tier == tier));
        let mut cluster = Self {
            nodes,
            has_localities,
            has_hot_nodes,
            has_cold_nodes,
            policy: Policy::default(),
        };
        for range in &view.ranges {
            if let Some(leader) = range.leader.and_then(|node_id| cluster.get_mut(node_id)) {
                leader.leaders += 1;
                leader.requests = leader.requests.saturating_add(range.requests());
            }
        }
        cluster
    }

    pub(crate) fn index(&self, node_id: NodeId) -> Option<usize> {
        self.nodes.binary_search_by_key(&node_id, |node| node.view.node_id).ok()
    }

    pub(crate) fn get(&self, node_id: NodeId) -> Option<&Node<'a>> {
        self.index(node_id).map(|index| &self.nodes[index])
    }

    pub(crate) fn get_mut(&mut self, node_id: NodeId) -> Option<&mut Node<'a>> {
        self.index(node_id).map(|index| &mut self.nodes[index])
    }

    pub(crate) fn in_tier(&self, tier: Tier) -> impl Iterator<Item = &Node<'a>> {
        self.nodes.iter().filter(move |node| node.view.tier == tier)
    }

    pub(crate) fn in_group(&self, group: LeaderGroup) -> impl Iterator<Item = &Node<'a>> {
        self.nodes.iter().filter(move |node| node.group() == group)
    }

    pub(crate) fn is_preferred(&self, node_id: NodeId) -> bool {
        self.get(node_id).is_some_and(|node| node.view.preferred)
    }

    /// The tier that the replicas of a range belong on.
    pub(crate) fn tier_of(&self, range: &RangeView) -> Tier {
        if self.has_cold_nodes && !self.has_hot_nodes {
            return Tier::Cold;
        }
        range.tier.unwrap_or_else(|| {
            let replicas = range.descriptor.replicas.iter();
            let voters = replicas
                .filter(|it| matches!(it.role, ReplicaRole::Voter | ReplicaRole::IncomingVoter));
            let hot = voters.clone().filter(|it| !self.is_in_tier(it.node_id, Tier::Cold));
            if 2 * hot.count() < voters.count() { Tier::Cold } else { Tier::Hot }
        })
    }

    pub(crate) fn is_in_tier(&self, node_id: NodeId, tier: Tier) -> bool {
        self.get(node_id).is_some_and(|node| node.view.tier == tier)
    }

    /// True if the node is not in the tier of the range.
    pub(crate) fn is_misplaced(&self, range: &RangeView, node: &Node<'_>) -> bool {
        node.view.tier != self.tier_of(range)
    }

    /// True for a cold node and a hot range.
    pub(crate) fn is_too_cold(&self, range: &RangeView, node: &Node<'_>) -> bool {
        node.view.tier == Tier::Cold && self.is_misplaced(range, node)
    }

    pub(crate) fn has_misplaced_replica(&self, range: &RangeView) -> bool {
        let tier = self.tier_of(range);
        let mut nodes = range.descriptor.replicas.iter().filter_map(|it| self.get(it.node_id));
        nodes.any(|node| node.view.tier != tier)
    }

    /// True if the node is down for good, or unknown.
    pub(crate) fn is_lost(&self, node_id: NodeId) -> bool {
        self.get(node_id).is_none_or(Node::is_lost)
    }

    pub(crate) fn is_draining(&self, node_id: NodeId) -> bool {
        self.get(node_id).is_some_and(|node| node.view.draining)
    }

    /// True if the replica has caught up, the leader reaches it, and its node is not lost.
    pub(crate) fn is_healthy(&self, range: &RangeView, replica: &Replica) -> bool {
        range.caught_up.contains(&replica.replica_id)
            && !range.down.contains(&replica.replica_id)
            && !self.is_lost(replica.node_id)
    }

    /// True if the replica is healthy and its node may lead.
    pub(crate) fn could_lead(&self, range: &RangeView, replica: &Replica) -> bool {
        self.is_healthy(range, replica) && self.get(replica.node_id).is_some_and(Node::may_lead)
    }

    /// The share of its leader's node that a range takes; 0 if unknown.
    pub(crate) fn leader_permille(&self, range: &RangeView) -> u64 {
        let leader = range.leader.filter(|_| range.load.leader_micros > 0);
        let capacity =
            leader.and_then(|it| self.get(it)?.view.load).map_or(0, |it| it.capacity_micros);
        range.load.leader_micros.saturating_mul(1_000).checked_div(capacity).unwrap_or(0)
    }

    /// Counts a leadership transfer of this plan.
    pub(crate) fn move_leader(&mut self, range: &RangeView, to: NodeId) {
        let requests = range.requests();
        if let Some(from) = range.leader.and_then(|node_id| self.get_mut(node_id)) {
            from.leaders = from.leaders.saturating_sub(1);
            from.requests = from.requests.saturating_sub(requests);
        }
        if let Some(to) = self.get_mut(to) {
            to.leaders += 1;
            to.requests = to.requests.saturating_add(requests);
        }
    }

    /// Counts a replica that has its data.
    pub(crate) fn count_replica(&mut self, range: &RangeView, on: NodeId) {
        let weight = self.policy.weight(range);
        let Some(node) = self.get_mut(on) else { return };
        match weight {
            Some(bytes) => node.bytes = node.bytes.saturating_add(bytes),
            None => node.replicas += 1,
        }
    }

    /// Counts an added replica.
    pub(crate) fn add_replica(&mut self, range: &RangeView, to: NodeId) {
        self.count_replica(range, to);
        if let Some(node) = self.get_mut(to) {
            let bytes = range.size_bytes.unwrap_or(0);
            node.incoming_bytes = node.incoming_bytes.saturating_add(bytes);
        }
    }

    /// Counts a removed replica.
    pub(crate) fn remove_replica(&mut self, range: &RangeView, from: NodeId) {
        let weight = self.policy.weight(range);
        let Some(node) = self.get_mut(from) else { return };
        match weight {
            Some(bytes) => node.bytes = node.bytes.saturating_sub(bytes),
            None => node.replicas = node.replicas.saturating_sub(1),
        }
    }
}

fn locality<'a>(names: &mut HashMap<[&'a str; 3], u32>, node: &'a NodeView) -> Locality {
    let mut number = |name: [&'a str; 3]| {
        let next = u32::try_from(names.len()).expect("fewer localities than 2^32");
        *names.entry(name).or_insert(next)
    };
    // No label contains the separator, so outer and inner names cannot be confused.
    Locality {
        region: number([&node.region, "\0", "\0"]),
        zone: number([&node.region, &node.zone, "\0"]),
        rack: number([&node.region, &node.zone, &node.rack]),
    }
}

/// Orders equal nodes differently for each seed: the finaliser of SplitMix64 (Steele, Lea, Flood 2014).
const fn mix(bits: u64) -> u64 {
    let bits = bits.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}
