//! Lets a leader that exhausts the node beside placement's leader try another node, which lacks the oracle's work.
//!
//! That gain is too small for `search`, and the model cannot tell whether the other node's gateway outweighs it. So the
//! move is measured: the better leader is the one whose use is nearer to its follower's.
//! Invariant: one transfer and at most one return, until the load has gone or the nodes have changed.

use super::model::{Model, Part, Source};
use crate::goal::Goal;
use rangedb_types::RangeId;

/// A leader is the only limit of its range if its node has this use, and all followers have [`ROOM_MIN`] less.
const EXHAUSTED: f64 = 0.9;
/// A smaller gap arises while Rust clients still adapt their choice of gateways, and they gain from the oracle nearby.
const ROOM_MIN: f64 = 0.17;
/// The gap must grow by more than noise for the leader to return.
const RETURN_MARGIN: f64 = 0.12;

#[derive(Clone, Copy, Default)]
pub(super) enum OracleRelief {
    #[default]
    Untried,
    /// With the use by which the former leader's node exceeded that of the new one.
    Moved(RangeId, f64),
    Decided,
}

impl OracleRelief {
    /// The next transfer, if any. Called when no layout is chosen.
    pub(super) fn advance(&mut self, model: &Model<'_>) -> Option<Goal> {
        let (source, member) = match *self {
            Self::Untried => {
                let (source, member) = candidate(model)?;
                *self = Self::Moved(source.range.descriptor.range_id, gap(model, source, member));
                (source, member)
            }
            Self::Moved(range_id, before) => {
                let source =
                    model.sources.iter().find(|it| it.range.descriptor.range_id == range_id)?;
                *self = Self::Decided;
                let member = source.nodes.iter().position(|it| is_beside_placement(model, *it))?;
                let is_better = gap(model, source, member) > before + RETURN_MARGIN
                    && model.may_lead(source, source.nodes[member]);
                is_better.then_some((source, member))?
            }
            Self::Decided => return None,
        };
        let mut part = Part::unchanged(source);
        part.nodes.swap(0, member);
        Some(model.goal(part))
    }
}

/// The range that makes most of the exhausted node's leading, and its emptiest follower in the same region.
fn candidate<'a>(model: &'a Model<'a>) -> Option<(&'a Source<'a>, usize)> {
    let source = model.sources.iter().find(|it| {
        is_beside_placement(model, it.nodes[0])
            && 2.0 * it.work.leader > model.nodes[it.nodes[0]].led_work
    })?;
    let (leader, followers) = (&model.nodes[source.nodes[0]], 1..source.nodes.len());
    let room = |member: &usize| gap(model, source, *member);
    let is_limit = leader.is_saturated
        && leader.used >= EXHAUSTED
        && followers.clone().all(|member| room(&member) >= ROOM_MIN);
    let region = |node: usize| &model.inputs.cluster.nodes[node].view.region;
    let may_gain = |member: &usize| {
        let (node, added) = (source.nodes[*member], source.work.leader - source.work.follower);
        model.may_lead(source, node)
            && region(node) == region(source.nodes[0])
            && model.nodes[node].share(model.nodes[node].work + added) < leader.share(leader.work)
    };
    let member = followers.filter(may_gain).max_by(|a, b| room(a).total_cmp(&room(b)))?;
    is_limit.then_some((source, member))
}

fn is_beside_placement(model: &Model<'_>, node: usize) -> bool {
    model.inputs.cluster.nodes[node].view.is_beside_placement
}

/// The use by which the leader's node exceeds that of a member.
fn gap(model: &Model<'_>, source: &Source<'_>, member: usize) -> f64 {
    model.nodes[source.nodes[0]].used - model.nodes[source.nodes[member]].used
}
