//! The map of the ranges as JSON. Pure.
//!
//! Invariants: the size of the document does not grow with the number of ranges; a group has the worst condition of its
//! ranges, so that no fault is hidden.

use super::array;
use rangedb_diagnosis::{ClusterFacts, has_majority};
use rangedb_json::encode_base64;
use rangedb_proto::v1::RangeStatus;
use serde::Serialize;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// With more ranges than this, neighbours are combined.
const GROUPS_MAX: usize = 250;
/// With more ranges than this, a column is too narrow to show where in its range the load is.
const DETAILED_MAX: usize = 16;
/// Ranges that are also listed singly: those in the worst condition, then the busiest.
const NOTABLE_MAX: usize = 8;

/// From good to bad.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum RangeCondition {
    #[default]
    Healthy,
    Moving,
    ReplicaLags,
    ReplicaLost,
    NoLeader,
    NoMajority,
}

/// Neighbouring ranges, with the sums of their figures.
#[derive(Debug, Default, Serialize)]
struct RangeGroup {
    /// The position of the first range in key order.
    first: usize,
    count: usize,
    /// Of the first range.
    id: u64,
    start_base64: String,
    end_base64: String,
    condition: RangeCondition,
    size_bytes: u64,
    /// The ranges whose size is known.
    measured_ranges: u64,
    reads: u64,
    writes: u64,
    /// Keys in base64, each with the thousandths of the load before it. Only for a busy range among few.
    load_quantiles: Vec<(String, u32)>,
    /// By node: its replicas, and how many of them lead.
    replicas: BTreeMap<u64, (u32, u32)>,
}

/// The map of `count` ranges from the position `first` on. `lost`: the nodes that are down.
pub fn range_map_json(
    cluster: &ClusterFacts,
    lost: &BTreeSet<u64>,
    first: usize,
    count: usize,
) -> Value {
    let all = &cluster.ranges;
    // Merges may have removed the ranges that a page has zoomed into.
    let count = count.max(1).min(all.len());
    let first = first.min(all.len() - count);
    let moving: BTreeSet<u64> = cluster.status.operators.iter().map(|it| it.range_id).collect();
    let conditions: Vec<_> = all.iter().map(|range| condition(range, lost, &moving)).collect();
    let group = |from: usize, to: usize| {
        let quantiles = all[from].load_quantiles.iter().filter(|_| count <= DETAILED_MAX);
        RangeGroup {
            load_quantiles: quantiles
                .map(|it| (encode_base64(&it.key), it.left_permille))
                .collect(),
            ..RangeGroup::new(from, &all[from..to], &conditions[from..to])
        }
    };

    let (end, width) = (first + count, count.div_ceil(GROUPS_MAX).max(1));
    let groups =
        array((first..end).step_by(width), |from| json!(group(from, end.min(from + width))));
    let mut positions: Vec<usize> = (first..end).collect();
    positions.sort_by_key(|&at| {
        let load = all[at].reads_per_second + all[at].writes_per_second;
        Reverse((conditions[at], load, all[at].size_bytes))
    });
    positions.truncate(NOTABLE_MAX);
    let notable = array(positions, |at| json!(group(at, at + 1)));
    json!({
        "total": all.len(),
        "first": first,
        "count": count,
        "nodes": array(&cluster.status.nodes, |node| Value::from(node.node_id)),
        "lost_nodes": lost,
        "groups": groups,
        "notable": notable,
    })
}

fn condition(range: &RangeStatus, lost: &BTreeSet<u64>, moving: &BTreeSet<u64>) -> RangeCondition {
    if !has_majority(range, |node| !lost.contains(&node)) {
        RangeCondition::NoMajority
    } else if range.leader_node_id == 0 {
        RangeCondition::NoLeader
    } else if range.replicas.iter().any(|replica| lost.contains(&replica.node_id)) {
        RangeCondition::ReplicaLost
    } else if moving.contains(&range.range_id) {
        RangeCondition::Moving
    } else if range.lagging_node_ids.is_empty() {
        RangeCondition::Healthy
    } else {
        RangeCondition::ReplicaLags
    }
}

impl RangeGroup {
    /// `ranges` is not empty.
    fn new(first: usize, ranges: &[RangeStatus], conditions: &[RangeCondition]) -> Self {
        let mut group = Self {
            first,
            count: ranges.len(),
            id: ranges[0].range_id,
            start_base64: encode_base64(&ranges[0].start),
            end_base64: encode_base64(&ranges[ranges.len() - 1].end),
            condition: conditions.iter().copied().max().unwrap_or_default(),
            ..Self::default()
        };
        for range in ranges {
            group.size_bytes += range.size_bytes.unwrap_or_default();
            group.measured_ranges += u64::from(range.size_bytes.is_some());
            group.reads += range.reads_per_second;
            group.writes += range.writes_per_second;
            for replica in &range.replicas {
                let (replicas, leaders) = group.replicas.entry(replica.node_id).or_default();
                *replicas += 1;
                *leaders += u32::from(replica.node_id == range.leader_node_id);
            }
        }
        group
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::v1::{LoadQuantile, ReplicaStatus};

    fn range(range_id: u64, nodes: [u64; 3]) -> RangeStatus {
        let voter = |node_id| ReplicaStatus { node_id, replica_id: 1, role: "voter".to_owned() };
        let replicas = nodes.map(voter).to_vec();
        RangeStatus {
            range_id,
            leader_node_id: 1,
            size_bytes: Some(1),
            replicas,
            ..Default::default()
        }
    }

    #[test]
    fn one_stopped_range_among_many_is_shown_in_a_small_document() {
        let ranges =
            (0..10_001).map(|id| range(id, if id == 7777 { [1, 4, 5] } else { [1, 2, 3] }));
        let cluster = ClusterFacts { ranges: ranges.collect(), ..Default::default() };
        let map = range_map_json(&cluster, &[4, 5].into(), 0, usize::MAX);
        let groups = map["groups"].as_array().unwrap();
        assert!(groups.len() <= GROUPS_MAX);
        assert_eq!(groups.iter().map(|it| it["size_bytes"].as_u64().unwrap()).sum::<u64>(), 10_001);
        assert_eq!(groups.iter().filter(|it| it["condition"] == "no_majority").count(), 1);
        assert_eq!(map["notable"][0]["id"], 7777);
    }

    #[test]
    fn few_ranges_show_where_in_their_keys_the_load_is() {
        let busy = |id| RangeStatus {
            load_quantiles: vec![LoadQuantile { key: "k".into(), left_permille: 400 }],
            ..range(id, [1, 2, 3])
        };
        let cluster = ClusterFacts { ranges: (0..100).map(busy).collect(), ..Default::default() };
        for (count, expected) in [(1, json!([["aw==", 400]])), (100, json!([]))] {
            let map = range_map_json(&cluster, &BTreeSet::new(), 0, count);
            assert_eq!(map["groups"][0]["load_quantiles"], expected);
        }
    }

    #[test]
    fn a_window_beyond_the_last_range_moves_back() {
        let ranges = (0..10).map(|id| range(id, [1, 2, 3])).collect();
        let cluster = ClusterFacts { ranges, ..Default::default() };
        let map = range_map_json(&cluster, &BTreeSet::new(), usize::MAX, 4);
        assert_eq!((&map["first"], &map["groups"][3]["id"]), (&json!(6), &json!(9)));
        let empty = range_map_json(&ClusterFacts::default(), &BTreeSet::new(), 3, 0);
        assert_eq!(empty["groups"], json!([]));
    }
}
