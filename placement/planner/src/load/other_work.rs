//! Adds the work outside ranges to a model: that of gateways and of the oracle.
//!
//! Some clients call the gateways beside a range's replicas, so their work follows the range. Taken for fixed, it would
//! drive the range from node to node. Work that all nodes have alike favours no layout, and is left out.

use super::model::{Model, ModelNode};

/// So much of a node may be background work, or an error of measurement.
const TOLERANCE: f64 = 0.2;
/// Gateways do at most this multiple of a leader's work for the same requests, as for gets.
const GATEWAY_FACTOR_MAX: f64 = 4.0;
/// Below this multiple they are ignored.
const GATEWAY_FACTOR_MIN: f64 = 0.1;
/// With busy gateways, a follower's node counts with up to this share of the leader's work, also for
/// reads. Nine servers serve more gets from three ranges on disjoint groups than from nine leaders.
const FOLLOWER_SHARE: f64 = 0.5;
/// The share of the node beside placement's leader that is left to the oracle. It makes that node the last choice for
/// a busy leader, and is too small to drive away one that saves round trips there.
const ORACLE_RESERVE: f64 = 0.04;

pub(super) fn add(model: &mut Model<'_>) {
    let gateways: f64 =
        model.nodes.iter().map(|node| (other_use(node) - TOLERANCE).max(0.0) * node.capacity).sum();
    let led: f64 = model.nodes.iter().map(|node| node.led_work).sum();
    let ratio = gateways / led.max(1.0);
    model.has_busy_gateways = ratio >= GATEWAY_FACTOR_MIN;
    let follower_share = if model.has_busy_gateways { ratio.min(FOLLOWER_SHARE) } else { 0.0 };
    add_fixed(model);
    for source in &mut model.sources {
        let added = (follower_share * source.work.leader - source.work.follower).max(0.0);
        source.work.follower += added;
        source.nodes[1..].iter().for_each(|node| model.nodes[*node].work += added);
    }
}

fn other_use(node: &ModelNode) -> f64 {
    (node.used - node.share(node.work)).max(0.0)
}

fn add_fixed(model: &mut Model<'_>) {
    let mut uses: Vec<_> =
        model.nodes.iter().filter(|it| it.is_measured()).map(other_use).collect();
    uses.sort_by(f64::total_cmp);
    let Some(median) = uses.get(uses.len().saturating_sub(1) / 2) else { return };
    let excess = |node: &ModelNode| (other_use(node) - median).max(0.0) * node.capacity;
    let led: f64 = model.nodes.iter().map(|node| node.led_work).sum();
    let factor =
        (model.nodes.iter().map(excess).sum::<f64>() / led.max(1.0)).min(GATEWAY_FACTOR_MAX);
    for (node, known) in model.nodes.iter_mut().zip(&model.inputs.cluster.nodes) {
        node.work +=
            (excess(node) - TOLERANCE * node.capacity - factor * node.nearby_work).max(0.0);
        if known.view.is_beside_placement {
            node.capacity *= 1.0 - ORACLE_RESERVE;
        }
    }
}
