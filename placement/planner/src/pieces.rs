//! Cuts a large range into pieces before it is copied, so that a failed copy costs one piece.
//!
//! No rule needs to know of this: it adds a learner as to any range, and the cut takes the place of that step. The same
//! rule then applies to each piece. If the cut has no effect for some seconds, the step stays, and copies the whole range.

use crate::view::PIECES_MAX;
use crate::{ClusterView, Operator, Policy, RangeView, SplitAt, Step};
use rangedb_types::{Epoch, MonotonicTime, RangeId};
use std::collections::HashMap;
use std::time::Duration;

/// How long a cut may show no effect. A range may consist of one key, or have no majority.
const CUT_TIMEOUT: Duration = Duration::from_secs(10);
/// A cut that no plan has wanted for this long gets its full time again.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// How long a range is not cut after that has failed, unless its epoch changes.
const RETRY_AFTER: Duration = Duration::from_secs(60);

struct Attempt {
    first_at: MonotonicTime,
    last_at: MonotonicTime,
}

impl Attempt {
    fn has_failed(&self) -> bool {
        self.last_at.since(self.first_at) >= CUT_TIMEOUT
    }
}

/// The cuts that have had no effect yet.
#[derive(Default)]
pub(crate) struct Cuts(HashMap<RangeId, (Epoch, Attempt)>);

impl Cuts {
    pub(crate) fn has_failed(&self, range: &RangeView) -> bool {
        let known = self.0.get(&range.descriptor.range_id);
        known.is_some_and(|(epoch, it)| *epoch == range.descriptor.epoch && it.has_failed())
    }

    /// Plans a cut for each large range that is to get a learner or needs a snapshot, in place of its operator.
    pub(crate) fn apply(
        &mut self,
        view: &ClusterView,
        policy: &Policy,
        operators: &mut Vec<Operator>,
        now: MonotonicTime,
    ) {
        self.0.retain(|_, (_, attempt)| {
            now.since(attempt.last_at) < if attempt.has_failed() { RETRY_AFTER } else { PAUSE_MAX }
        });
        let planned = operators.iter().map(|operator| operator.range_id);
        let positions: HashMap<_, _> = planned.zip(0_usize..).collect();
        for (index, range) in view.ranges.iter().enumerate() {
            let (range_id, epoch) = (range.descriptor.range_id, range.descriptor.epoch);
            let Some(leader) = range.leader.filter(|_| policy.is_large(range)) else { continue };
            let position = positions.get(&range_id).copied();
            let Some(why) = why_cut(range, position.map(|it| &operators[it])) else { continue };
            if self.has_failed(range) || is_in_merge(view, index) {
                continue;
            }
            let same = self.0.remove(&range_id).filter(|(known, _)| *known == epoch);
            let first_at = same.map_or(now, |(_, attempt)| attempt.first_at);
            self.0.insert(range_id, (epoch, Attempt { first_at, last_at: now }));
            let cut = Operator { range_id, epoch, leader, step: cut_step(range, policy), why };
            match position {
                Some(position) => operators[position] = cut,
                None => operators.push(cut),
            }
        }
    }
}

/// Why a large range with this operator is cut; `None` if it is not.
fn why_cut(range: &RangeView, planned: Option<&Operator>) -> Option<String> {
    match planned.map(|operator| (&operator.step, &operator.why)) {
        Some((Step::AddLearner { .. } | Step::Split { at: SplitAt::Pieces(_) }, why)) => {
            Some(why.clone())
        }
        None | Some((Step::TransferLeader { .. } | Step::Split { at: SplitAt::Size }, _))
            if range.needs_snapshot && !range.descriptor.is_joint() =>
        {
            Some("a replica needs a snapshot".to_owned())
        }
        _ => None,
    }
}

fn is_in_merge(view: &ClusterView, index: usize) -> bool {
    let range = &view.ranges[index];
    let intent = view.ranges.get(index + 1).and_then(|right| right.merging);
    range.merging.is_some()
        || intent.is_some_and(|it| it.left_range_id == range.descriptor.range_id)
}

/// The cut of a large range.
pub(crate) fn cut_step(range: &RangeView, policy: &Policy) -> Step {
    let count = range.size_bytes.unwrap_or(0).div_ceil(policy.piece_bytes).clamp(2, PIECES_MAX);
    Step::Split { at: SplitAt::Pieces(count as usize) }
}
