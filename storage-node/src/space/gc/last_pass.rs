//! Decides whether a range is collected. A pass may read every slice, so it waits until enough garbage can exist.
//!
//! The applied index shows how much was written since the last pass. Some entries are expected to be no writes: the
//! first one of each term, and the one that stores the counts. That is no proof, because a term may have had no leader
//! and a write may share the entry of the counts. A range with only such entries is therefore collected within a day.

use super::pass::PassResult;
use rangedb_multiraft::store::{Leadership, ReplicaHandle};
use rangedb_mvcc::state::{GcCounts, GcPosition};
use rangedb_types::Timestamp;
use std::time::Duration;
use tokio::time::Instant;

/// A pass over so few records is always worth its cost.
const SMALL_RANGE_RECORDS: u64 = 4096;
/// Reading so few records again costs less than the entry that stores their counts.
const UNSTORED_RECORDS_MAX: u64 = 256;
/// A larger range is collected if one of so many records may be garbage.
const RECORDS_PER_GARBAGE: u64 = 32;
/// While a larger range is overwritten all the time, so many passes read a version before one removes it. Its history
/// grows by the same part.
const PASSES_PER_VERSION: u64 = 4;
/// The smallest size of a record. It converts the growth of a range into the greatest number of writes.
const RECORD_BYTES_MIN: u64 = 32;
/// Sizes are not stored, so an entry from before this leader counts as so many further writes.
const WRITES_PER_EARLIER_ENTRY: u64 = 256;
/// Less garbage is collected after this time.
const DELAY_MAX: Duration = Duration::from_secs(3600);
/// A range that keeps versions for longer than the cluster is read at most so often within the additional time, or once
/// in [`DELAY_MAX`].
const PASSES_PER_HISTORY: u32 = 20;
/// The bounds of the delay of a range that has only expected entries. It is random, so that the passes after a restart
/// are spread, and regular restarts cannot postpone one for ever.
pub(super) const DOUBT_DELAYS: std::ops::Range<Duration> =
    Duration::from_secs(300)..Duration::from_secs(24 * 3600);

/// A led range at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct RangeProgress {
    pub(super) position: GcPosition,
    size_bytes: Option<u64>,
    at: Instant,
    /// The oracle's time.
    now: Timestamp,
}

impl RangeProgress {
    pub(super) fn of(handle: &ReplicaHandle, leadership: Leadership, now: Timestamp) -> Self {
        let position = GcPosition {
            applied_index: handle.applied_index(),
            term: leadership.term,
            largest_commit: handle.largest_commit(),
            bounds_version: leadership.epoch.version,
        };
        Self { position, size_bytes: handle.size_bytes(), at: Instant::now(), now }
    }
}

/// When the next pass is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextPass {
    Now,
    Later(Wait),
}

/// Not before the range changes, or one of these is reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Wait {
    pub(super) time: Option<Instant>,
    pub(super) safe_point: Option<Timestamp>,
}

/// The last pass over a range.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastPass {
    pub(super) counts: GcCounts,
    /// The range stores these counts, or equal ones.
    is_stored: bool,
    /// 1 if the entry that stores the counts follows their position.
    own_entries: u64,
    /// Estimated writes between the pass and this leadership, beyond one for each entry.
    earlier_writes: u64,
    /// The first known size since the pass began.
    size_bytes: Option<u64>,
    /// When any garbage is worth a pass, and when expected entries are.
    garbage_due: Instant,
    doubt_due: Instant,
    /// The applied index at which the range was last found without intents.
    pub(super) no_intents_at: Option<u64>,
}

impl LastPass {
    /// A pass that began at `began`, and the one before it.
    pub(super) fn new(
        result: &PassResult,
        began: &RangeProgress,
        before: Option<&Self>,
        doubt_delay: Duration,
    ) -> Self {
        let counts = GcCounts {
            position: began.position,
            began_at: began.now,
            visited: result.visited as u64,
            pending: result.pending as u64,
            oldest_recent: result.oldest_recent.unwrap_or_default(),
            has_uncounted: result.has_uncounted,
        };
        let found =
            |it: &GcCounts| (it.visited, it.pending, it.has_uncounted, it.position.bounds_version);
        let is_stored = before.is_some_and(|before| {
            before.is_stored
                && before.written_entries(&began.position) == 0
                && found(&before.counts) == found(&counts)
        });
        Self {
            counts,
            is_stored,
            own_entries: 0,
            earlier_writes: 0,
            size_bytes: began.size_bytes,
            garbage_due: began.at + DELAY_MAX,
            doubt_due: began.at + doubt_delay,
            no_intents_at: (!result.has_intents).then_some(began.position.applied_index),
        }
    }

    /// The pass of an earlier leader, or of this node before its restart.
    pub(super) fn stored(counts: GcCounts, now: &RangeProgress, doubt_delay: Duration) -> Self {
        let last = Self {
            counts,
            is_stored: true,
            own_entries: 1,
            earlier_writes: 0,
            size_bytes: now.size_bytes,
            garbage_due: now.at + DELAY_MAX.saturating_sub(now.now.since(counts.began_at)),
            doubt_due: now.at + doubt_delay,
            no_intents_at: None,
        };
        let entries = last.written_entries(&now.position);
        Self { earlier_writes: entries.saturating_mul(WRITES_PER_EARLIER_ENTRY), ..last }
    }

    pub(super) const fn must_be_stored(&self) -> bool {
        !self.is_stored && self.counts.visited > UNSTORED_RECORDS_MAX
    }

    pub(super) const fn mark_stored(&mut self) {
        (self.is_stored, self.own_entries) = (true, 1);
    }

    /// True if the range has an older safe point than the cluster, and must wait for its next pass. Otherwise a range
    /// tombstone would cause a pass in every round, for the whole length of a history.
    pub(super) fn is_too_recent(
        &self,
        now: &RangeProgress,
        of_cluster: Timestamp,
        safe_point: Timestamp,
    ) -> bool {
        let pause = (of_cluster.since(safe_point) / PASSES_PER_HISTORY).min(DELAY_MAX);
        now.position.bounds_version == self.counts.position.bounds_version
            && now.now.max(of_cluster).since(self.counts.began_at) < pause
    }

    pub(super) fn next_pass(&mut self, now: &RangeProgress, safe_point: Timestamp) -> NextPass {
        self.size_bytes = self.size_bytes.or(now.size_bytes);
        let GcCounts { position, visited, pending, has_uncounted, .. } = self.counts;
        if has_uncounted || now.position.bounds_version != position.bounds_version {
            return NextPass::Now;
        }
        let written = self.written_records(now);
        if written == 0 && pending == 0 {
            let has_entries = now.position.applied_index != position.applied_index;
            return match has_entries.then_some(self.doubt_due) {
                Some(due) if now.at >= due => NextPass::Now,
                time => NextPass::Later(Wait { time, safe_point: None }),
            };
        }
        let is_late = now.at >= self.garbage_due;
        let is_enough = visited <= SMALL_RANGE_RECORDS
            || written.saturating_add(pending) >= visited / RECORDS_PER_GARBAGE;
        let awaited = self.awaited_safe_point(is_late);
        let is_reached = safe_point >= awaited;
        if (is_reached && (is_enough || is_late)) || (is_late && written > 0) {
            return NextPass::Now;
        }
        NextPass::Later(Wait {
            time: (!is_late).then_some(self.garbage_due),
            safe_point: (!is_reached).then_some(awaited),
        })
    }

    /// The safe point that makes a part of the recent versions garbage. Nearly all later writes have newer versions, too.
    fn awaited_safe_point(&self, is_late: bool) -> Timestamp {
        let GcCounts { began_at, pending, oldest_recent, .. } = self.counts;
        if is_late || pending <= SMALL_RANGE_RECORDS || oldest_recent.is_zero() {
            return oldest_recent;
        }
        Timestamp(oldest_recent.0 + began_at.0.saturating_sub(oldest_recent.0) / PASSES_PER_VERSION)
    }

    /// The entries since the pass began, without those that are expected to be no writes.
    fn written_entries(&self, now: &GcPosition) -> u64 {
        let before = &self.counts.position;
        let expected = now.term.saturating_sub(before.term).saturating_add(self.own_entries);
        let entries = now.applied_index.abs_diff(before.applied_index).saturating_sub(expected);
        entries.max(u64::from(now.largest_commit != before.largest_commit))
    }

    fn written_records(&self, now: &RangeProgress) -> u64 {
        let entries = self.written_entries(&now.position);
        if entries == 0 {
            return 0;
        }
        // A change of the size in either direction counts, because removals and measurements may conceal growth.
        let sizes = self.size_bytes.zip(now.size_bytes);
        let bytes = sizes.map_or(0, |(before, now)| now.abs_diff(before));
        entries.max(bytes / RECORD_BYTES_MIN).saturating_add(self.earlier_writes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOUBT: Duration = Duration::from_secs(20_000);
    const LARGE: PassResult = PassResult {
        has_more_later: false,
        visited: 320_000,
        pending: 0,
        oldest_recent: None,
        has_uncounted: false,
        has_intents: false,
    };

    impl RangeProgress {
        pub(crate) fn example() -> Self {
            let position = GcPosition { applied_index: 50, term: 6, ..GcPosition::default() };
            let now = Timestamp::new(1_000, 0);
            Self { position, size_bytes: Some(90_000_000), at: Instant::now(), now }
        }
    }

    /// The range after some entries, terms and time.
    fn after(began: RangeProgress, entries: u64, terms: u64, time: Duration) -> RangeProgress {
        let mut now = RangeProgress { at: began.at + time, ..began };
        now.position.applied_index += entries;
        now.position.term += terms;
        now.now = Timestamp::new(began.now.physical_ms() + time.as_secs() * 1_000, 0);
        now
    }

    fn wait_until(time: Instant) -> NextPass {
        NextPass::Later(Wait { time: Some(time), safe_point: None })
    }

    #[test]
    fn a_large_range_is_read_only_if_enough_garbage_can_exist() {
        let began = RangeProgress::example();
        let next = |result: PassResult, now: RangeProgress| {
            LastPass::new(&result, &began, None, DOUBT).next_pass(&now, Timestamp(9))
        };
        let (one, in_an_hour) = (after(began, 1, 0, Duration::ZERO), began.at + DELAY_MAX);
        assert_eq!(next(LARGE, after(began, 0, 0, 9 * DOUBT)), NextPass::Later(Wait::default()));
        assert_eq!(next(LARGE, one), wait_until(in_an_hour));
        let changes = [
            after(began, 1, 0, DELAY_MAX),
            after(began, 10_000, 0, Duration::ZERO),
            RangeProgress { size_bytes: Some(91_000_000), ..one },
            RangeProgress { position: GcPosition { bounds_version: 2, ..one.position }, ..one },
        ];
        for now in changes {
            assert_eq!(next(LARGE, now), NextPass::Now, "{now:?}");
        }
        let later = PassResult { pending: 1, ..LARGE };
        assert_eq!(next(later, began), wait_until(in_an_hour));
        assert_eq!(next(later, after(began, 0, 0, DELAY_MAX)), NextPass::Now);
        assert_eq!(next(PassResult { pending: 10_000, ..later }, began), NextPass::Now);
        assert_eq!(next(PassResult { has_uncounted: true, ..later }, began), NextPass::Now);
        assert_eq!(next(PassResult { visited: 100, ..later }, began), NextPass::Now);
    }

    #[test]
    fn a_range_with_a_history_of_a_day_is_read_once_an_hour() {
        let of_cluster = Timestamp::new(86_400_000, 0);
        let began = RangeProgress { now: of_cluster, ..RangeProgress::example() };
        let last = LastPass::new(&PassResult { has_uncounted: true, ..LARGE }, &began, None, DOUBT);
        let waits = |time, safe_point| {
            last.is_too_recent(&after(began, 9, 0, time), of_cluster, safe_point)
        };
        assert!(waits(DELAY_MAX / 2, Timestamp::ZERO) && !waits(DELAY_MAX, Timestamp::ZERO));
        assert!(!waits(Duration::ZERO, of_cluster), "it has no history");
    }

    #[test]
    fn recent_versions_are_not_read_again_before_the_safe_point_reaches_them() {
        let (began, oldest_recent) = (RangeProgress::example(), Some(Timestamp(70)));
        let result = PassResult { visited: 9, pending: 3, oldest_recent, ..LARGE };
        let mut last = LastPass::new(&result, &began, None, DOUBT);
        let (idle, written) = (after(began, 0, 0, DELAY_MAX), after(began, 5, 0, Duration::ZERO));
        let wait = Wait { time: None, safe_point: oldest_recent };
        assert_eq!(last.next_pass(&idle, Timestamp(69)), NextPass::Later(wait));
        assert_ne!(last.next_pass(&written, Timestamp(69)), NextPass::Now);
        assert_eq!(last.next_pass(&idle, Timestamp(70)), NextPass::Now);
        assert_eq!(last.next_pass(&after(began, 5, 0, DELAY_MAX), Timestamp(69)), NextPass::Now);
    }

    #[test]
    fn a_range_that_is_overwritten_all_the_time_is_read_four_times_in_the_retention() {
        let (retention, round) = (600, 30);
        let began = RangeProgress { now: Timestamp::new(1_000_000, 0), ..RangeProgress::example() };
        let (mut last, mut passes) = (None::<LastPass>, 0);
        for second in (0..10 * retention).step_by(round) {
            let now = after(began, 1_000 * second, 0, Duration::from_secs(second));
            let safe_point = Timestamp::new(now.now.physical_ms() - 1_000 * retention, 0);
            if last.as_mut().is_none_or(|it| it.next_pass(&now, safe_point) == NextPass::Now) {
                let result =
                    PassResult { pending: 300_000, oldest_recent: Some(safe_point), ..LARGE };
                (last, passes) = (Some(LastPass::new(&result, &now, None, DOUBT)), passes + 1);
            }
        }
        assert_eq!(passes, 10 * PASSES_PER_VERSION);
    }

    #[test]
    fn a_new_leader_continues_from_the_stored_counts_and_leaves_no_write_for_ever() {
        let began = RangeProgress::example();
        let counts = LastPass::new(&LARGE, &began, None, DOUBT).counts;
        let next = |now| LastPass::stored(counts, &now, DOUBT).next_pass(&now, Timestamp(9));
        let minute = Duration::from_secs(60);
        let elected = after(began, 3, 2, 9 * DELAY_MAX);
        assert_eq!(next(elected), wait_until(elected.at + DOUBT));
        assert_eq!(next(after(began, 4, 2, minute)), wait_until(began.at + DELAY_MAX));
        assert_eq!(next(after(began, 100, 2, minute)), NextPass::Now);
        let position = GcPosition { largest_commit: Timestamp(5), ..elected.position };
        assert_eq!(next(RangeProgress { position, ..elected }), NextPass::Now, "a hidden write");

        let (mut last, doubted) =
            (LastPass::stored(counts, &elected, DOUBT), after(elected, 0, 0, DOUBT));
        assert_eq!(last.next_pass(&doubted, Timestamp(9)), NextPass::Now);
        let mut again = LastPass::new(&LARGE, &doubted, Some(&last), DOUBT);
        assert!(!again.must_be_stored(), "its entry would cause the next pass");
        assert_eq!(again.next_pass(&doubted, Timestamp(9)), NextPass::Later(Wait::default()));
        let more = PassResult { visited: 320_001, ..LARGE };
        assert!(LastPass::new(&more, &doubted, Some(&last), DOUBT).must_be_stored());
        let tiny = PassResult { visited: 5, ..LARGE };
        assert!(!LastPass::new(&tiny, &doubted, None, DOUBT).must_be_stored());
    }
}
