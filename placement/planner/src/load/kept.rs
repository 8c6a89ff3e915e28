//! The ranges that are placed by load, which balancing and merges leave as they are until their load has gone.

use super::execution;
use super::model::Inputs;
use super::window::{WARM, own_use};
use crate::RangeView;
use crate::goal::Goal;
use rangedb_types::{MonotonicTime, RangeId, Span};
use std::collections::HashMap;
use std::time::Duration;

/// A range keeps its place for this long after its load has gone, which bridges the pauses of a workload.
const KEPT_FOR: Duration = Duration::from_secs(60);
/// The load of a range has gone when its requests have fallen to one in so many.
const GONE_DIVISOR: u64 = 4;
/// On a warm node, a range that takes this much of its leader's node is no longer placed by count.
const KEPT_PERMILLE_MIN: u64 = 10;
/// All pieces of a cut appear in the view within this time.
const PIECES_REPORTED_WITHIN: Duration = Duration::from_secs(10);

struct Kept {
    span: Span,
    /// Its requests a second when it was placed; `None` until they are measured.
    requests: Option<u64>,
    until: MonotonicTime,
}

#[derive(Default)]
pub(super) struct KeptRanges {
    ranges: HashMap<RangeId, Kept>,
    /// The former spans of those that were just cut. Their pieces are kept too, although they report no load yet.
    cut: Vec<(Span, MonotonicTime)>,
    /// The requests a second of all ranges for which the last layout was chosen, while any range is kept.
    pub(super) layout_requests: Option<u64>,
}

impl KeptRanges {
    pub(super) fn len(&self) -> usize {
        self.ranges.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    pub(super) fn contains(&self, range: &RangeView) -> bool {
        self.ranges.contains_key(&range.descriptor.range_id)
    }

    /// The same ranges, of which only those on warm nodes stay beyond this time.
    pub(super) fn ending_at(mut self, until: MonotonicTime) -> Self {
        for kept in self.ranges.values_mut() {
            (kept.requests, kept.until) = (Some(u64::MAX), until);
        }
        Self { ranges: self.ranges, ..Self::default() }
    }

    /// `is_warm`: some node is. `is_measured`: the reports show the last layout.
    pub(super) fn update(
        &mut self,
        inputs: Inputs<'_>,
        goals: &[Goal],
        is_warm: bool,
        is_measured: bool,
    ) {
        let Inputs { view, now, .. } = inputs;
        let until = MonotonicTime(now.0 + KEPT_FOR);
        // A range's own requests may have been noted after the load had gone, or while other work warmed a node.
        let total = view.ranges.iter().map(RangeView::requests).fold(0, u64::saturating_add);
        let has_load =
            is_warm || self.layout_requests.is_some_and(|then| total > then / GONE_DIVISOR);
        self.cut.retain(|(_, at)| now.since(*at) < PIECES_REPORTED_WITHIN);
        for range in &view.ranges {
            self.follow_bounds(range, now);
            let (range_id, requests) = (range.descriptor.range_id, range.requests());
            let placed = |requests| Kept { span: range.descriptor.span.clone(), requests, until };
            if !execution::overlapping(goals, range).is_empty() {
                self.ranges.insert(range_id, placed(None));
            } else if is_busy(range, inputs) {
                self.ranges.insert(range_id, placed(Some(requests)));
            } else if let Some(kept) = self.ranges.get_mut(&range_id) {
                if is_measured {
                    kept.requests.get_or_insert(requests);
                }
                if has_load && requests > kept.requests.unwrap_or(0) / GONE_DIVISOR {
                    kept.until = until;
                }
            } else if self.cut.iter().any(|(span, _)| span.covers(&range.descriptor.span)) {
                self.ranges.insert(range_id, placed(None));
            }
        }
        self.ranges.retain(|_, kept| now < kept.until);
        if self.ranges.is_empty() {
            self.layout_requests = None;
        }
    }

    fn follow_bounds(&mut self, range: &RangeView, now: MonotonicTime) {
        let span = &range.descriptor.span;
        let kept = self.ranges.get_mut(&range.descriptor.range_id);
        let Some(kept) = kept.filter(|it| it.span != *span) else { return };
        let former = std::mem::replace(&mut kept.span, span.clone());
        if former.covers(span) {
            kept.requests = None;
            self.cut.push((former, now));
        }
    }
}

fn is_busy(range: &RangeView, Inputs { cluster, packed, .. }: Inputs<'_>) -> bool {
    let is_warm = |node_id| cluster.get(node_id).is_some_and(|node| own_use(cluster, node) >= WARM);
    cluster.leader_permille(range) >= KEPT_PERMILLE_MIN
        && range.nodes().any(is_warm)
        && !packed.contains(&range.descriptor.range_id)
}
