//! Balances bytes, the numbers of small replicas, and those of leaders within each tier, with the healthy ranges that are
//! not placed by load. Leaders are balanced inside and outside the preferred region separately.

mod bytes;
mod destinations;
mod leaders;
mod replicas;
mod undone_cuts;

pub(crate) use bytes::EarlierCuts;
pub(crate) use destinations::Destinations;
pub(crate) use leaders::possible_leaders;
pub(crate) use undone_cuts::UndoneCuts;

use crate::cluster::{LeaderGroup, Node};
use crate::goal::PlacedBy;
use crate::join;
use crate::plan_builder::PlanBuilder;
use rangedb_types::Tier;

/// Half of the tolerated difference, so that small changes do not start moves everywhere.
const TOLERANCE_DIVISOR: u64 = 20;

/// Maximum number of leaderships that one plan takes from, or gives to, one node for balancing.
const TRANSFERS_PER_NODE_MAX: usize = 8;

/// That maximum grows with the number of leaders: 1 in 64, and 256 at most.
pub(crate) fn transfers_max(leaders_per_node: usize) -> usize {
    (leaders_per_node / 64).clamp(TRANSFERS_PER_NODE_MAX, 256)
}

/// The mean count per node, compared without fractions.
#[derive(Clone, Copy)]
struct EvenSpread {
    total: u64,
    nodes: u64,
}

impl EvenSpread {
    fn of(counts: impl Iterator<Item = u64>) -> Self {
        let mut even = Self { total: 0, nodes: 0 };
        for count in counts {
            even.total = even.total.saturating_add(count);
            even.nodes += 1;
        }
        even
    }

    fn transfers_max(self) -> usize {
        transfers_max(usize::try_from(self.total / self.nodes.max(1)).unwrap_or(usize::MAX))
    }

    /// How far a count times the number of nodes may differ from the total.
    fn tolerance(self) -> u64 {
        self.nodes.max(self.total / TOLERANCE_DIVISOR)
    }

    fn is_above(self, count: usize) -> bool {
        count as u64 * self.nodes > self.total
    }

    fn is_below(self, count: usize) -> bool {
        (count as u64 * self.nodes) < self.total
    }

    fn is_over(self, count: usize) -> bool {
        count as u64 * self.nodes > self.total + self.tolerance()
    }

    fn is_under(self, count: usize) -> bool {
        (count as u64 * self.nodes) + self.tolerance() < self.total
    }
}

/// Merges of large ranges belong in between: only now is it known which pieces stay, and even counts must not part them.
pub(crate) fn balance(
    plan: &mut PlanBuilder<'_>,
    destinations: &mut Destinations,
    cuts: EarlierCuts<'_>,
) {
    // While the parts of a split or merge are reported one by one, the view lacks bytes or has them twice.
    let ranges = &plan.view.ranges;
    let is_whole = ranges.first().is_some_and(|first| first.descriptor.span.start.is_empty())
        && ranges.last().is_some_and(|last| last.descriptor.span.end.is_empty())
        && ranges.windows(2).all(|pair| pair[0].adjoins(&pair[1]));
    let is_decided = is_whole && bytes::choose_destinations(plan, cuts);
    if is_whole {
        *destinations = Destinations::of(plan);
    }
    destinations::add_steps(plan);
    join::join(plan, is_decided);
    // Until the others have measured their disks, it is not known among which nodes to balance.
    if plan.cluster.nodes.iter().any(|node| node.is_slow && node.view.just_slowed) {
        return;
    }
    for tier in Tier::ALL {
        replicas::balance(plan, tier);
        for group in [true, false].map(|preferred| LeaderGroup { tier, preferred }) {
            leaders::balance(plan, group);
        }
    }
}

/// Disk space comes before load, and load before an even distribution.
fn stays_for_load(plan: &PlanBuilder<'_>, index: usize, node: &Node<'_>) -> bool {
    let is_placed = match plan.placed_by[index] {
        PlacedBy::Count => false,
        PlacedBy::LeaderLoad => plan.range(index).leader == Some(node.view.node_id),
        PlacedBy::Load | PlacedBy::Goal(_) => true,
    };
    is_placed && !node.is_low_on_space()
}
