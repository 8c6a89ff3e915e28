//! Selects small neighbours to merge, says which ranges may be one, and finds the merges that have started.

use crate::cluster::Cluster;
use crate::goal::PlacedBy;
use crate::{ClusterView, Policy, RangeView};
use rangedb_types::{NodeId, ReplicaRole};
use std::collections::{BTreeMap, BTreeSet};

/// The combined load of both ranges must be below the split threshold divided by this.
const LOAD_DIVISOR: u64 = 4;
/// Together they must also take less than this share of a node, far less than a range that is split for its work.
const USE_PERMILLE_MAX: u64 = 100;

/// Pairs of neighbours, as indices into the view. No range is in two of them.
#[derive(Default)]
pub(crate) struct MergePairs {
    /// Left and right range of the merges in preparation, in ascending order.
    planned: Vec<(usize, usize)>,
    /// Frozen right ranges, each after the left range that it is frozen for, if that still exists.
    frozen: Vec<(Option<usize>, usize)>,
    /// Both ranges of every started merge.
    merging_ranges: BTreeSet<usize>,
}

impl MergePairs {
    pub(crate) fn of(
        view: &ClusterView,
        cluster: &Cluster<'_>,
        policy: &Policy,
        placed_by: &[PlacedBy<'_>],
        destinations: &BTreeMap<usize, Vec<NodeId>>,
    ) -> Self {
        let mut pairs = Self::default();
        for (index, range) in view.ranges.iter().enumerate() {
            let Some(intent) = range.merging else { continue };
            let left = index
                .checked_sub(1)
                .filter(|left| view.ranges[*left].descriptor.range_id == intent.left_range_id);
            pairs.merging_ranges.insert(index);
            pairs.merging_ranges.extend(left);
            pairs.frozen.push((left, index));
        }
        let mut left = 0;
        while left + 1 < view.ranges.len() && pairs.count() < policy.merges_max {
            let right = left + 1;
            let is_free = |it| !pairs.merging_ranges.contains(it) && !destinations.contains_key(it);
            let free = is_free(&left) && is_free(&right);
            let (first, second) = (&view.ranges[left], &view.ranges[right]);
            let is_wanted = || match (placed_by[left], placed_by[right]) {
                (PlacedBy::Goal(goal), _) => goal.is_met_by(first) && goal.is_met_by(second),
                (_, PlacedBy::Goal(_)) => false,
                // No layout would merge them, and their use is no reason for a bound.
                _ if !policy.layouts_change_bounds => have_low_load(first, second, policy),
                (PlacedBy::Count, PlacedBy::Count) => {
                    let [left, right] = [first, second].map(|it| cluster.leader_permille(it));
                    left.saturating_add(right) < USE_PERMILLE_MAX
                        && have_low_load(first, second, policy)
                }
                _ => false,
            };
            // Pieces that are parted on purpose are larger together than one piece.
            let bytes =
                first.size_bytes.unwrap_or(0).saturating_add(second.size_bytes.unwrap_or(0));
            let are_small = are_small(first, second, policy)
                && (policy.piece_bytes == 0 || bytes <= policy.piece_bytes);
            if free && are_small && may_join(first, second, cluster, policy) && is_wanted() {
                pairs.planned.push((left, right));
                left += 1;
            }
            left += 1;
        }
        pairs
    }

    /// The number of merges that are in preparation or have started.
    pub(crate) fn count(&self) -> usize {
        self.planned.len() + self.frozen.len()
    }

    /// The left neighbour that this range is to be merged into.
    pub(crate) fn left_of(&self, right: usize) -> Option<usize> {
        let at = self.planned.binary_search_by_key(&right, |(_, right)| *right).ok()?;
        Some(self.planned[at].0)
    }

    /// True for both ranges of a merge that has started.
    pub(crate) fn is_merging(&self, index: usize) -> bool {
        self.merging_ranges.contains(&index)
    }

    /// Left and right range of every merge in preparation.
    pub(crate) fn planned(&self) -> Vec<(usize, usize)> {
        self.planned.clone()
    }

    /// Left range, if it exists, and right range of every merge that has started.
    pub(crate) fn started(&self) -> Vec<(Option<usize>, usize)> {
        self.frozen.clone()
    }
}

/// True if the range is one of two neighbours on the same nodes that may be merged as soon as both have reported. A
/// range that has just moved to its neighbour has no known leader or size for a moment, and balancing must not part
/// the two again.
pub(crate) fn awaits_report(view: &ClusterView, policy: &Policy, index: usize) -> bool {
    let neighbours = &view.ranges[index.saturating_sub(1)..view.ranges.len().min(index + 2)];
    neighbours.windows(2).any(|pair| {
        let largest = pair.iter().filter_map(|range| range.size_bytes).max();
        pair.iter().any(|range| range.leader.is_none() || range.size_bytes.is_none())
            && !pair.iter().any(|range| range.kept_apart)
            && largest.is_some_and(|bytes| bytes < policy.merge_size_bytes)
            && missing_nodes(&pair[0], &pair[1]).next().is_none()
    })
}

/// True if nothing but their load could keep two ranges apart.
pub(crate) fn may_join(
    left: &RangeView,
    right: &RangeView,
    cluster: &Cluster<'_>,
    policy: &Policy,
) -> bool {
    let sizes = left.size_bytes.zip(right.size_bytes);
    let bytes_max = join_bytes_max(policy, left);
    let fits = |(left, right): (u64, u64)| left.saturating_add(right) <= bytes_max;
    (if policy.merges_any_size { sizes.is_some_and(fits) } else { are_small(left, right, policy) })
        && ![left, right].iter().any(|range| range.kept_apart)
        && !left.needs_snapshot
        // The copy that brings it to its neighbour must not end the pair, or balancing would move the neighbour away.
        && !(right.needs_snapshot && are_colocated(left, right))
        && !has_required_bound(left, right)
        && left.leader.is_some()
        && right.leader.is_some()
        && left.adjoins(right)
        && share_tier(left, right, cluster)
        && can_be_colocated(left, right, cluster)
}

/// The largest result of a merge with this range. It must grow by a third before it is split again.
pub(crate) fn join_bytes_max(policy: &Policy, range: &RangeView) -> u64 {
    policy.split_size_of(range) / 4 * 3
}

/// True if both belong on one tier, and the merge would move no replica off it.
fn share_tier(left: &RangeView, right: &RangeView, cluster: &Cluster<'_>) -> bool {
    !cluster.has_cold_nodes
        || (cluster.tier_of(left) == cluster.tier_of(right)
            && (are_colocated(left, right) || !cluster.has_misplaced_replica(left)))
}

/// True if a bound must exist between the two ranges or inside them: the result would be split again.
const fn has_required_bound(left: &RangeView, right: &RangeView) -> bool {
    right.start_pinned || left.required_split.is_some() || right.required_split.is_some()
}

/// Each is small, and the result would not be split again soon. A range of unknown size is not small.
fn are_small(left: &RangeView, right: &RangeView, policy: &Policy) -> bool {
    let (Some(left), Some(right)) = (left.size_bytes, right.size_bytes) else { return false };
    left.max(right) < policy.merge_size_bytes
        && left.saturating_add(right) <= policy.split_size_bytes / 2
}

fn have_low_load(left: &RangeView, right: &RangeView, policy: &Policy) -> bool {
    let written = left.bytes_written_per_second.saturating_add(right.bytes_written_per_second);
    has_low_rates(left.requests().saturating_add(right.requests()), written, policy)
}

/// True if a range with these rates is far from being split for them.
pub(crate) fn has_low_rates(requests: u64, bytes_written: u64, policy: &Policy) -> bool {
    let is_low =
        |load: u64, threshold: u64| threshold == 0 || load < threshold.div_ceil(LOAD_DIVISOR);
    is_low(requests, policy.split_requests_per_second)
        && is_low(bytes_written, policy.split_bytes_per_second)
}

/// True if the replicas of the right range are on the nodes of the left one, or can be moved there.
fn can_be_colocated(left: &RangeView, right: &RangeView, cluster: &Cluster<'_>) -> bool {
    let is_stable = |range: &RangeView| {
        range.descriptor.replicas.iter().all(|replica| {
            cluster.get(replica.node_id).is_some_and(|node| node.is_up() && !node.view.draining)
        })
    };
    if left.descriptor.is_joint() || !is_stable(left) || !is_stable(right) {
        return false;
    }
    if are_colocated(left, right) {
        return true;
    }
    let voters = |range: &RangeView| range.descriptor.with_role(ReplicaRole::Voter).count();
    voters(left) == left.descriptor.replicas.len()
        && (right.descriptor.is_joint() || voters(right) >= voters(left))
        && missing_nodes(left, right).all(|node_id| {
            cluster.get(node_id).is_some_and(|node| node.can_receive_replicas())
                && !right.avoided_nodes.contains_key(&node_id)
        })
}

/// Nodes that have a replica of the left range and none of the right one.
pub(crate) fn missing_nodes<'a>(
    left: &'a RangeView,
    right: &'a RangeView,
) -> impl Iterator<Item = NodeId> + 'a {
    left.descriptor
        .replicas
        .iter()
        .map(|replica| replica.node_id)
        .filter(|node_id| right.descriptor.replica_on(*node_id).is_none())
}

/// True if both ranges have replicas on the same nodes, in the same roles.
pub(crate) fn are_colocated(left: &RangeView, right: &RangeView) -> bool {
    let (left, right) = (&left.descriptor, &right.descriptor);
    left.replicas.len() == right.replicas.len()
        && left.replicas.iter().all(|replica| {
            right.replica_on(replica.node_id).is_some_and(|other| other.role == replica.role)
        })
}
