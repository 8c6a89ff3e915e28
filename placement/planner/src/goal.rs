//! What placement by load wants of ranges, which the rules for counts and merges must respect.

use crate::RangeView;
use rangedb_types::{NodeId, ReplicaRole, Span};

/// A span that is to become one range on these nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Goal {
    pub(crate) span: Span,
    /// The first one leads.
    pub(crate) nodes: Vec<NodeId>,
}

impl Goal {
    /// True if the range lies within the span, and has the wanted voters and leader.
    pub(crate) fn is_met_by(&self, range: &RangeView) -> bool {
        let mut replicas = range.descriptor.replicas.iter();
        self.span.covers(&range.descriptor.span)
            && range.leader == Some(self.nodes[0])
            && replicas.all(|it| it.role == ReplicaRole::Voter && self.nodes.contains(&it.node_id))
    }
}

/// Who decides where a range is. Repair, drains, zones, tiers, regions and disk space apply to all ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlacedBy<'a> {
    /// It may be merged, and moved to even out the numbers of replicas and leaders.
    Count,
    /// It stays as it is until a new layout has a goal for it.
    Load,
    /// The same, but its followers have no work, and are placed by count.
    LeaderLoad,
    /// The first goal that overlaps it.
    Goal(&'a Goal),
}
