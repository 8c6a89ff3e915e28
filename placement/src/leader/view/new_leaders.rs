//! The ranges that were last reported with a new leader, for the gateways that follow the routes.

use rangedb_types::RangeId;
use std::collections::VecDeque;

/// Older changes are dropped. A gateway that misses one learns the leader from a storage node.
const CHANGES_MAX: usize = 256 << 10;

/// A log of range ids. Each reader keeps its own position.
#[derive(Debug, Default)]
pub struct NewLeaders {
    ranges: VecDeque<RangeId>,
    /// The position of the first of `ranges`.
    first: usize,
}

impl NewLeaders {
    pub(super) fn push(&mut self, range_id: RangeId) {
        if self.ranges.len() == CHANGES_MAX {
            self.ranges.pop_front();
            self.first += 1;
        }
        self.ranges.push_back(range_id);
    }

    /// The position of the next change.
    pub fn end(&self) -> usize {
        self.first + self.ranges.len()
    }

    /// Returns at most `count_max` changes from a position on, and advances the position.
    pub fn read(&self, position: &mut usize, count_max: usize) -> Vec<RangeId> {
        let skipped = position.saturating_sub(self.first);
        let ranges: Vec<_> = self.ranges.range(skipped..).take(count_max).copied().collect();
        *position = self.first + skipped + ranges.len();
        ranges
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_that_fell_behind_continues_with_the_oldest_kept_change() {
        let (mut log, mut position) = (NewLeaders::default(), 0);
        (0..3).for_each(|id| log.push(RangeId(id)));
        assert_eq!(log.read(&mut position, 2), [RangeId(0), RangeId(1)]);
        (3..CHANGES_MAX as u64 + 5).for_each(|id| log.push(RangeId(id)));
        assert_eq!(log.read(&mut position, 1), [RangeId(5)]);
        assert_eq!(log.read(&mut position, usize::MAX).len(), CHANGES_MAX - 1);
        assert!(position == log.end() && log.read(&mut position, 1).is_empty());
    }
}
