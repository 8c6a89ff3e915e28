//! What it means that a node waits for processors which other processes exhaust.
//!
//! Among the nodes of one machine, moving load gains nothing, so such a node is not busy. If there is another machine,
//! the node is saturated with the processor time that it gets, and no node of its machine has room for more load.

use crate::NodeLoad;
use crate::cluster::{Cluster, Node};

/// The use of a node that gets no more processor time.
const CROWDED_PERMILLE: u32 = 900;

/// The machine of a node that waits for its processors while another machine could take its load.
pub(super) fn crowded_machine(cluster: &Cluster<'_>, node: &Node<'_>) -> Option<u64> {
    let own = node.view.load.filter(|load| load.is_contended)?.machine_id?;
    let mut others =
        cluster.nodes.iter().filter(|it| it.is_up()).filter_map(|it| it.view.load?.machine_id);
    others.any(|other| other != own).then_some(own)
}

/// The node's load. It is contended only if no other machine is known.
pub(super) fn load_of(cluster: &Cluster<'_>, node: &Node<'_>) -> Option<NodeLoad> {
    let load = node.view.load?;
    if crowded_machine(cluster, node).is_none() {
        return Some(load);
    }
    let used_permille = load.used_permille.max(CROWDED_PERMILLE);
    let granted = load.capacity_micros.saturating_mul(load.used_permille.into());
    let capacity_micros = (granted / u64::from(used_permille)).max(1);
    Some(NodeLoad { used_permille, capacity_micros, is_contended: false, ..load })
}
