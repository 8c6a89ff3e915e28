//! Which ranges have changed since the last plan, and when one changes next without a report.

use super::health::LEADER_COOLDOWN;
use super::usage::BUSY_REQUESTS_MIN;
use super::{ReportedRange, View};
use rangedb_types::{MonotonicTime, RangeId};
use std::collections::BTreeSet;

/// A change of size, or a second of writes, of up to so many bytes is minor.
const MINOR_BYTES_MAX: u64 = 64 << 10;

/// Ranges that a plan must look at.
#[derive(Debug, Default)]
pub struct RangeChanges {
    pub range_ids: BTreeSet<RangeId>,
    /// In some of them more has changed than size and load: bounds, replicas, their progress, or the leader.
    pub has_new_roles: bool,
    /// Other ranges have changed so little that they wait for the next plan of all ranges.
    pub has_minor_changes: bool,
}

impl RangeChanges {
    /// Ranges in which anything may have changed.
    pub fn of(range_ids: impl IntoIterator<Item = RangeId>) -> Self {
        let mut changes = Self::default();
        for range_id in range_ids {
            changes.add(range_id, true);
        }
        changes
    }

    pub(super) fn add(&mut self, range_id: RangeId, has_new_roles: bool) {
        self.range_ids.insert(range_id);
        self.has_new_roles |= has_new_roles;
    }

    /// Nodes report each range that becomes used or idle. With writes spread over very many ranges that is twice for
    /// each write, so such a report causes no plan of its range.
    pub(super) fn add_report(&mut self, known: Option<&ReportedRange>, report: &ReportedRange) {
        let same = known.filter(|known| known.has_same_roles(report));
        if same.is_some_and(|known| known.differs_little(report)) {
            self.has_minor_changes = true;
        } else {
            self.add(report.descriptor.range_id, same.is_none());
        }
    }
}

impl ReportedRange {
    fn differs_little(&self, other: &Self) -> bool {
        let is_quiet = |it: &Self| {
            it.reads_per_second.saturating_add(it.writes_per_second) < BUSY_REQUESTS_MIN
                && it.bytes_written_per_second <= MINOR_BYTES_MAX
        };
        let sizes = self.size_bytes.zip(other.size_bytes);
        is_quiet(self)
            && is_quiet(other)
            && sizes.is_some_and(|(old, new)| old.abs_diff(new) <= MINOR_BYTES_MAX)
    }

    fn has_same_roles(&self, other: &Self) -> bool {
        (self.descriptor.epoch, self.leader, self.merging)
            == (other.descriptor.epoch, other.leader, other.merging)
            && (&self.caught_up, &self.down) == (&other.caught_up, &other.down)
            && self.needs_snapshot == other.needs_snapshot
    }
}

impl View {
    /// The ranges that were reported, or have lost their leader, since the last call.
    pub fn take_range_changes(&mut self) -> RangeChanges {
        std::mem::take(&mut self.range_changes)
    }

    /// The first time at which the view of a range that needs nothing changes without a report.
    pub fn next_timer(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        if self.learners.avoids_nodes() {
            return Some(now);
        }
        let mut next: Option<MonotonicTime> = None;
        for range in self.ranges.values() {
            let cooldown = range.leader_since.map(|since| MonotonicTime(since.0 + LEADER_COOLDOWN));
            for timer in [cooldown, self.cold_after.and_then(|it| range.usage.decided_at(it))] {
                if timer.is_some_and(|at| at > now && next.is_none_or(|next| at < next)) {
                    next = timer;
                }
            }
        }
        next
    }
}
