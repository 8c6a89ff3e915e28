//! Group commit on the leader: writes wait for the previous log entry, so that they can share the next one.
//!
//! An entry costs messages and a sync on several nodes, however few writes it has. So:
//!
//! 1. New writes wait while the previous entry is uncommitted.
//! 2. If several writers are active, new writes then wait once more for as long as that commit took. In this time the
//!    writers that were just answered send their next writes. A single writer never waits.
//! 3. A background write, which resolves intents, waits up to twice the time of a commit for a client's next write,
//!    which would otherwise queue behind the background entry. This wait stops when it does not pay off: a client that
//!    needs the same keys sends nothing until the intents are resolved.
//! 4. If the process exhausts its processor quota and many writers are active, entries are spaced by that quota. Some
//!    commits fall between its pauses, and the short wait after those would lead to small entries.
//!
//! Invariant: no write waits longer than the delay that was given with the last entry, and none waits once the entry is full.

use rangedb_types::MonotonicTime;
use std::time::Duration;

/// Writers count as concurrent if the last entry and the writes that wait behind it have this many proposals,
/// background writes aside. Two are not enough: a single client overlaps the end of one transaction with the beginning
/// of the next.
const CONCURRENT_PROPOSALS_MIN: usize = 3;
/// An entry is full at this many puts or at `FULL_BYTES`; a larger entry saves little. Deletions and the puts of
/// background writes are not counted, because most of them commit an intent that was counted already.
const FULL_PUTS: usize = 128;
pub(super) const FULL_BYTES: usize = 256 << 10;
/// The pauses of a processor quota make a commit outlast the usual delay, so writes wait up to this many of them.
const THROTTLED_DELAYS: u32 = 6;
/// Between two spaced entries of one range, the quota grants the process this much processor time.
const QUOTA_PER_ENTRY: Duration = Duration::from_micros(3300);
/// Entries are spaced if the last one and the writes behind it have this many puts. Fewer would leave the quota unused.
const SPACED_PUTS_MIN: usize = FULL_PUTS / 2;
/// Background writes wait for a client's write only while the credit is positive. The credit rises by one, up to this
/// limit, when a client's write arrives behind a background write, and falls by `PENALTY` after a useless wait.
const CREDIT_MAX: i8 = 16;
const PENALTY: i8 = 8;

/// The times from one entry to the next, unless that is full.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    delay_max: Duration,
    /// The least time if many writers are active. `delay_max` takes precedence.
    spacing: Duration,
}

impl Pace {
    /// `exhausted_quota` is the processor time of the process in a second, and not zero.
    pub fn new(delay: Duration, exhausted_quota: Option<Duration>) -> Self {
        exhausted_quota.map_or(Self { delay_max: delay, spacing: Duration::ZERO }, |quota| Self {
            delay_max: delay * THROTTLED_DELAYS,
            spacing: QUOTA_PER_ENTRY.div_f64(quota.as_secs_f64()),
        })
    }
}

/// The entry that was proposed last, until it is committed.
#[derive(Clone, Copy)]
struct Uncommitted {
    index: u64,
    proposed_at: MonotonicTime,
    pace: Pace,
    proposals: usize,
    puts: usize,
}

/// The writes that wait for the next entry of one leadership.
#[derive(Default)]
pub(super) struct GroupCommit {
    uncommitted: Option<Uncommitted>,
    /// No entry is proposed before this time, unless it is full.
    closed_until: MonotonicTime,
    proposals: usize,
    puts: usize,
    bytes: usize,
    /// Until when the queued background writes wait for a client's write; `None` if none is queued.
    background_until: Option<MonotonicTime>,
    background_wait: Duration,
    credit: i8,
    /// Several writers were active at the last commit. An entry with only background writes does not clear this flag.
    is_concurrent: bool,
}

impl GroupCommit {
    pub fn add(&mut self, puts: usize, bytes: usize, is_background: bool, now: MonotonicTime) {
        if is_background {
            let wait = if self.credit > 0 { self.background_wait } else { Duration::ZERO };
            self.background_until.get_or_insert(now + wait);
        } else {
            let is_behind_background = self.uncommitted.is_some_and(|entry| entry.proposals == 0);
            if is_behind_background || self.background_until.is_some() {
                self.credit = CREDIT_MAX.min(self.credit + 1);
            }
            self.proposals += 1;
            self.puts += puts;
        }
        self.bytes += bytes;
    }

    /// True if [`Self::is_due`] has to be called: writes are waiting, or the last proposed entry is now committed and
    /// `is_due` has not recorded that yet.
    pub fn has_work(&self, committed: u64) -> bool {
        self.deadline().is_some() || self.uncommitted.is_some_and(|entry| entry.index <= committed)
    }

    /// True if the waiting writes are to be proposed now.
    pub fn is_due(&mut self, committed: u64, now: MonotonicTime) -> bool {
        if let Some(entry) = self.uncommitted.take_if(|entry| entry.index <= committed) {
            let is_concurrent = entry.proposals + self.proposals >= CONCURRENT_PROPOSALS_MIN
                || (entry.proposals == 0 && self.is_concurrent);
            self.is_concurrent = is_concurrent;
            let pause = if is_concurrent { now.since(entry.proposed_at) } else { Duration::ZERO };
            let mut end = now + pause;
            if is_concurrent && entry.puts + self.puts >= SPACED_PUTS_MIN {
                end = end.max(entry.proposed_at + entry.pace.spacing);
            }
            self.closed_until = self.closed_until.min(end);
            let wait = entry.pace.delay_max.min(2 * now.since(entry.proposed_at));
            self.background_wait = if is_concurrent { Duration::ZERO } else { wait };
        }
        self.deadline().is_none_or(|due| now >= due)
            || self.puts >= FULL_PUTS
            || self.bytes >= FULL_BYTES
    }

    /// Records that the waiting writes were taken, and that the log now ends at `index`.
    pub fn record_proposed(&mut self, index: u64, now: MonotonicTime, pace: Pace) {
        let (proposals, puts) = (std::mem::take(&mut self.proposals), self.puts);
        if proposals == 0 && self.credit > 0 {
            self.credit -= PENALTY;
        }
        self.uncommitted = Some(Uncommitted { index, proposed_at: now, pace, proposals, puts });
        self.closed_until = now + pace.delay_max;
        (self.puts, self.bytes, self.background_until) = (0, 0, None);
    }

    /// When the waiting writes are due at the latest; `None` if there are none.
    pub fn deadline(&self) -> Option<MonotonicTime> {
        if self.proposals > 0 {
            return Some(self.closed_until);
        }
        self.background_until.map(|until| until.max(self.closed_until))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMIT: Duration = Duration::from_millis(1);

    /// Proposes the waiting writes when they are due, and returns how long they have waited.
    fn propose(group: &mut GroupCommit, now: &mut MonotonicTime) -> Duration {
        let due = group.deadline().unwrap().max(*now);
        assert!(group.is_due(0, *now) == (due == *now) && group.is_due(0, due));
        group.record_proposed(1, due, Pace::new(10 * COMMIT, None));
        due.since(std::mem::replace(now, due))
    }

    fn commit(group: &mut GroupCommit, now: &mut MonotonicTime) {
        *now = *now + COMMIT;
        group.is_due(1, *now);
    }

    #[test]
    fn an_exhausted_quota_spaces_only_the_entries_of_many_writers_that_are_not_full() {
        let gap = |quota_millis: Option<u64>, earlier: &[usize], later: &[usize]| {
            let (group, began) = (&mut GroupCommit::default(), MonotonicTime::default());
            earlier.iter().for_each(|puts| group.add(*puts, 1, false, began));
            let pace = Pace::new(10 * COMMIT, quota_millis.map(Duration::from_millis));
            group.record_proposed(1, began, pace);
            later.iter().for_each(|puts| group.add(*puts, 1, false, began));
            (1..100).find(|commits| group.is_due(1, began + *commits * COMMIT))
        };
        assert_eq!(gap(Some(125), &[20; 2], &[20; 2]), Some(27));
        assert_eq!(gap(Some(500), &[20; 2], &[20; 2]), Some(7));
        assert_eq!(gap(Some(10), &[20; 2], &[20; 2]), Some(60), "the longest delay holds");
        assert_eq!(gap(Some(4000), &[20; 2], &[20; 2]), Some(2), "a large quota changes nothing");
        assert_eq!(gap(None, &[20; 2], &[20; 2]), Some(2));
        assert_eq!(gap(Some(125), &[10; 2], &[10; 2]), Some(2));
        assert_eq!(gap(Some(125), &[100], &[100]), Some(1), "a single writer never waits");
        assert_eq!(gap(Some(125), &[20; 2], &[FULL_PUTS]), Some(1));
    }

    #[test]
    fn background_writes_wait_for_a_client_only_while_its_writes_follow_them() {
        let (group, now) = (&mut GroupCommit::default(), &mut MonotonicTime::default());
        group.add(1, 1, true, *now);
        assert_eq!(propose(group, now), Duration::ZERO);
        group.add(1, 1, false, *now);
        commit(group, now);
        for _ in 0..20 {
            assert_eq!(propose(group, now), Duration::ZERO, "a single client never waits");
            commit(group, now);
            group.add(1, 1, true, *now);
            assert!(!group.is_due(1, *now));
            group.add(1, 1, false, *now);
        }
        for wait in [0, 2, 2, 0, 0] {
            assert_eq!(propose(group, now), wait * COMMIT);
            commit(group, now);
            group.add(1, 1, true, *now);
        }
    }
}
