//! Splits ranges that are too large, exceed a set limit of load, or contain a required bound.

use crate::plan_builder::PlanBuilder;
use crate::{Policy, RangeView, SplitAt, Step};
use std::cmp::Reverse;

/// A split by load leaves at least one in so many requests on either side of its key.
const SMALLEST_PART_DIVISOR: u64 = 4;

/// Adds operators for the splits that a repair of damage waits for.
pub(crate) fn split_off_damage(plan: &mut PlanBuilder<'_>) {
    add_splits(plan, |range| range.splits_for_damage);
}

/// Adds operators for the most urgent other splits.
pub(crate) fn split(plan: &mut PlanBuilder<'_>) {
    add_splits(plan, |range| !range.splits_for_damage);
}

fn add_splits(plan: &mut PlanBuilder<'_>, is_meant: fn(&RangeView) -> bool) {
    let mut due = Vec::new();
    for (index, range) in plan.view.ranges.iter().enumerate().filter(|(_, it)| is_meant(it)) {
        let Some((percent, at)) = excess(range, plan.policy) else { continue };
        let helps = at != SplitAt::Load || other_node_can_take_load(plan, range);
        if helps && !plan.is_busy(index) && can_split(plan, index) {
            due.push((Reverse(percent), range.descriptor.range_id, index, at));
        }
    }
    due.sort_unstable_by_key(|(percent, range_id, ..)| (*percent, *range_id));
    let most = plan.policy.splits_max;
    let planned = plan.operators.iter().filter(|it| matches!(it.step, Step::Split { .. })).count();
    let room = most.saturating_sub(planned);
    for (_, range_id, _, _) in due.iter().skip(room) {
        plan.explanation.add_pending(|| {
            format!("range {range_id} is to be split, and waits for other splits (at most {most} at once)")
        });
    }
    for (Reverse(percent), _, index, at) in due.into_iter().take(room) {
        let why = match at {
            SplitAt::Size | SplitAt::Pieces(_) => format!("its size is {percent} % of the limit"),
            SplitAt::Load => format!("its load is {percent} % of the limit"),
            SplitAt::Key(_) => {
                "a damaged span, an etcd store, or a key space with a byte limit, a tier or a history begins or ends there"
                    .to_owned()
            }
        };
        plan.add_operator(index, Step::Split { at }, why);
    }
}

/// How large the size or load is, in percent of its limit; `None` if it is within the limit. Required splits come before
/// all others.
fn excess(range: &RangeView, policy: &Policy) -> Option<(u64, SplitAt)> {
    if let Some(key) = &range.required_split {
        return Some((u64::MAX, SplitAt::Key(key.clone())));
    }
    let percent = |value: u64, limit: u64| match limit {
        0 => 0,
        _ => u64::try_from(u128::from(value) * 100 / u128::from(limit)).unwrap_or(u64::MAX),
    };
    let size_bytes = range.size_bytes.unwrap_or(0);
    let size_bytes_max = policy.split_size_of(range);
    if size_bytes_max > 0 && size_bytes > size_bytes_max {
        return Some((percent(size_bytes, size_bytes_max), SplitAt::Size));
    }
    let load = percent(range.requests(), policy.split_requests_per_second)
        .max(percent(range.bytes_written_per_second, policy.split_bytes_per_second));
    (range.load_splittable && load > 100).then_some((load, SplitAt::Load))
}

/// True if another node could lead a part of the range, and would then still have less load than the leader's node has
/// now. Otherwise a split only adds a Raft group, and a bound for requests to cross.
fn other_node_can_take_load(plan: &PlanBuilder<'_>, range: &RangeView) -> bool {
    let cluster = &plan.cluster;
    let Some(leader) = range.leader.and_then(|node_id| cluster.get(node_id)) else { return false };
    let part = range.requests() / SMALLEST_PART_DIVISOR;
    cluster.in_tier(cluster.tier_of(range)).any(|node| {
        let can_lead = match range.descriptor.replica_on(node.view.node_id) {
            Some(replica) => cluster.could_lead(range, replica),
            None => node.may_lead() && node.can_receive_replicas(),
        };
        can_lead
            && node.view.preferred == leader.view.preferred
            && node.requests.saturating_add(part) < leader.requests
    })
}

/// True if no other change is in progress, and every learner has its data. A split for damage waits for no move: the
/// copy may be impossible until the damage is repaired.
pub(crate) fn can_split(plan: &PlanBuilder<'_>, index: usize) -> bool {
    let range = plan.range(index);
    let is_moving = range.is_in_motion() || plan.removals.contains_key(&index);
    range.leader.is_some()
        && !range.descriptor.is_joint()
        && !plan.merge_pairs.is_merging(index)
        && (range.splits_for_damage || !is_moving)
}
