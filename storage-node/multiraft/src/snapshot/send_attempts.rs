//! The results of attempts to send a snapshot to each replica: when the next attempt may begin, and what is reported to
//! placement.
//!
//! Invariant: the pause between consecutive failed attempts for one replica grows up to a limit.

use parking_lot::Mutex;
use rangedb_host::Backoff;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::{RangeId, ReplicaId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The pause after the first failed attempt. It doubles with each further failure.
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// The longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The longest pause if the sender or the receiver was only busy with other snapshots.
const BUSY_PAUSE_MAX: Duration = Duration::from_secs(1);
/// After this many failures to send a snapshot to a replica, a running attempt is reported to placement as failing too,
/// until it has lasted longer than the failed ones.
const FAILURES_TOLERATED: u32 = 3;
/// Failures are logged as warnings once they have lasted this long, which a race with a split, a merge or a move does
/// not. This is shorter than the time after which placement gives up on a new replica.
const PERSISTING_AFTER: Duration = Duration::from_secs(15);
/// A replica's record is dropped after this time without an attempt: the replica was removed, or the leader changed.
const RETENTION: Duration = Duration::from_secs(60);
/// Maximum number of replicas whose attempts are recorded. Further ones get the shortest pause, and are not reported.
const REPLICAS_MAX: usize = 1_024;

/// Why an attempt ended without an installed snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// The sender or the receiver is busy with other snapshots, or this one was withdrawn; nothing is wrong.
    Busy,
    Failed,
}

#[derive(Debug)]
struct Attempt {
    range_id: RangeId,
    /// The attempts in progress. After a change of leader, a withdrawn one may end later than the next one begins.
    running: u32,
    /// No attempt has ended since the last success.
    is_first: bool,
    /// The number of attempts since the last success that failed for another reason than a busy node.
    failures: u32,
    backoff: Backoff,
    /// When the first attempt failed for another reason than a busy node.
    failing_since: Option<Instant>,
    /// Duration of the longest of those failures, without its time in the queue.
    longest: Duration,
    /// Why the last attempt failed; empty if it did not fail, or only because the sender or the receiver was busy.
    reason: String,
    at: Instant,
    /// When the last attempt left the queue, or else began.
    started: Instant,
}

/// The state of this node's attempts to send snapshots, by receiving replica.
#[derive(Debug, Default)]
pub struct SendAttempts {
    replicas: Mutex<BTreeMap<ReplicaId, Attempt>>,
}

impl SendAttempts {
    pub(super) fn begin(&self, range_id: RangeId, to: ReplicaId, now: Instant) {
        let mut replicas = self.replicas.lock();
        if let Some(attempt) = replicas.get_mut(&to) {
            (attempt.running, attempt.at, attempt.started) = (attempt.running + 1, now, now);
            return;
        }
        replicas.retain(|_, attempt| !attempt.is_expired(now));
        if replicas.len() < REPLICAS_MAX {
            let attempt = Attempt {
                range_id,
                running: 1,
                is_first: true,
                failures: 0,
                backoff: Backoff::new(PAUSE_MIN, PAUSE_MAX),
                failing_since: None,
                longest: Duration::ZERO,
                reason: String::new(),
                at: now,
                started: now,
            };
            replicas.insert(to, attempt);
        }
    }

    pub(super) fn leave_queue(&self, to: ReplicaId, now: Instant) {
        if let Some(attempt) = self.replicas.lock().get_mut(&to) {
            attempt.started = now;
        }
    }

    pub(super) fn succeeded(&self, to: ReplicaId) {
        self.replicas.lock().remove(&to);
    }

    /// Returns the pause before the next attempt, and whether this is the first failure since the last success.
    pub(super) fn failed(
        &self,
        to: ReplicaId,
        kind: FailureKind,
        reason: &str,
        now: Instant,
    ) -> (Duration, bool) {
        let mut replicas = self.replicas.lock();
        let Some(attempt) = replicas.get_mut(&to) else { return (PAUSE_MIN, true) };
        let is_first = std::mem::take(&mut attempt.is_first);
        let (reason, longest) = match kind {
            FailureKind::Busy => ("", BUSY_PAUSE_MAX),
            FailureKind::Failed => (reason, PAUSE_MAX),
        };
        if kind == FailureKind::Failed {
            attempt.failing_since.get_or_insert(now);
            attempt.failures = attempt.failures.saturating_add(1);
            attempt.longest = attempt.longest.max(now.duration_since(attempt.started));
        }
        (attempt.running, attempt.at) = (attempt.running.saturating_sub(1), now);
        reason.clone_into(&mut attempt.reason);
        (attempt.backoff.step().min(longest), is_first)
    }

    /// True if the attempts for a replica have failed repeatedly and for a long time.
    pub(super) fn keeps_failing(&self, to: ReplicaId, now: Instant) -> bool {
        self.replicas.lock().get(&to).is_some_and(|attempt| {
            let since = attempt.failing_since.unwrap_or(now);
            attempt.failures > 1 && now.duration_since(since) >= PERSISTING_AFTER
        })
    }

    /// The report for placement, which removes a new replica that never receives its snapshot.
    pub fn report(&self) -> Vec<wire::SnapshotAttempt> {
        self.report_at(Instant::now())
    }

    fn report_at(&self, now: Instant) -> Vec<wire::SnapshotAttempt> {
        let mut replicas = self.replicas.lock();
        replicas.retain(|_, attempt| !attempt.is_expired(now));
        let reports = replicas.iter().map(|(to, attempt)| wire::SnapshotAttempt {
            range_id: attempt.range_id.get(),
            to_replica_id: to.get(),
            failure: if attempt.is_promising(now) { String::new() } else { attempt.reason.clone() },
        });
        reports.collect()
    }
}

impl Attempt {
    fn is_expired(&self, now: Instant) -> bool {
        self.running == 0 && now.duration_since(self.at) >= RETENTION
    }

    /// True if the attempt is in progress and may succeed. An attempt that stalls like those before it would otherwise
    /// be reported as healthy most of the time, and placement would never remove the replica.
    fn is_promising(&self, now: Instant) -> bool {
        let promising_after = self.longest.saturating_mul(2).max(PAUSE_MAX);
        self.running > 0
            && (self.failures < FAILURES_TOLERATED
                || now.duration_since(self.at) >= promising_after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANGE: RangeId = RangeId(1);
    const TO: ReplicaId = ReplicaId(5);

    /// Regression: a failing snapshot was retried, and logged, ten times a second.
    #[test]
    fn the_pause_between_failures_grows_until_one_succeeds() {
        let (attempts, now) = (SendAttempts::default(), Instant::now());
        let fail = |kind| {
            attempts.begin(RANGE, TO, now);
            attempts.failed(TO, kind, "no space", now)
        };
        let millis = Duration::from_millis;
        assert_eq!(fail(FailureKind::Busy), (millis(250), true));
        assert_eq!(attempts.report()[0].failure, "", "the receiver is only busy");
        assert_eq!(fail(FailureKind::Failed), (millis(500), false));
        assert_eq!(attempts.report()[0].failure, "no space");
        assert_eq!(fail(FailureKind::Busy), (millis(1_000), false));
        assert_eq!(fail(FailureKind::Busy), (millis(1_000), false));
        for _ in 0..40 {
            fail(FailureKind::Failed);
        }
        assert_eq!(fail(FailureKind::Failed), (millis(5_000), false));
        attempts.succeeded(TO);
        assert!(attempts.report().is_empty());
        assert_eq!(fail(FailureKind::Failed), (millis(250), true));
    }

    /// Regression: each attempt was reported as healthy until it stalled, so that placement never removed the replica.
    #[test]
    fn an_attempt_after_several_failures_has_to_last_longer_than_they_did() {
        let (attempts, begun) = (SendAttempts::default(), Instant::now());
        let at = |seconds| begun + Duration::from_secs(seconds);
        let failure = |seconds| attempts.report_at(at(seconds))[0].failure.clone();
        for start in [0, 20, 40] {
            attempts.begin(RANGE, TO, at(start));
            assert_eq!(failure(start), "", "the attempt may succeed");
            attempts.failed(TO, FailureKind::Failed, "stalled", at(start + 10));
            assert_eq!(failure(start + 10), "stalled");
        }
        attempts.begin(RANGE, TO, at(60));
        assert_eq!((failure(60), failure(79)), ("stalled".to_owned(), "stalled".to_owned()));
        assert_eq!(failure(80), "", "it has lasted longer than the failed ones");
        attempts.succeeded(TO);
        attempts.begin(RANGE, TO, at(90));
        assert_eq!(failure(90), "");
    }

    /// Regression: placement removed a new replica whose snapshot was being installed, and gave up the move.
    #[test]
    fn a_running_attempt_is_reported_although_another_one_has_ended() {
        let (attempts, begun) = (SendAttempts::default(), Instant::now());
        let failure =
            |seconds| attempts.report_at(begun + Duration::from_secs(seconds))[0].failure.clone();
        attempts.begin(RANGE, TO, begun);
        attempts.begin(RANGE, TO, begun);
        attempts.failed(TO, FailureKind::Failed, "another is being installed", begun);
        assert_eq!((failure(0), failure(100)), (String::new(), String::new()));
        attempts.failed(TO, FailureKind::Failed, "stalled", begun);
        assert_eq!(failure(0), "stalled");
    }

    #[test]
    fn waiting_behind_other_pieces_is_no_failure() {
        let (attempts, begun) = (SendAttempts::default(), Instant::now());
        let at = |seconds| begun + Duration::from_secs(seconds);
        let failure = |seconds| attempts.report_at(at(seconds))[0].failure.clone();
        for second in 0..10 {
            attempts.begin(RANGE, TO, at(second));
            attempts.failed(TO, FailureKind::Busy, "too many wait", at(second));
        }
        for start in [10, 110, 210] {
            attempts.begin(RANGE, TO, at(start));
            assert_eq!(failure(start + 1), "");
            attempts.leave_queue(TO, at(start + 99));
            attempts.failed(TO, FailureKind::Failed, "refused", at(start + 100));
        }
        attempts.begin(RANGE, TO, at(310));
        assert_eq!(failure(315), "", "the failed attempts took a second each");
    }

    /// Regression: a snapshot that arrived before its receiver had applied a split caused a warning.
    #[test]
    fn a_refusal_for_overlapping_keys_is_trouble_only_if_it_persists() {
        let (attempts, begun) = (SendAttempts::default(), Instant::now());
        let keeps_failing = |seconds, kind| {
            let now = begun + Duration::from_secs(seconds);
            attempts.begin(RANGE, TO, now);
            attempts.failed(TO, kind, "its keys overlap those of range 2", now);
            attempts.keeps_failing(TO, now)
        };
        assert!(!keeps_failing(0, FailureKind::Busy));
        for seconds in [20, 21, 25, 34] {
            assert!(!keeps_failing(seconds, FailureKind::Failed), "waiting does not count");
        }
        assert!(keeps_failing(35, FailureKind::Failed));
        attempts.succeeded(TO);
        assert!(!keeps_failing(40, FailureKind::Failed));
    }

    #[test]
    fn an_entry_without_new_attempts_is_dropped() {
        let (attempts, now) = (SendAttempts::default(), Instant::now());
        attempts.begin(RANGE, TO, now);
        attempts.failed(TO, FailureKind::Failed, "gone", now);
        attempts.begin(RANGE, ReplicaId(6), now + RETENTION);
        assert_eq!(attempts.replicas.lock().len(), 1);
    }
}
