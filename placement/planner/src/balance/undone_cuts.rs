//! Remembers the cuts that were made for even bytes, so that cuts and merges of one span do not alternate.
//!
//! A cut may give no piece that can move: one key may hold most of the bytes, or the pieces may turn out smaller than the
//! range seemed. They then merge again. Such a span is cut again only after a pause, which doubles each time.

use crate::RangeView;
use rangedb_types::{Epoch, MonotonicTime, RangeId, Span};
use std::collections::VecDeque;
use std::time::Duration;

const PAUSE_MIN: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_hours(24);
/// Older cuts are forgotten.
const CUTS_MAX: usize = 1_024;

struct Cut {
    range: (RangeId, Epoch),
    span: Span,
    at: MonotonicTime,
    pause: Duration,
}

impl Cut {
    fn is_of(&self, range: &RangeView) -> bool {
        self.range == (range.descriptor.range_id, range.descriptor.epoch)
    }

    fn is_undone_in(&self, range: &RangeView) -> bool {
        !self.is_of(range) && range.descriptor.span.covers(&self.span)
    }
}

/// The latest cuts for even bytes, the oldest first.
#[derive(Default)]
pub(crate) struct UndoneCuts(VecDeque<Cut>);

impl UndoneCuts {
    pub(super) fn allows(&self, range: &RangeView, now: MonotonicTime) -> bool {
        !self.0.iter().any(|cut| cut.is_undone_in(range) && now.since(cut.at) < cut.pause)
    }

    /// Records a planned cut. Plans repeat it until it shows.
    pub(super) fn record(&mut self, range: &RangeView, now: MonotonicTime) {
        if self.0.iter().any(|cut| cut.is_of(range)) {
            return;
        }
        let is_recent = |cut: &&Cut| cut.is_undone_in(range) && now.since(cut.at) < 2 * cut.pause;
        let longest = self.0.iter().filter(is_recent).map(|cut| cut.pause).max();
        let pause = longest.map_or(PAUSE_MIN, |pause| (2 * pause).min(PAUSE_MAX));
        self.0.retain(|cut| !cut.is_undone_in(range));
        if self.0.len() == CUTS_MAX {
            self.0.pop_front();
        }
        let descriptor = &range.descriptor;
        let (range, span) = ((descriptor.range_id, descriptor.epoch), descriptor.span.clone());
        self.0.push_back(Cut { range, span, at: now, pause });
    }
}
