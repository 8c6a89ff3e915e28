//! Decides whether a range is collected. A pass reads the whole range, so it waits until enough garbage can exist.

use super::PassResult;
use rangedb_multiraft::store::ReplicaHandle;
use std::time::Duration;

/// A pass over so few records is always worth its cost.
const SMALL_RANGE_RECORDS: u64 = 4096;
/// A larger range is collected if one of so many records may be garbage.
const RECORDS_PER_GARBAGE: u64 = 32;
/// The smallest size of a record. It converts the growth of a range into the greatest number of writes.
const RECORD_BYTES_MIN: u64 = 32;
/// Less garbage is collected after this time.
const DELAY_MAX: Duration = Duration::from_secs(3600);

/// What shows that a range has changed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RangeProgress {
    applied_index: u64,
    size_bytes: Option<u64>,
    bounds_version: u64,
}

impl RangeProgress {
    pub(super) fn of(handle: &ReplicaHandle) -> Self {
        Self {
            applied_index: handle.applied_index(),
            size_bytes: handle.size_bytes(),
            bounds_version: handle.descriptor().epoch.version,
        }
    }
}

/// What a round does with a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    Nothing,
    /// Looks for abandoned intents, which reads no versions. A pass follows only if there are range tombstones.
    Intents,
    Pass,
}

/// The work for a range whose last pass began `age` ago at `before`.
pub(super) fn work(
    last: &PassResult,
    before: &RangeProgress,
    now: &RangeProgress,
    age: Duration,
) -> Work {
    let entries = now.applied_index.abs_diff(before.applied_index);
    if entries == 0 && !last.has_more_later {
        return Work::Nothing;
    }
    let Some((before_bytes, bytes)) = before.size_bytes.zip(now.size_bytes) else {
        return Work::Pass;
    };
    // A change of the size in either direction counts, because removals and measurements may conceal growth.
    let written = entries.max(bytes.abs_diff(before_bytes) / RECORD_BYTES_MIN);
    let (records, garbage) = (last.visited as u64, written + last.pending as u64);
    let is_due = records <= SMALL_RANGE_RECORDS
        || garbage >= records / RECORDS_PER_GARBAGE
        || last.has_uncounted
        || now.bounds_version != before.bounds_version
        || age >= DELAY_MAX;
    if is_due { Work::Pass } else { Work::Intents }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_range_is_read_only_if_enough_garbage_can_exist() {
        let last = PassResult { visited: 320_000, ..PassResult::default() };
        let before = RangeProgress { size_bytes: Some(90_000_000), ..RangeProgress::default() };
        let one = RangeProgress { applied_index: 1, size_bytes: Some(90_000_300), ..before };
        let soon =
            |last: PassResult, now: RangeProgress| work(&last, &before, &now, Duration::ZERO);
        assert_eq!(soon(last, before), Work::Nothing);
        assert_eq!(soon(last, one), Work::Intents);
        assert_eq!(work(&last, &before, &one, DELAY_MAX), Work::Pass);
        let changes = [
            RangeProgress { applied_index: 10_000, ..one },
            RangeProgress { size_bytes: Some(91_000_000), ..one },
            RangeProgress { size_bytes: None, ..one },
            RangeProgress { bounds_version: 2, ..one },
        ];
        for now in changes {
            assert_eq!(soon(last, now), Work::Pass, "{now:?}");
        }
        let later = PassResult { has_more_later: true, pending: 1, ..last };
        assert_eq!(soon(later, before), Work::Intents);
        assert_eq!(soon(PassResult { pending: 10_000, ..later }, before), Work::Pass);
        assert_eq!(soon(PassResult { has_uncounted: true, ..later }, before), Work::Pass);
        assert_eq!(soon(PassResult { visited: 100, ..later }, before), Work::Pass);
    }
}
