use super::owners::{BLOCKERS_MAX, LIFETIME};
use super::queues::PLACE_BYTES;
use super::*;
use futures::FutureExt as _;
use rangedb_engine::Family;
use rangedb_mvcc::key::{encode_key, versioned_key};
use tokio::task::unconstrained;
use tokio::time::advance;

const TURN: Duration = Duration::from_millis(100);

fn keys(names: &'static str) -> Vec<Bytes> {
    names.split(' ').map(Bytes::from).collect()
}

fn join_as(kind: WaitKind, table: &WaitTable, id: u64, names: &'static str) -> WaitGuard {
    table.join(kind, Timestamp(id), &keys(names)).unwrap()
}

fn join(table: &WaitTable, id: u64, names: &'static str) -> WaitGuard {
    join_as(WaitKind::Loser, table, id, names)
}

fn is_first(waiter: &WaitGuard) -> bool {
    waiter.ahead().is_none()
}

fn is_woken(waiter: &WaitGuard) -> bool {
    waiter.wait(Instant::now() + TURN).now_or_never().is_some()
}

fn version(key: &str) -> [Mutation; 1] {
    [Mutation::put(Family::Write, versioned_key(key.as_bytes(), Timestamp(99)), vec![1])]
}

fn reserved(id: u64, prefixes: &str) -> ReservedSpans {
    let spans = prefixes.split(' ').map(|it| Span::of_prefix(it.as_bytes())).collect();
    ReservedSpans { id: Timestamp(id), spans, admitted: Vec::new() }
}

/// Whether one write of these sorted keys is refused.
fn refuses(table: &WaitTable, keys: &str) -> bool {
    let spans = || keys.split(' ').map(|key| Span::of_key(key.as_bytes()));
    table.refuses(|it| spans().any(|key| it.overlaps(&key)), || spans().reduce(Span::hull).unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_version_ends_one_turn_and_releases_the_oldest_loser_of_each_of_its_keys() {
    let table = WaitTable::new(&NodeBudget::default());
    let losers = [(9, "a"), (7, "a b"), (8, "b"), (10, "a"), (11, "c")];
    let losers = losers.map(|(id, keys)| join(&table, id, keys));
    assert_eq!(losers.each_ref().map(is_first), [false, true, false, false, true]);
    let mut turn = Box::pin(table.take_turn(Timestamp(7), TURN));
    assert!(turn.as_mut().now_or_never().is_none());
    assert!(!is_first(&join(&table, 1, "a")), "a turn is ahead of older losers");
    table.record_proposal(&version("b"), false);
    assert!(turn.now_or_never().is_some());
    assert_eq!([0, 2, 3].map(|at| is_first(&losers[at])), [true, true, false]);
    drop(losers);
    assert!(table.0.content.lock().is_none());
}

#[test]
fn a_transaction_that_loses_again_is_ahead_of_those_that_began_after_its_first_attempt() {
    let table = WaitTable::new(&NodeBudget::default());
    let younger = join(&table, 8, "a");
    let again = table.join_losers(Timestamp(12), Timestamp(7), &keys("a")).unwrap();
    assert_eq!([&again, &younger].map(is_first), [true, false]);
}

#[tokio::test(start_paused = true)]
async fn the_commit_of_an_intent_from_before_a_turn_does_not_end_it() {
    let table = WaitTable::new(&NodeBudget::default());
    let [_first, second] = [1, 2].map(|id| join(&table, id, "a"));
    let mut turn = Box::pin(table.take_turn(Timestamp(1), TURN));
    assert!(turn.as_mut().now_or_never().is_none());
    table.record_proposal(&version("a"), true);
    table.record_proposal(&[Mutation::put(Family::Lock, encode_key(b"a"), vec![1])], false);
    assert!(!is_first(&second));
    table.record_proposal(&version("a"), true);
    assert!(is_first(&second));
}

#[tokio::test(start_paused = true)]
async fn a_hundred_losers_that_give_up_take_the_time_of_a_few_turns() {
    let (table, began) = (WaitTable::new(&NodeBudget::default()), Instant::now());
    let losers: Vec<_> = (0..100).map(|id| join(&table, id, "a")).collect();
    for loser in losers {
        assert!(is_first(&loser));
        table.take_turn(loser.id.transaction, TURN).await;
    }
    assert!((4 * TURN..8 * TURN).contains(&began.elapsed()), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_version_between_two_turns_restores_their_whole_length() {
    let table = WaitTable::new(&NodeBudget::default());
    let _losers = [1, 2, 3].map(|id| join(&table, id, "a"));
    let unused_turn = async |id| {
        let began = Instant::now();
        table.take_turn(Timestamp(id), TURN).await;
        began.elapsed()
    };
    assert_eq!([unused_turn(1).await, unused_turn(2).await], [TURN, TURN / 2]);
    table.record_proposal(&version("a"), false);
    assert_eq!(unused_turn(3).await, TURN);
}

#[tokio::test(start_paused = true)]
async fn each_kind_has_a_share_of_its_own() {
    let budget = NodeBudget::new(4_000 * PLACE_BYTES);
    let table = WaitTable::new(&budget);
    let full =
        [WaitKind::Observer, WaitKind::Commit, WaitKind::Lock, WaitKind::Loser].map(|kind| {
            let join = |id: u64| table.join(kind, Timestamp(id), &[Bytes::from(id.to_string())]);
            let waiters: Vec<_> = (0..).map_while(join).collect();
            assert!((100..1_500).contains(&waiters.len()), "{}", waiters.len());
            let next_call = join(0);
            assert_eq!(next_call.is_some(), kind == WaitKind::Lock);
            (waiters, next_call)
        });
    drop(full);
    assert_eq!(budget.used_bytes(), 0);
    assert!(table.0.content.lock().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_step_wakes_all_observers_and_the_oldest_commit_of_its_keys() {
    let table = WaitTable::new(&NodeBudget::default());
    let reads = ["a", "a", "b"].map(|key| join_as(WaitKind::Observer, &table, 1, key));
    let [eight, six, seven] = [(8, "a"), (6, "a b"), (7, "b")]
        .map(|(id, keys)| join_as(WaitKind::Commit, &table, id, keys));
    assert_eq!(table.first(WaitKind::Commit, &keys("b c")), Some(Timestamp(6)));
    table.wake(&Scope::Span(Span::of_prefix(b"a")));
    assert_eq!(reads.each_ref().map(is_woken), [true, true, false]);
    assert_eq!([&six, &seven, &eight].map(is_woken), [true, false, false]);
    drop(six);
    assert_eq!([&seven, &eight].map(is_woken), [true, true]);
}

#[tokio::test(start_paused = true)]
async fn locks_wait_in_the_order_of_arrival_also_across_calls() {
    let table = WaitTable::new(&NodeBudget::default());
    let lock = |id| join_as(WaitKind::Lock, &table, id, "k");
    let [first, second, third, fourth] = [9, 5, 7, 6].map(lock);
    table.wake(&Scope::Key("k".into()));
    assert_eq!([&first, &second].map(is_woken), [true, false]);
    drop(second);
    assert!(!is_woken(&third), "the head is still there");
    let mut kept = Box::pin(first.stay(Instant::now() + TURN));
    assert!(kept.as_mut().now_or_never().is_none());
    let again = lock(9);
    assert!(kept.now_or_never().is_some());
    assert_eq!([again.ahead(), third.ahead()], [None, Some(Timestamp(9))]);
    drop(again);
    assert_eq!([&third, &fourth].map(is_woken), [true, false]);
    assert_eq!([third.ahead(), fourth.ahead()], [None, Some(Timestamp(7))]);
}

#[tokio::test(start_paused = true)]
async fn the_victim_of_a_deadlock_receives_the_cycle_also_in_its_next_call() {
    let (table, cycle) = (WaitTable::new(&NodeBudget::default()), vec![Timestamp(9), Timestamp(8)]);
    let lock = |id| join_as(WaitKind::Lock, &table, id, "k");
    let [other, victim] = [8, 9].map(lock);
    table.abort(Timestamp(9), &cycle);
    assert!(is_woken(&victim) && victim.deadlock().is_some());
    assert_eq!([other.deadlock(), lock(9).deadlock()], [None, Some(cycle)]);
}

#[tokio::test(start_paused = true)]
async fn a_reservation_covers_its_spans_for_a_time_that_repetitions_do_not_extend() {
    let (table, wanted) = (WaitTable::new(&NodeBudget::default()), reserved(1, "b d"));
    let loser = join(&table, 0, "d");
    for _ in 0..2 {
        assert!(table.reserve(&wanted, Instant::now()).await);
        table.release(Timestamp(2));
        let refused = ["a", "b", "b1", "c", "d", "e"].map(|key| refuses(&table, key));
        assert_eq!(refused, [false, true, true, false, true, false]);
        assert!(!is_first(&loser));
        advance(LIFETIME / 2).await;
    }
    assert!(!refuses(&table, "b") && is_first(&loser));
    for _ in 0..2 {
        assert!(!table.reserve(&wanted, Instant::now() + LIFETIME).await);
        advance(LIFETIME / 2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn owners_take_turns_with_each_other_and_with_refused_writers() {
    let (table, until) = (WaitTable::new(&NodeBudget::default()), Instant::now() + LIFETIME);
    let all: Vec<_> = (0..BLOCKERS_MAX as u64).map(|id| reserved(id, "b")).collect();
    assert!(table.reserve(&all[0], until).await);
    let mut waiting: Vec<_> =
        all[1..].iter().map(|it| Box::pin(unconstrained(table.reserve(it, until)))).collect();
    assert!(waiting.iter_mut().all(|it| it.now_or_never().is_none()));
    assert_eq!(table.reserve(&reserved(999, "b"), until).now_or_never(), Some(false));
    let mut poll = |at: usize| waiting[at].as_mut().now_or_never();

    table.release(Timestamp(0));
    assert_eq!([poll(1), poll(0)], [None, Some(true)], "no writer has waited");
    assert!(refuses(&table, "b"));
    table.release(Timestamp(1));
    assert!(poll(1).is_none() && !refuses(&table, "b"));
    advance(TURN).await;
    assert_eq!(poll(1), Some(true));
}

#[tokio::test(start_paused = true)]
async fn owners_of_different_keys_run_together_but_do_not_starve_a_batch_of_both() {
    let (table, now) = (WaitTable::new(&NodeBudget::default()), Instant::now());
    assert!(table.reserve(&reserved(1, "a"), now).await);
    assert!(table.reserve(&reserved(2, "b"), now).await);
    assert!(refuses(&table, "a b"));
    table.release(Timestamp(1));
    assert!(!table.reserve(&reserved(3, "a"), now + TURN).await);
    assert!(table.reserve(&reserved(4, "c"), now).await);
}

#[tokio::test(start_paused = true)]
async fn owners_of_different_keys_fill_a_share_of_the_node_until_they_are_trimmed() {
    let (budget, now) = (NodeBudget::new(1 << 20), Instant::now());
    let [large, other] = [(); 2].map(|()| WaitTable::new(&budget));
    let mut count = 0;
    while large.reserve(&reserved(count, &format!("{count:04}")), now).await {
        count += 1;
    }
    assert!((1_000..2_000).contains(&count), "{count}");
    assert!(other.reserve(&reserved(1, "a"), now).await);
    for has_reservations in [true, true, false] {
        assert_eq!([large.trim(), other.trim()], [has_reservations; 2]);
        advance(LIFETIME).await;
    }
    assert_eq!(budget.used_bytes(), 0);
}

#[test]
fn the_release_of_a_reservation_wakes_only_the_next_owner_of_its_keys() {
    let (mut owners, now) = (Owners::default(), Instant::now());
    let held = [(1, "a"), (2, "b"), (3, "a"), (4, "b"), (5, "a")]
        .map(|(id, key)| owners.try_reserve(&reserved(id, key), now, usize::MAX).is_ok());
    assert_eq!(held, [true, true, false, false, false]);
    let woken = |id| Vec::from_iter(owners.blocked_by(Timestamp(id)).map(|it| it.0));
    assert_eq!([1, 2, 3].map(woken), [[3], [4], [5]]);
}
