//! Plans for a few ranges of a cluster whose other ranges need nothing.

use crate::cluster::Cluster;
use crate::plan_builder::PlanBuilder;
use crate::{
    ClusterView, Explanation, NodeView, Operator, Planner, Policy, RangeView, SplitAt, Step,
    add_needed_steps, join, under_replication,
};
use std::collections::BTreeMap;
use std::time::Duration;

impl Planner {
    /// Plans for a view with all nodes, and only the changed ranges with their neighbours. Balances nothing. `None` if they
    /// need a step that depends on the other ranges, as every choice of a node does: then all ranges must be planned.
    pub fn plan_changed(
        &self,
        view: &ClusterView,
        policy: &Policy,
        seed: u64,
    ) -> Option<(Vec<Operator>, Explanation)> {
        let (cluster, placed_by) = (Cluster::of(view, seed), self.load.placed_by(view));
        let mut plan = PlanBuilder::new(view, policy, cluster, placed_by, BTreeMap::new());
        if self.load.has_goals()
            || !self.destinations.is_empty()
            || view.ranges.iter().any(|range| range.needs_snapshot && policy.is_large(range))
            || view.ranges.iter().any(RangeView::is_in_motion)
            || !plan.merge_pairs.planned().is_empty()
        {
            return None;
        }
        add_needed_steps(&mut plan);
        join::join(&mut plan, true);
        under_replication::explain(&mut plan);
        let is_local = |operator: &Operator| {
            matches!(operator.step, Step::Split { at: SplitAt::Size | SplitAt::Key(_) })
        };
        plan.operators.iter().all(is_local).then_some((plan.operators, plan.explanation))
    }
}

/// What a plan depends on of the nodes, without the figures that vary all the time. While it stays equal, ranges that
/// needed nothing still do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeConditions(Vec<(NodeView, [bool; 3])>);

impl NodeConditions {
    pub fn of(nodes: Vec<NodeView>) -> Self {
        let view = ClusterView { nodes, ranges: Vec::new() };
        let conditions = Cluster::of(&view, 0).nodes.into_iter().map(|node| {
            let steady = NodeView {
                capacity_bytes: 0,
                available_bytes: 0,
                disk_sync: Duration::ZERO,
                disk: node.disk(),
                problem: String::new(),
                load: None,
                ..node.view.clone()
            };
            (steady, [node.is_slow, node.is_full, node.has_room_for_balancing()])
        });
        Self(conditions.collect())
    }
}
