//! The lease of placement's leader: while it holds, no other member hands out timestamps. Pure.
//!
//! A quorum round proves that no later leader had been elected when it began (`vote_check`). The lease counts from
//! that moment. Every leader waits for longer than a lease before its first timestamp, counted from the end of its
//! first round, which is after its election. So all leases of earlier leaders have ended by then. Voters promise
//! nothing. A distant quorum needs a longer lease, whose length is stored (`lease_length`).
//! `tests/sim/models/oracle_lease.pml` is the model, and reads the first two constants.

use super::leadership::Term;
use rangedb_types::{MonotonicTime, invariant, planted};
use std::collections::VecDeque;
use std::time::Duration;

/// The length that need not be stored; longer leases are multiples of it. Members of other releases rely on it.
const LEASE_LENGTH: Duration = Duration::from_millis(160);
/// How long a new leader hands out no timestamps, for each [`LEASE_LENGTH`]. The rates of clocks may differ by a fifth.
const SUCCESSOR_WAIT: Duration = Duration::from_millis(200);
/// A recovered placement does not know the length, and relies on this limit.
pub(super) const LEASE_LENGTH_MAX: Duration = LEASE_LENGTH.saturating_mul(8);
/// The time between the beginnings of two overlapping rounds that renew the lease.
pub(super) const ROUND_INTERVAL: Duration = Duration::from_millis(50);
/// The length changes when so many consecutive rounds all need a longer lease, or all a shorter one.
const MEASURED_ROUNDS: usize = 16;
/// A request renews a lease of which less than this is left. Without requests it ends.
const RENEW_BEFORE: Duration = Duration::from_millis(100);

/// After a round of at least this length the quorum counts as distant: overlapping rounds renew the lease, until there
/// has been no request for [`KEEP_FOR`].
const LONG_ROUND: Duration = Duration::from_millis(20);
const KEEP_FOR: Duration = Duration::from_secs(2);

/// From this use of its processors on, a member saves rounds by one more [`LEASE_LENGTH`]. Its successor then waits
/// [`SUCCESSOR_WAIT`] longer.
const BUSY_PERCENT: u8 = 70;

/// The lease of one member.
#[derive(Debug, Default)]
pub(super) struct Lease {
    /// The last term in which a round succeeded.
    term: Option<Term>,
    /// From this time on no leader before `term` has a lease.
    begins: MonotonicTime,
    until: MonotonicTime,
    /// Of the next renewal. Above [`LEASE_LENGTH`], at least this length was committed in `term`.
    length: Duration,
    /// From this time on no member has a lease of more than `length`.
    longer_until: MonotonicTime,
    /// The lengths that the last rounds asked for.
    rounds: VecDeque<Duration>,
    /// What a busy member adds to the length that a round needs.
    extra: Duration,
    is_renewing: bool,
    is_quorum_distant: bool,
    kept_until: MonotonicTime,
}

impl Lease {
    /// Records that a round in `term` has succeeded by `now`. `stored` is the length that earlier leaders have left.
    pub(super) fn record_round(&mut self, term: Term, stored: Duration, now: MonotonicTime) {
        invariant!(self.term <= Some(term), "the terms of quorum rounds never go back");
        if self.term != Some(term) {
            let lengths =
                if planted!("successor-ignores-lease-length") { 1 } else { lengths_in(stored) };
            let (term, begins) = (Some(term), now + SUCCESSOR_WAIT * lengths);
            *self = Self {
                term,
                begins,
                length: LEASE_LENGTH,
                longer_until: begins,
                ..Self::default()
            };
        }
    }

    /// Renews the lease by a round that had not begun before `began`, if its term is the one recorded last.
    pub(super) fn renew(&mut self, term: Term, began: MonotonicTime, now: MonotonicTime) {
        if self.term == Some(term) {
            self.until = self.until.max(began + self.length);
            self.is_renewing = false;
            self.is_quorum_distant = now.since(began) >= LONG_ROUND;
            self.rounds.truncate(MEASURED_ROUNDS - 1);
            self.rounds.push_front(LEASE_LENGTH_MAX.min(length_for(now.since(began)) + self.extra));
        }
    }

    /// Records a round that renews nothing. Such rounds shorten the stored length, and with it the wait of a successor.
    pub(super) fn record_unused_round(&mut self) {
        self.rounds.truncate(MEASURED_ROUNDS - 1);
        self.rounds.push_front(LEASE_LENGTH);
    }

    pub(super) const fn set_busy_percent(&mut self, percent: u8) {
        self.extra = if percent >= BUSY_PERCENT { LEASE_LENGTH } else { Duration::ZERO };
    }

    /// How much later than [`ROUND_INTERVAL`] the next overlapping round may begin without leaving a gap.
    pub(super) fn spare_time(&self) -> Duration {
        let has_extra = |asked: &Duration| *asked <= self.length && *asked < LEASE_LENGTH_MAX;
        if self.rounds.front().is_some_and(has_extra) { self.extra } else { Duration::ZERO }
    }

    /// The length to commit in place of `stored`, if that is due and safe. A shorter one is used at once.
    pub(super) fn begin_change(
        &mut self,
        term: Term,
        stored: Duration,
        now: MonotonicTime,
    ) -> Option<Duration> {
        if self.term != Some(term) {
            return None;
        }
        if self.rounds.len() < MEASURED_ROUNDS {
            // A new leader commits its predecessor's length again while it waits.
            return (stored > self.length).then_some(stored);
        }
        let needed = self.rounds.iter().copied();
        let wanted = self.length.clamp(needed.clone().min()?, needed.max()?);
        if wanted < self.length {
            (self.length, self.longer_until) = (wanted, self.longer_until.max(self.until));
        }
        let is_due = if wanted < stored { self.longer_until <= now } else { wanted > self.length };
        is_due.then_some(wanted)
    }

    /// Records that the result of [`Self::begin_change`] was committed in `term`.
    pub(super) fn set_committed_length(&mut self, term: Term, length: Duration) {
        if self.term == Some(term) {
            self.length = length;
        }
    }

    /// Records a request for timestamps. True if [`Self::is_kept`] becomes true.
    pub(super) fn record_request(&mut self, now: MonotonicTime) -> bool {
        self.is_quorum_distant && std::mem::replace(&mut self.kept_until, now + KEEP_FOR) <= now
    }

    /// True while overlapping rounds renew the lease.
    pub(super) fn is_kept(&self, now: MonotonicTime) -> bool {
        now < self.kept_until
    }

    /// Lets no request start overlapping rounds before the next renewal.
    pub(super) fn stop_keeping(&mut self) {
        (self.is_quorum_distant, self.kept_until) = Default::default();
    }

    /// How long a leader before the last recorded round may still have a lease.
    pub(super) fn wait_left(&self, now: MonotonicTime) -> Duration {
        self.begins.since(now)
    }

    /// The term in which this member may hand out timestamps to the requests that arrived before `now`.
    pub(super) fn valid_term(&self, now: MonotonicTime) -> Option<Term> {
        self.term.filter(|_| self.begins <= now && now < self.until)
    }

    /// True once for each lease, when it is time for the next round.
    pub(super) fn take_renewal(&mut self, now: MonotonicTime) -> bool {
        !self.is_kept(now)
            && self.until.since(now) < RENEW_BEFORE
            && !std::mem::replace(&mut self.is_renewing, true)
    }
}

/// The shortest lease without gaps, also if a round takes a quarter longer than this one.
fn length_for(round: Duration) -> Duration {
    LEASE_LENGTH * lengths_in((round + round / 4 + ROUND_INTERVAL).min(LEASE_LENGTH_MAX))
}

/// How many [`LEASE_LENGTH`]s cover this time; at least one.
fn lengths_in(time: Duration) -> u32 {
    u32::try_from(time.as_millis().div_ceil(LEASE_LENGTH.as_millis())).unwrap_or(u32::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(ms: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_millis(ms))
    }

    fn round(lease: &mut Lease, term: u64, began_ms: u64, ended_ms: u64) {
        lease.record_round(Term(term), Duration::ZERO, at(ended_ms));
        lease.renew(Term(term), at(began_ms), at(ended_ms));
    }

    #[test]
    #[should_panic(expected = "never go back")]
    fn an_earlier_term_gets_no_lease() {
        let mut lease = Lease::default();
        round(&mut lease, 2, 0, 0);
        round(&mut lease, 1, 10, 10);
    }

    #[test]
    fn a_lease_counts_from_the_beginning_of_its_round() {
        let mut lease = Lease::default();
        assert_eq!(lease.valid_term(at(0)), None);
        round(&mut lease, 1, 0, 10);
        round(&mut lease, 1, 1_000, 1_100);
        assert_eq!(lease.valid_term(at(1_159)), Some(Term(1)));
        assert_eq!(lease.valid_term(at(1_160)), None);
        round(&mut lease, 1, 2_000, 5_000);
        assert_eq!(lease.valid_term(at(5_000)), None, "the member was paused during the round");
    }

    #[test]
    fn every_term_waits_from_the_end_of_its_first_round() {
        let mut lease = Lease::default();
        for (term, start) in [(1, 0), (3, 250)] {
            round(&mut lease, term, start, start + 10);
            round(&mut lease, term, start + 150, start + 160);
            assert_eq!(lease.wait_left(at(start + 160)), Duration::from_millis(50));
            assert_eq!(lease.valid_term(at(start + 209)), None);
            assert_eq!(lease.valid_term(at(start + 210)), Some(Term(term)));
        }
    }

    #[test]
    fn a_round_that_renews_nothing_gives_no_lease_and_ends_that_of_an_earlier_term() {
        let mut lease = Lease::default();
        round(&mut lease, 1, 0, 0);
        round(&mut lease, 1, 1_000, 1_000);
        lease.record_round(Term(2), Duration::ZERO, at(1_010));
        assert!((1_010..2_000).all(|ms| lease.valid_term(at(ms)).is_none()));
    }

    #[test]
    fn an_overtaken_round_shortens_no_lease_and_one_of_another_term_renews_none() {
        let mut lease = Lease::default();
        round(&mut lease, 2, 0, 80);
        round(&mut lease, 2, 1_000, 1_080);
        for (term, began) in [(2, 950), (1, 1_050), (3, 1_050)] {
            lease.renew(Term(term), at(began), at(1_090));
        }
        assert_eq!([1_159, 1_160].map(|ms| lease.valid_term(at(ms))), [Some(Term(2)), None]);
    }

    #[test]
    fn a_lease_is_kept_only_after_a_request_and_if_the_quorum_is_distant() {
        let mut lease = Lease::default();
        round(&mut lease, 1, 0, 1);
        assert!(!lease.record_request(at(10)) && !lease.is_kept(at(10)));
        round(&mut lease, 1, 100, 130);
        assert!(lease.record_request(at(200)) && !lease.record_request(at(300)));
        assert!(lease.is_kept(at(2_299)) && !lease.is_kept(at(2_300)));
    }

    const LONG: Duration = Duration::from_millis(640);

    fn measure(lease: &mut Lease, began_ms: u64, ended_ms: u64) {
        for _ in 0..MEASURED_ROUNDS {
            round(lease, 1, began_ms, ended_ms);
        }
    }

    #[test]
    fn a_longer_lease_follows_its_commit_and_a_shorter_one_precedes_it() {
        let mut lease = Lease::default();
        measure(&mut lease, 0, 1);
        round(&mut lease, 1, 100, 900);
        assert_eq!(lease.begin_change(Term(1), Duration::ZERO, at(900)), None, "one slow round");
        measure(&mut lease, 1_000, 1_400);
        assert_eq!(lease.begin_change(Term(1), Duration::ZERO, at(1_400)), Some(LONG));
        round(&mut lease, 1, 1_100, 1_500);
        assert_eq!(lease.valid_term(at(1_500)), None);
        lease.set_committed_length(Term(1), LONG);
        measure(&mut lease, 2_000, 2_001);
        assert_eq!(lease.begin_change(Term(1), LONG, at(2_100)), None);
        round(&mut lease, 1, 2_200, 2_201);
        assert_eq!([2_639, 2_640].map(|ms| lease.valid_term(at(ms))), [Some(Term(1)), None]);
        let changes = [2_639, 2_640].map(|ms| lease.begin_change(Term(1), LONG, at(ms)));
        assert_eq!(changes, [None, Some(LEASE_LENGTH)]);
    }

    #[test]
    fn a_successor_waits_out_the_stored_length_before_it_serves_or_lowers_it() {
        let mut lease = Lease::default();
        lease.record_round(Term(1), LONG, at(0));
        assert_eq!(lease.begin_change(Term(1), LONG, at(0)), Some(LONG));
        measure(&mut lease, 700, 701);
        assert_eq!([799, 800].map(|ms| lease.valid_term(at(ms))), [None, Some(Term(1))]);
        let changes = [799, 800].map(|ms| lease.begin_change(Term(1), LONG, at(ms)));
        assert_eq!(changes, [None, Some(LEASE_LENGTH)]);
    }

    #[test]
    fn a_busy_member_saves_rounds_once_a_longer_lease_is_committed() {
        let (mut lease, long) = (Lease::default(), 2 * LEASE_LENGTH);
        round(&mut lease, 1, 0, 1);
        lease.set_busy_percent(BUSY_PERCENT);
        measure(&mut lease, 1_000, 1_030);
        assert_eq!(lease.begin_change(Term(1), Duration::ZERO, at(1_030)), Some(long));
        assert_eq!((lease.spare_time(), lease.valid_term(at(1_160))), (Duration::ZERO, None));
        lease.set_committed_length(Term(1), long);
        round(&mut lease, 1, 2_000, 2_030);
        assert_eq!(lease.spare_time(), LEASE_LENGTH);
        assert_eq!([2_220, 2_221].map(|ms| lease.take_renewal(at(ms))), [false, true]);
        round(&mut lease, 1, 3_000, 3_150);
        assert_eq!(lease.spare_time(), Duration::ZERO, "slow rounds need the whole length");
        lease.set_busy_percent(BUSY_PERCENT - 1);
        measure(&mut lease, 4_000, 4_001);
        assert_eq!(lease.begin_change(Term(1), long, at(5_000)), Some(LEASE_LENGTH));
    }

    #[test]
    fn many_requests_ask_for_one_renewal() {
        let mut lease = Lease::default();
        for start in [0, 1_000] {
            round(&mut lease, 1, start, start);
            let asked = (start..start + 160).filter(|ms| lease.take_renewal(at(*ms)));
            assert_eq!(asked.collect::<Vec<_>>(), [start + 61]);
        }
    }
}
