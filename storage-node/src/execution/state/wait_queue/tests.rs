use super::losers::LOSERS_MAX;
use super::owners::{LIFETIME, OWNERS_MAX};
use super::*;
use futures::FutureExt as _;
use rangedb_engine::Family;
use rangedb_mvcc::key::{encode_key, versioned_key};
use tokio::task::unconstrained;
use tokio::time::advance;

const TURN: Duration = Duration::from_millis(100);

fn join<'a>(queue: &'a WaitQueue, id: u64, keys: &'static str) -> WaitingLoser<'a> {
    queue.join(Timestamp(id), keys.split(' ').map(Bytes::from).collect()).unwrap()
}

fn is_first(loser: &WaitingLoser<'_>) -> bool {
    loser.wait_until_first(|| Ok::<_, ()>(())).now_or_never().is_some()
}

fn version(key: &str) -> [Mutation; 1] {
    [Mutation::put(Family::Write, versioned_key(key.as_bytes(), Timestamp(99)), vec![1])]
}

fn reserved(id: u64, prefixes: &str) -> ReservedSpans {
    let spans = prefixes.split(' ').map(|it| Span::of_prefix(it.as_bytes())).collect();
    ReservedSpans { id: Timestamp(id), spans, admitted: Vec::new() }
}

/// Whether one write of these sorted keys is refused.
fn refuses(queue: &WaitQueue, keys: &str) -> bool {
    let spans = || keys.split(' ').map(|key| Span::of_key(key.as_bytes()));
    queue.refuses(|it| spans().any(|key| it.overlaps(&key)), || spans().reduce(Span::hull).unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_version_ends_one_turn_and_releases_the_oldest_loser_of_each_of_its_keys() {
    let queue = WaitQueue::default();
    let losers = [(9, "a"), (7, "a b"), (8, "b"), (10, "a"), (11, "c")];
    let losers = losers.map(|(id, keys)| join(&queue, id, keys));
    assert_eq!(losers.each_ref().map(is_first), [false, true, false, false, true]);
    let mut turn = Box::pin(queue.take_turn(Timestamp(7), TURN));
    assert!(turn.as_mut().now_or_never().is_none());
    assert!(!is_first(&join(&queue, 1, "a")), "a turn is ahead of older losers");
    queue.record_proposal(&version("b"), false);
    assert!(turn.now_or_never().is_some());
    assert_eq!([0, 2, 3].map(|at| is_first(&losers[at])), [true, true, false]);
    drop(losers);
    assert!(queue.places.lock().is_none());
}

#[tokio::test(start_paused = true)]
async fn the_commit_of_an_intent_from_before_a_turn_does_not_end_it() {
    let queue = WaitQueue::default();
    let [_first, second] = [1, 2].map(|id| join(&queue, id, "a"));
    let mut turn = Box::pin(queue.take_turn(Timestamp(1), TURN));
    assert!(turn.as_mut().now_or_never().is_none());
    queue.record_proposal(&version("a"), true);
    queue.record_proposal(&[Mutation::put(Family::Lock, encode_key(b"a"), vec![1])], false);
    assert!(!is_first(&second));
    queue.record_proposal(&version("a"), true);
    assert!(is_first(&second));
}

#[tokio::test(start_paused = true)]
async fn a_hundred_losers_that_give_up_take_the_time_of_a_few_turns() {
    let (queue, began) = (WaitQueue::default(), Instant::now());
    let losers: Vec<_> = (0..100).map(|id| join(&queue, id, "a")).collect();
    for loser in losers {
        assert!(is_first(&loser));
        queue.take_turn(loser.id, TURN).await;
    }
    assert!((4 * TURN..8 * TURN).contains(&began.elapsed()), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_version_between_two_turns_restores_their_whole_length() {
    let queue = WaitQueue::default();
    let _losers = [1, 2, 3].map(|id| join(&queue, id, "a"));
    let unused_turn = async |id| {
        let began = Instant::now();
        queue.take_turn(Timestamp(id), TURN).await;
        began.elapsed()
    };
    assert_eq!([unused_turn(1).await, unused_turn(2).await], [TURN, TURN / 2]);
    queue.record_proposal(&version("a"), false);
    assert_eq!(unused_turn(3).await, TURN);
}

#[tokio::test(start_paused = true)]
async fn losers_are_limited_and_stop_waiting_when_the_leadership_ends() {
    let queue = WaitQueue::default();
    let losers: Vec<_> = (0..LOSERS_MAX as u64).map(|id| join(&queue, id, "a")).collect();
    assert!(queue.join(Timestamp::MAX, vec!["b".into()]).is_none());
    assert_eq!(losers[9].wait_until_first(|| Err("replaced")).await, Err("replaced"));
}

#[tokio::test(start_paused = true)]
async fn a_reservation_covers_its_spans_for_a_time_that_repetitions_do_not_extend() {
    let (queue, wanted) = (WaitQueue::default(), reserved(1, "b d"));
    let loser = join(&queue, 0, "d");
    for _ in 0..2 {
        assert!(queue.reserve(&wanted, Instant::now()).await);
        queue.release(Timestamp(2));
        let refused = ["a", "b", "b1", "c", "d", "e"].map(|key| refuses(&queue, key));
        assert_eq!(refused, [false, true, true, false, true, false]);
        assert!(!is_first(&loser));
        advance(LIFETIME / 2).await;
    }
    assert!(!refuses(&queue, "b") && is_first(&loser));
    for _ in 0..2 {
        assert!(!queue.reserve(&wanted, Instant::now() + LIFETIME).await);
        advance(LIFETIME / 2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn owners_take_turns_with_each_other_and_with_refused_writers() {
    let (queue, until) = (WaitQueue::default(), Instant::now() + LIFETIME);
    let all: Vec<_> = (0..OWNERS_MAX as u64).map(|id| reserved(id, "b")).collect();
    assert!(queue.reserve(&all[0], until).await);
    let mut waiting: Vec<_> =
        all[1..].iter().map(|it| Box::pin(unconstrained(queue.reserve(it, until)))).collect();
    assert!(waiting.iter_mut().all(|it| it.now_or_never().is_none()));
    assert_eq!(queue.reserve(&reserved(999, "b"), until).now_or_never(), Some(false));
    let mut poll = |at: usize| waiting[at].as_mut().now_or_never();

    queue.release(Timestamp(0));
    assert_eq!([poll(1), poll(0)], [None, Some(true)], "no writer has waited");
    assert!(refuses(&queue, "b"));
    queue.release(Timestamp(1));
    assert!(poll(1).is_none() && !refuses(&queue, "b"));
    advance(TURN).await;
    assert_eq!(poll(1), Some(true));
}

#[tokio::test(start_paused = true)]
async fn owners_of_different_keys_run_together_but_do_not_starve_a_batch_of_both() {
    let (queue, now) = (WaitQueue::default(), Instant::now());
    assert!(queue.reserve(&reserved(1, "a"), now).await);
    assert!(queue.reserve(&reserved(2, "b"), now).await);
    assert!(refuses(&queue, "a b"));
    queue.release(Timestamp(1));
    assert!(!queue.reserve(&reserved(3, "a"), now + TURN).await);
    assert!(queue.reserve(&reserved(4, "c"), now).await);
}
