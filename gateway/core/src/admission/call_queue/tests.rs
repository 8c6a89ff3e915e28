//! Clients and a modelled cluster around one queue, in simulated time.

use super::*;
use futures::FutureExt as _;
use futures::future::join_all;
use tokio::sync::Semaphore;

const MILLI: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

async fn pass(time: Duration) {
    // tidy: paused time advances only when no task can run.
    tokio::time::sleep(time).await;
}

const fn normal(caller: u64) -> Requester {
    Requester { caller, priority: Priority::Normal }
}

/// Serves so many calls at a time, each in this time.
#[derive(Clone)]
struct Backend(Arc<Semaphore>, Duration);

fn backend(parallel: usize, millis: u32) -> Backend {
    Backend(Arc::new(Semaphore::new(parallel)), millis * MILLI)
}

/// The latency of a call, or `None` if it is refused.
async fn call(queue: Arc<CallQueue>, caller: u64, backend: Backend) -> Option<Duration> {
    let began = Instant::now();
    let counted = match queue.try_start(normal(caller)) {
        Some(counted) => counted,
        None => queue.wait(normal(caller), began + 5 * SECOND).await.ok()?,
    };
    let _permit = backend.0.acquire().await;
    pass(backend.1).await;
    counted.end(Code::Ok);
    Some(began.elapsed())
}

async fn send_refusal(queue: Arc<CallQueue>) {
    if let Some(delay) = queue.delay_refusal(5 * SECOND, false) {
        delay.await;
    }
}

/// Like [`call`], but does not wait until a refusal is sent.
async fn offer(queue: Arc<CallQueue>, caller: u64, backend: Backend) -> Option<Duration> {
    let latency = call(Arc::clone(&queue), caller, backend).await;
    if latency.is_none() {
        tokio::spawn(send_refusal(queue));
    }
    latency
}

/// Starts `rate` calls a second for ten seconds. Returns the sorted latencies of those that are served.
async fn open_loop(queue: &Arc<CallQueue>, caller: u64, to: &Backend, rate: u32) -> Vec<Duration> {
    let mut calls = Vec::new();
    for _ in 0..1_000 {
        let start = |_| tokio::spawn(offer(Arc::clone(queue), caller, to.clone()));
        calls.extend((0..rate / 100).map(start));
        pass(10 * MILLI).await;
    }
    let mut served: Vec<_> = join_all(calls).await.into_iter().filter_map(Result::unwrap).collect();
    served.sort_unstable();
    served
}

/// The time in which 432 clients make ten calls each, of which none may be refused.
async fn closed_loop(queue: &Arc<CallQueue>, to: &Backend) -> Duration {
    let began = Instant::now();
    let client = async |_| {
        for _ in 0..10 {
            assert!(call(Arc::clone(queue), 1, to.clone()).await.is_some());
        }
    };
    join_all((0..432).map(&client)).await;
    began.elapsed()
}

fn start(queue: &Arc<CallQueue>, caller: u64, count: usize) -> Vec<CountedCall> {
    (0..count).filter_map(|_| queue.try_start(normal(caller))).collect()
}

fn assert_empty(queue: &CallQueue) {
    let state = queue.state.lock();
    assert_eq!((state.open(), state.by_caller.len()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn at_twice_the_capacity_calls_are_served_in_time_and_a_modest_caller_loses_none() {
    let (calls, cluster) = (OpenCalls::default(), backend(20, 20));
    let queue = &calls.writes;
    let (flood, modest) =
        tokio::join!(open_loop(queue, 1, &cluster, 1_900), open_loop(queue, 2, &cluster, 100));
    assert_eq!(modest.len(), 1_000);
    assert!((8_500..10_000).contains(&flood.len()), "{}", flood.len());
    let p99 = flood[flood.len() * 99 / 100];
    assert!(p99 < SECOND, "{p99:?}");
    assert!(calls.is_overloaded());
    pass(2 * SECOND).await;
    assert!(!calls.is_overloaded());
    assert_empty(queue);
}

#[tokio::test(start_paused = true)]
async fn later_steps_are_never_refused_and_keep_new_work_of_their_caller_out() {
    let queue = OpenCalls::default().writes;
    let running = start(&queue, 1, RUNNING_MIN);
    pass(STALL_AFTER).await;
    let until = Instant::now() + 5 * SECOND;
    let steps = join_all((0..2_000).map(|_| queue.wait_without_refusal(normal(1), until)));
    let (steps, ()) = tokio::join!(steps, async {
        pass(SECOND).await;
        assert_eq!(queue.state.lock().running, RUNNING_MIN);
        assert!(queue.is_overloaded());
        assert!(matches!(queue.wait(normal(1), until).now_or_never(), Some(Err(_))));
        assert_eq!(start(&queue, 2, 100).len(), 100);
        let is_delayed = |has_connection| queue.delay_refusal(SECOND, has_connection).is_some();
        assert_eq!([false, true].map(is_delayed), [false, true]);
    });
    assert_eq!(queue.state.lock().running, RUNNING_MIN + 2_000);
    drop((running, steps));
    assert_empty(&queue);
}

#[tokio::test(start_paused = true)]
async fn under_overload_only_the_caller_with_a_long_queue_is_refused_without_a_wait() {
    let queue = OpenCalls::default().writes;
    open_loop(&queue, 1, &backend(10, 20), 1_000).await;
    let _running = start(&queue, 1, 1_000);
    let wait = |caller| queue.wait(normal(caller), Instant::now() + SECOND).boxed();
    let mut waiting: Vec<_> = (0..1_000).map(|_| wait(1)).collect();
    waiting.retain_mut(|it| it.now_or_never().is_none());
    assert!((1..RUNNING_MIN).contains(&waiting.len()), "{}", waiting.len());
    assert!(wait(2).now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn clients_that_repeat_refused_calls_at_once_do_not_prolong_an_overload() {
    let (calls, cluster) = (OpenCalls::default(), backend(5, 20));
    open_loop(&calls.writes, 1, &cluster, 500).await;
    assert!(calls.is_overloaded());
    let began = Instant::now();
    let client = async |_| {
        while began.elapsed() < 15 * SECOND {
            if call(Arc::clone(&calls.writes), 1, cluster.clone()).await.is_none() {
                assert!(began.elapsed() < 10 * SECOND);
                send_refusal(Arc::clone(&calls.writes)).await;
                pass(10 * MILLI).await;
            }
        }
    };
    join_all((0..RUNNING_MIN).map(&client)).await;
    assert!(!calls.is_overloaded());
    assert_empty(&calls.writes);
}

#[tokio::test(start_paused = true)]
async fn gateways_do_not_take_the_queue_of_the_others_for_distance() {
    let (queues, cluster) = ([(); 3].map(|()| OpenCalls::default().writes), backend(10, 20));
    let overload = || join_all(queues.iter().map(|queue| open_loop(queue, 1, &cluster, 400)));
    overload().await;
    overload().await;
    for served in overload().await {
        let p99 = served[served.len() * 99 / 100];
        assert!(served.len() > 1_000 && p99 < SECOND, "{} calls, {p99:?}", served.len());
    }
}

#[tokio::test(start_paused = true)]
async fn clients_that_wait_for_slow_answers_are_not_refused_and_use_the_whole_capacity() {
    let time = closed_loop(&OpenCalls::default().writes, &backend(10, 25)).await;
    assert!(time < 11 * SECOND, "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn a_long_link_delays_no_call() {
    let (queue, distant) = (OpenCalls::default().writes, backend(10_000, 1_200));
    call(Arc::clone(&queue), 1, distant.clone()).await.unwrap();
    let served = open_loop(&queue, 1, &distant, 1_000).await;
    assert_eq!((served.len(), served.last()), (10_000, Some(&distant.1)));
}

#[test]
fn the_limit_recovers_if_fewer_calls_are_no_faster() {
    for is_overloaded in [false, true] {
        let mut limit = RunningLimit::default();
        limit.record(MILLI, 1, false);
        let answer = |_| {
            limit.record(SECOND, limit.get(is_overloaded).min(500), is_overloaded);
            limit.get(is_overloaded)
        };
        let limits: Vec<_> = (0..2_500).map(answer).collect();
        assert!(limits.contains(&RUNNING_MIN) && limits[2_499] > 500, "{}", limits[2_499]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_hot_key_delays_neither_another_caller_nor_the_other_half_of_the_calls() {
    for (caller, rate) in [(2, 100), (1, 800)] {
        let (queue, hot, rest) = (OpenCalls::default().writes, backend(1, 2), backend(100, 5));
        let (_, served) =
            tokio::join!(open_loop(&queue, 1, &hot, 800), open_loop(&queue, caller, &rest, rate));
        assert_eq!((served.len(), served.last()), (10 * rate as usize, Some(&rest.1)));
    }
}

#[tokio::test(start_paused = true)]
async fn idle_calls_keep_no_other_caller_out_and_one_answer_ends_their_stall() {
    let queue = OpenCalls::default().writes;
    let _idle = start(&queue, 1, 1_000);
    pass(STALL_AFTER).await;
    for code in [Code::Unavailable, Code::FailedPrecondition] {
        pass(PROBE_INTERVAL).await;
        let mut probes = start(&queue, 1, 1_000);
        assert_eq!((probes.len(), start(&queue, 2, 1_000).len()), (1, RUNNING_MIN / 2));
        assert!(queue.try_start(Requester { caller: 3, priority: Priority::Batch }).is_none());
        probes.remove(0).end(code);
    }
    assert_eq!(start(&queue, 1, 1_000).len(), 1_000);
}

#[tokio::test(start_paused = true)]
async fn a_parked_call_makes_room_once_and_a_cancelled_one_keeps_none() {
    let queue = OpenCalls::default().writes;
    let running = start(&queue, 1, RUNNING_MIN);
    pass(STALL_AFTER).await;
    let mut waiting = [(); 3].map(|()| queue.wait(normal(1), Instant::now() + SECOND).boxed());
    assert!(waiting.iter_mut().all(|it| it.now_or_never().is_none()));
    let mut blocked =
        [(); 2].map(|()| running[0].clone().wait_for_key(std::future::pending::<()>()).boxed());
    assert!(blocked.iter_mut().all(|it| it.now_or_never().is_none()));
    assert!((0..2).all(|_| running[1].try_wait_for_leader(RangeId(1))));
    assert_eq!(queue.state.lock().waiting.len(), 1);
    drop(blocked);
    assert_eq!(queue.state.lock().running, RUNNING_MIN + 1);
    assert!(queue.wait(normal(1), Instant::now() + SECOND).await.is_err());
    drop((waiting, running));
    assert_empty(&queue);
}

#[tokio::test(start_paused = true)]
async fn errors_and_waits_for_a_leader_do_not_lower_the_limit() {
    for (code, had_leader, is_limited) in
        [(Code::Ok, true, true), (Code::Ok, false, false), (Code::Unavailable, true, false)]
    {
        let queue = OpenCalls::default().writes;
        call(Arc::clone(&queue), 1, backend(1, 1)).await.unwrap();
        let (_first, slow) = (start(&queue, 1, 100), start(&queue, 1, 700));
        assert!(had_leader || slow.iter().all(|it| it.try_wait_for_leader(RangeId(1))));
        pass(3 * SECOND).await;
        slow.into_iter().for_each(|it| it.end(code));
        assert_eq!(queue.state.lock().limit.get(false) < 700, is_limited);
    }
}
