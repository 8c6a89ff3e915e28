//! Plans the next changes of the cluster: takes a view, returns operators and an explanation.
//!
//! Every scheduling decision is a pure function of the [`ClusterView`]s and times that a [`Planner`] was given;
//! [`JobPlanner`] makes those for the jobs of administrators. The caller assigns ids to new replicas, each higher than
//! all ids before. Invariants: a plan holds at most one operator per range, made for the epoch in the view; a merge
//! counts as the operator of both its ranges; executed repeatedly, plans converge, and then stay empty until the view
//! changes. Only placement by load, the balancing of bytes and the timeout of cuts keep state between plans. A new
//! placement leader measures and chooses again, and continues all else where the previous one stopped.
//!
//! Urgent work comes first and uses the budget for moves first: joint configurations are left, replicas repaired, damage
//! split off, nodes drained, started merges completed, ranges split, leaders moved to the preferred region, small
//! ranges merged, replicas spread over zones and racks and moved to their tier, busy ranges placed, written ones led
//! beside placement, bytes balanced, neighbours on the same nodes merged, and last the numbers of small replicas and of
//! leaders are balanced within each tier. A large range that any of these rules would copy is cut into pieces first.

mod balance;
mod budget;
mod changed;
mod checks;
mod cluster;
mod drain;
mod explanation;
mod goal;
mod join;
mod load;
mod measures;
mod membership;
mod merge;
mod merge_pairs;
mod operator;
mod pieces;
mod plan_builder;
pub mod recovery;
mod region;
mod replica_checker;
mod split;
mod spread;
mod steps;
mod target;
mod tiers;
mod under_replication;
mod unreached;
mod view;
mod wanted;

pub use changed::NodeConditions;
pub use checks::{DrainRefusal, MoveRefusal, TransferRefusal, can_drain, can_move, can_transfer};
pub use explanation::{Explanation, LoadDecision, Misplaced, count_of};
pub use measures::{NodeLoad, RangeLoad, SplitKey};
pub use operator::{Operator, SplitAt, Step};
pub use view::{ClusterView, Liveness, NodeView, PendingMerge, Policy, RangeView};
pub use wanted::{JobPlanner, NextStep, Wanted};

use balance::{Destinations, EarlierCuts, UndoneCuts};
use cluster::Cluster;
use load::packing::Packing;
use load::{Inputs, LoadPlacement};
use pieces::Cuts;
use plan_builder::PlanBuilder;
use rangedb_types::MonotonicTime;

/// Makes the plans of one leader of placement.
#[derive(Default)]
pub struct Planner {
    load: LoadPlacement,
    packing: Packing,
    destinations: Destinations,
    cuts: Cuts,
    undone_cuts: UndoneCuts,
    decisions: Vec<LoadDecision>,
}

impl Planner {
    /// Plans the next step for each range, and explains which needed changes cannot start yet.
    ///
    /// `seed` only breaks ties between equally good nodes; it must stay the same for one cluster.
    pub fn plan(
        &mut self,
        view: &ClusterView,
        policy: &Policy,
        seed: u64,
        now: MonotonicTime,
    ) -> (Vec<Operator>, Explanation) {
        let cluster = Cluster::of(view, seed);
        let inputs = Inputs { view, cluster: &cluster, policy, packed: &self.packing.packed, now };
        self.decisions = Vec::from_iter(self.load.update(inputs));
        let placed_by = self.load.placed_by(view);
        let destinations = self.destinations.of_ranges(view, &cluster, policy, &placed_by);
        let mut plan = PlanBuilder::new(view, policy, cluster, placed_by, destinations);
        add_needed_steps(&mut plan);
        self.load.add_steps(&mut plan);
        self.decisions.extend(self.packing.add_steps(&mut plan, now));
        let cuts = EarlierCuts { pending: &self.cuts, undone: &mut self.undone_cuts, now };
        balance::balance(&mut plan, &mut self.destinations, cuts);
        under_replication::explain(&mut plan);
        let (mut operators, explanation) = (plan.operators, plan.explanation);
        self.cut_large_ranges(view, policy, &mut operators, now);
        (operators, explanation)
    }

    /// Cuts large ranges before they are copied. [`Self::plan`] has done so; this is for the steps that jobs have added.
    pub fn cut_large_ranges(
        &mut self,
        view: &ClusterView,
        policy: &Policy,
        operators: &mut Vec<Operator>,
        now: MonotonicTime,
    ) {
        self.cuts.apply(view, policy, operators, now);
    }

    /// What the last plan of all ranges has decided about load.
    pub fn decisions(&self) -> &[LoadDecision] {
        &self.decisions
    }

    /// True if all ranges must be planned again within seconds, even if none of them changes.
    pub fn is_watching_load(&self) -> bool {
        self.load.is_active() || self.packing.is_active()
    }
}

/// The first plan of a new [`Planner`].
pub fn plan(view: &ClusterView, policy: &Policy, seed: u64) -> (Vec<Operator>, Explanation) {
    Planner::default().plan(view, policy, seed, MonotonicTime::default())
}

/// Everything but balancing.
fn add_needed_steps(plan: &mut PlanBuilder<'_>) {
    for index in by_urgency(plan) {
        replica_checker::check(plan, index);
    }
    unreached::move_leaders(plan);
    drain::move_leaders_off_bad_nodes(plan);
    split::split_off_damage(plan);
    drain::drain(plan);
    merge::resume_merges(plan);
    split::split(plan);
    region::move_leaders(plan);
    merge::start_merges(plan);
    spread::spread(plan);
    tiers::move_misplaced(plan);
    region::add_replicas(plan);
}

/// Orders ranges with lost replicas before all others, those with the fewest healthy replicas first.
fn by_urgency(plan: &PlanBuilder<'_>) -> Vec<usize> {
    let mut order: Vec<_> = (0..plan.view.ranges.len()).collect();
    if !plan.cluster.nodes.iter().any(cluster::Node::is_lost) {
        return order;
    }
    order.sort_by_cached_key(|index| {
        let range = plan.range(*index);
        let replicas = &range.descriptor.replicas;
        let lost = replicas.iter().any(|replica| plan.cluster.is_lost(replica.node_id));
        if lost {
            replicas.iter().filter(|replica| plan.cluster.is_healthy(range, replica)).count()
        } else {
            usize::MAX
        }
    });
    order
}
