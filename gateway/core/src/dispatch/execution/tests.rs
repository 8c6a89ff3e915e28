use super::*;
use crate::dispatch::first_attempt;
use bytes::Bytes;
use rangedb_proto::internal::v1::{NodePut, WriteIdentity};
use rangedb_types::{Timestamp, TransactionId};
use tonic::Code;

fn put(retry: bool) -> Operation {
    let first = first_attempt(Bytes::from_static(&[1; 16]), Timestamp(1));
    let put = NodePut { key: "k".into(), ..NodePut::default() };
    Operation::Put(put, WriteIdentity { retry, ..first })
}

fn get() -> Operation {
    Operation::get(vec![Bytes::from_static(b"k")])
}

fn retry(reason: RetryReason, redirected: bool) -> Retry {
    Retry { redirected, ..Retry::new(reason, RangeId(7)) }
}

#[test]
fn a_write_that_may_be_applied_ends_unknown_and_a_read_unavailable() {
    let now = Instant::now();
    for reason in [RetryReason::Lost, RetryReason::TimedOut, RetryReason::OutcomeUnknown] {
        let mut execution = Execution::new(now, now + Duration::from_secs(1), false);
        execution.next_attempt(&put(false), &retry(reason, false), now).unwrap();
        assert!(execution.maybe_applied());
        // A later attempt that was not applied does not change the unknown outcome of the first one.
        let end = execution.next_attempt(
            &put(false),
            &retry(RetryReason::NotSent, false),
            execution.budget.deadline,
        );
        assert_eq!(end.unwrap_err().code(), Code::Unknown);
        let end = execution.next_attempt(&get(), &retry(reason, false), execution.budget.deadline);
        assert_eq!(end.unwrap_err().code(), Code::Unavailable);
    }
}

#[test]
fn a_write_that_was_never_sent_ends_unavailable() {
    let now = Instant::now();
    for reason in [
        RetryReason::NotLeader,
        RetryReason::NotSent,
        RetryReason::NotReady,
        RetryReason::NoTimestamp,
    ] {
        let mut execution = Execution::new(now, now, false);
        let end = execution.next_attempt(&put(false), &retry(reason, false), now).unwrap_err();
        assert_eq!(end.code(), Code::Unavailable);
        let end = execution.next_attempt(&put(true), &retry(reason, false), now).unwrap_err();
        assert_eq!(end.code(), Code::Unknown, "the caller's first attempt is still open");
    }
}

#[test]
fn redirects_are_followed_at_once_but_not_for_ever() {
    let now = Instant::now();
    let mut execution = Execution::new(now, now + Duration::from_secs(9), false);
    for _ in 0..REDIRECTS_MAX {
        let next =
            execution.next_attempt(&get(), &retry(RetryReason::NotLeader, true), now).unwrap();
        assert_eq!(next.pause, Duration::ZERO);
    }
    let next = execution.next_attempt(&get(), &retry(RetryReason::NotLeader, true), now).unwrap();
    assert!(next.pause > Duration::ZERO);
}

#[test]
fn pauses_are_short_while_an_election_may_end_and_cause_few_lookups() {
    let began = Instant::now();
    let mut execution = Execution::new(began, began + 10 * ELECTION_TIME, false);
    let (mut now, mut lookups) = (began, 0);
    let mut next = |now| execution.next_attempt(&get(), &retry(RetryReason::NotLeader, false), now);
    while now < began + ELECTION_TIME {
        let NextAttempt { pause, refresh } = next(now).unwrap();
        assert!(pause <= PAUSE_MAX / 4);
        (now, lookups) = (now + pause, lookups + u32::from(refresh));
    }
    assert!((3..=4).contains(&lookups), "{lookups}");
    assert!(next(now).unwrap().pause >= PAUSE_MAX / 2);
}

#[test]
fn a_write_that_an_earlier_call_may_have_applied_outlasts_an_election() {
    let now = Instant::now();
    let execution = Execution::new(now, now + 2 * OUTCOME_WAIT_MIN, false);
    assert!(execution.may_end_early(&put(false), now));
    assert!(!execution.may_end_early(&put(true), now + ELECTION_TIME));
    assert!(execution.may_end_early(&put(true), now + OUTCOME_WAIT_MIN));
}

#[test]
fn overload_is_reported_unless_the_caller_waits_for_it_to_end() {
    let now = Instant::now();
    let far = now + Duration::from_secs(60);
    let mut execution = Execution::new(now, far, false);
    let mut persistent = Execution::new(now, far, true);
    for _ in 0..OVERLOADS_MAX {
        execution.next_attempt(&get(), &retry(RetryReason::Overloaded, false), now).unwrap();
    }
    let end =
        execution.next_attempt(&get(), &retry(RetryReason::Overloaded, false), now).unwrap_err();
    assert_eq!(end.code(), Code::ResourceExhausted);
    for _ in 0..100 {
        persistent.next_attempt(&get(), &retry(RetryReason::Overloaded, false), now).unwrap();
    }
    let refused = retry(RetryReason::Refused, false);
    let mut execution = Execution::new(now, far, false);
    let end = execution.next_attempt(&get(), &refused, now).unwrap_err();
    assert_eq!(end, Failure::Overloaded);
    let mut execution = Execution::new(now, far, false);
    execution.next_attempt(&put(false), &retry(RetryReason::Lost, false), now).unwrap();
    let next = execution.next_attempt(&put(false), &refused, now);
    assert!(next.is_ok(), "an earlier attempt may have been applied");
}

/// A budget whose waits have just ended.
fn after_waits(now: Instant) -> Execution {
    Execution::new(now, Budget { waits_end: now, deadline: now + Duration::from_secs(1) }, true)
}

#[test]
fn only_a_write_that_may_be_applied_is_retried_after_the_waits_have_ended() {
    let now = Instant::now();
    for (operation, reason, is_retried) in [
        (put(false), RetryReason::NoTimestamp, false),
        (get(), RetryReason::Lost, false),
        (put(true), RetryReason::NoTimestamp, true),
        (put(false), RetryReason::Lost, true),
    ] {
        let next = after_waits(now).next_attempt(&operation, &retry(reason, false), now);
        assert_eq!(next.is_ok(), is_retried, "{reason}");
    }
}

#[test]
fn a_write_that_must_not_wait_still_does_if_it_may_be_applied() {
    let (now, intent) = (Instant::now(), Intent::default());
    let mut execution = Execution::new(now, now + Duration::from_secs(1), false);
    execution.is_patient = false;
    execution.next_attempt(&put(false), &retry(RetryReason::NotLeader, true), now).unwrap();
    execution.next_attempt(&put(false), &retry(RetryReason::NotLeader, false), now).unwrap_err();
    assert_eq!(execution.record_intent(&put(false), &intent), Err(Failure::key_locked(&intent)));
    execution.record_intent(&put(true), &intent).unwrap();
    execution.next_attempt(&put(false), &retry(RetryReason::Lost, false), now).unwrap();
    execution.record_intent(&put(false), &intent).unwrap();
}

#[test]
fn a_write_that_has_only_waited_reports_the_intent() {
    let now = Instant::now();
    let id = Some(TransactionId::new(Timestamp(9)).into());
    let intent = Intent { key: Bytes::from_static(b"k"), id, ..Intent::default() };
    let blocked = || {
        let mut execution = after_waits(now);
        execution.record_intent(&put(false), &intent).unwrap();
        execution
    };
    let locked = Failure::key_locked(&intent);
    let unavailable = Failure::PlacementUnavailable { why: "no answer".to_owned() };
    for resolved in [Ok(()), Err(unavailable), Err(Failure::unknown_write("".into(), Timestamp(1)))]
    {
        assert_eq!(blocked().after_conflict(&put(false), resolved.clone()), Err(locked.clone()));
        let repeated = blocked().after_conflict(&put(true), resolved);
        assert_eq!(repeated.unwrap_err().code(), Code::Unknown);
    }
    let hurried = blocked().next_attempt(&put(false), &retry(RetryReason::NoTimestamp, false), now);
    assert_eq!(hurried, Err(locked));
}

/// After ABORTED, scripts take a condition for false, and a caller runs its transaction again although a proxy's copy
/// of the Commit may have succeeded.
#[test]
fn a_write_behind_other_writers_ends_as_unavailable() {
    let now = Instant::now();
    let why = Some("the keys are reserved".to_owned());
    let refused = Retry { why, ..retry(RetryReason::NotReady, false) };
    let end = |put| Execution::new(now, now, false).next_attempt(&put, &refused, now).unwrap_err();
    assert_eq!(end(put(false)).code(), Code::Unavailable);
    assert!(end(put(false)).to_string().ends_with("the keys are reserved"));
    assert_eq!(end(put(true)).code(), Code::Unknown);
}

#[test]
fn a_refusal_does_not_decide_the_outcome_of_an_earlier_attempt() {
    let now = Instant::now();
    let damaged = || Failure::Corrupt { message: "damaged".to_owned() };
    let execution = Execution::new(now, now, false);
    assert_eq!(execution.failure_after_refusal(&put(false), damaged()).code(), Code::DataLoss);
    assert_eq!(execution.failure_after_refusal(&put(true), damaged()).code(), Code::Unknown);
    assert_eq!(execution.failure_after_refusal(&get(), damaged()).code(), Code::DataLoss);
    // A disk that is full now does not tell whether an earlier attempt was applied.
    let full = || Failure::StorageFull { message: "full".to_owned() };
    assert_eq!(execution.failure_after_refusal(&put(false), full()), full());
    assert_eq!(execution.failure_after_refusal(&put(true), full()).code(), Code::Unknown);
    // The outcome also stays unknown if the range no longer keeps what the earlier attempt may have written.
    let too_old = execution.failure_after_refusal(&put(true), Failure::TransactionTooOld);
    assert_eq!(too_old.code(), Code::Unknown);
}
