use super::*;
use tokio::time::advance;

const SLOW: Duration = Duration::from_secs(3);

fn admit(gate: &CallGate, caller: u64, count: usize) -> Vec<AdmittedCall<'_>> {
    let requester = Requester { caller, priority: Priority::Normal };
    (0..count).filter_map(|_| gate.admit(requester).ok()?).collect()
}

fn queue(calls: &[AdmittedCall<'_>]) -> Vec<QueuedCall> {
    calls.iter().map(|call| CountedCall::of(Some(call)).enter_queue()).collect()
}

fn lose_leader(calls: &[AdmittedCall<'_>]) {
    for call in calls {
        assert!(CountedCall::of(Some(call)).try_wait_for_leader(RangeId(1)));
    }
}

async fn end_slow_calls(gate: &CallGate, code: Code) {
    for _ in 0..8 {
        let open = admit(gate, 1, 1_000);
        advance(SLOW).await;
        open.into_iter().for_each(|call| call.end(code));
    }
}

async fn after_slow_calls(code: Code) -> CallGate {
    let gate = OpenCalls::default().writes;
    end_slow_calls(&gate, code).await;
    gate
}

#[tokio::test(start_paused = true)]
async fn late_calls_are_limited_and_each_caller_keeps_a_share() {
    let gate = after_slow_calls(Code::Ok).await;
    let batch = Requester { caller: 3, priority: Priority::Batch };
    let (first, second) = (admit(&gate, 1, 1_000), admit(&gate, 2, 1_000));
    assert!((CALLS_MIN..300).contains(&first.len()), "{}", first.len());
    assert_eq!(second.len(), first.len() / 2);
    assert!(gate.admit(batch).is_err());
    drop((first, second));
    assert!(gate.admit(batch).is_ok() && gate.0.lock().by_caller.is_empty());
}

#[tokio::test(start_paused = true)]
async fn calls_that_wait_for_their_turn_or_a_leader_leave_their_places_to_others() {
    let gate = after_slow_calls(Code::Ok).await;
    let open = admit(&gate, 1, 1_000);
    let waiting = queue(&open[..100]);
    assert_eq!(admit(&gate, 1, 1_000).len(), 100);
    drop(waiting);
    assert!(admit(&gate, 1, 1).is_empty());
    lose_leader(&open[..50]);
    lose_leader(&open[..70]);
    assert_eq!(admit(&gate, 1, 1_000).len(), 70);
}

#[tokio::test(start_paused = true)]
async fn losers_that_are_not_counted_do_not_loosen_the_limit() {
    let gate = after_slow_calls(Code::Ok).await;
    let cancelled = queue(&admit(&gate, 1, 100));
    let open = admit(&gate, 1, 1_000);
    assert!((CALLS_MIN..300).contains(&open.len()), "{}", open.len());
    let _of_rest =
        CountedCall::of(None).scope(async { CountedCall::current().enter_queue() }).await;
    assert!(admit(&gate, 1, 1).is_empty());
    drop(cancelled);
    assert_eq!(gate.0.lock().running.len(), open.len());
}

#[tokio::test(start_paused = true)]
async fn latencies_do_not_lower_the_limit_while_most_calls_wait_for_their_turn() {
    for (losers, is_limited) in [(10, true), (1_001, false)] {
        let gate = OpenCalls::default().writes;
        let open = admit(&gate, 1, losers);
        let _waiting = queue(&open);
        end_slow_calls(&gate, Code::Ok).await;
        assert_eq!(admit(&gate, 1, 5_000).len() < 5_000, is_limited, "{losers}");
    }
}

#[tokio::test(start_paused = true)]
async fn calls_that_have_waited_for_a_leader_do_not_lower_the_limit() {
    let gate = OpenCalls::default().writes;
    let _running = admit(&gate, 1, 1);
    for _ in 0..8 {
        let open = admit(&gate, 1, 700);
        assert_eq!(open.len(), 700);
        lose_leader(&open);
        advance(SLOW).await;
        open.into_iter().for_each(|call| call.end(Code::Ok));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stall_admits_only_probes_and_ends_with_one_answer() {
    let gate = OpenCalls::default().writes;
    let _stuck = admit(&gate, 1, 1_000);
    advance(PROBE_INTERVAL * 20).await;
    let mut probes = admit(&gate, 1, 1_000);
    assert_eq!(probes.len(), 20);
    probes.pop().unwrap().end(Code::Unavailable);
    assert!(admit(&gate, 2, 1).is_empty());
    probes.pop().unwrap().end(Code::FailedPrecondition);
    assert_eq!(admit(&gate, 1, 1_000).len(), 1_000);
}

#[test]
fn a_few_fast_calls_do_not_hide_a_delay_and_a_slow_half_is_none() {
    for (one_fast_in, expected) in [(10, BOUNDS.min), (2, BOUNDS.max)] {
        let gate = OpenCalls::default().writes;
        let (mut counts, mut now) = (gate.0.lock(), Instant::now());
        for number in 0..10_000 {
            now += Duration::from_millis(1);
            let millis = if number % one_fast_in == 0 { 5 } else { 3_000 };
            counts.record_served(Duration::from_millis(millis), now);
            counts.limit.update(1_000, now);
        }
        assert_eq!(counts.limit.update(1_000, now), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn calls_that_fail_slowly_do_not_limit_others() {
    let gate = after_slow_calls(Code::Unavailable).await;
    assert_eq!(admit(&gate, 1, 5_000).len(), 5_000);
}

#[tokio::test(start_paused = true)]
async fn calls_that_are_behind_have_a_lower_limit_which_does_not_prolong_the_overload() {
    let calls = OpenCalls::default();
    assert!(!calls.is_overloaded());
    end_slow_calls(&calls.writes, Code::Ok).await;
    assert!(admit(&calls.writes, 1, 1_000).len() < 1_000 && calls.is_overloaded());
    advance(OVERLOADED_FOR).await;
    let behind: Vec<_> =
        (0..100).filter_map(|_| calls.writes.admit_behind(Requester::default()).ok()).collect();
    assert_eq!(behind.len(), BEHIND_CALLS_MAX);
    assert!(!calls.is_overloaded());
}
