use super::*;
use bytes::Bytes;
use rangedb_types::Span;
use std::time::Duration;

fn key(key: &str) -> Scope {
    Scope::Key(Bytes::copy_from_slice(key.as_bytes()))
}

fn span(start: &str, end: &str) -> Scope {
    Scope::Span(Span { start: start.into(), end: end.into() })
}

fn exclusive(latches: &Latches, scope: Scope) -> Result<Latch, RequestError> {
    latches.enqueue(scope, Mode::Exclusive)
}

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(5)
}

#[tokio::test]
async fn exclusive_latches_of_a_key_are_held_in_order_of_arrival() {
    let latches = Latches::default();
    let first = exclusive(&latches, key("a")).unwrap();
    let mut second = exclusive(&latches, key("a")).unwrap();
    let mut third = exclusive(&latches, key("a")).unwrap();
    assert!(first.is_held() && !second.is_held() && !third.is_held());
    assert!(exclusive(&latches, key("b")).unwrap().is_held());
    drop(first);
    second.wait(soon()).await.unwrap();
    assert_eq!(third.wait(Instant::now()).await, Err(NOT_GRANTED_IN_TIME));
    drop(second);
    third.wait(soon()).await.unwrap();
    drop(third);
    assert!(latches.is_empty());
}

#[tokio::test]
async fn a_span_waits_for_its_keys_and_later_keys_wait_for_it() {
    let latches = Latches::default();
    let inside = exclusive(&latches, key("c")).unwrap();
    let mut wide = exclusive(&latches, span("b", "d")).unwrap();
    let mut later = exclusive(&latches, key("b")).unwrap();
    let outside = exclusive(&latches, key("d")).unwrap();
    assert!(!wide.is_held() && !later.is_held() && outside.is_held());
    drop(inside);
    wide.wait(soon()).await.unwrap();
    assert!(!later.is_held());
    drop(wide);
    later.wait(soon()).await.unwrap();
}

#[tokio::test]
async fn a_dropped_waiter_releases_later_latches() {
    let latches = Latches::default();
    let held = exclusive(&latches, key("x")).unwrap();
    let wide = exclusive(&latches, span("a", "")).unwrap();
    let mut other = exclusive(&latches, key("b")).unwrap();
    assert!(!wide.is_held() && !other.is_held());
    drop(wide);
    other.wait(soon()).await.unwrap();
    drop((held, other));
    assert!(latches.is_empty());
}

#[tokio::test]
async fn shared_latches_are_held_together_but_not_past_an_exclusive_one() {
    let latches = Latches::default();
    let shared = || latches.enqueue(key("a"), Mode::Shared).unwrap();
    let (first, second) = (shared(), shared());
    let mut alone = exclusive(&latches, key("a")).unwrap();
    let mut late = shared();
    assert!(first.is_held() && second.is_held() && !alone.is_held() && !late.is_held());
    drop(first);
    assert_eq!(late.wait(Instant::now()).await, Err(NOT_GRANTED_IN_TIME));
    drop(second);
    alone.wait(soon()).await.unwrap();
    drop(alone);
    late.wait(soon()).await.unwrap();
    drop(late);
    assert!(latches.is_empty());
}

#[test]
fn the_queue_is_bounded() {
    let latches = Latches::default();
    let _held = exclusive(&latches, key("a")).unwrap();
    let waiting: Vec<_> =
        (0..WAITING_MAX).map(|_| exclusive(&latches, key("a")).unwrap()).collect();
    assert_eq!(exclusive(&latches, key("a")).err(), Some(TOO_MANY_WAITING));
    assert!(exclusive(&latches, key("b")).is_ok(), "the latch of a free key does not wait");
    // Dropped in reverse, so that no release has many later latches to update.
    waiting.into_iter().rev().for_each(drop);
    assert_eq!(latches.len(), 1);
}

#[test]
fn the_latches_of_different_keys_wait_within_the_budget_of_the_node() {
    let waiting_max = 3 * WAITING_MAX / 2;
    let budget = rangedb_mvcc::NodeBudget::new(4 * WAITING_MAX * table::WAITING_BYTES);
    let [large, other] = [(); 2].map(|()| Latches::new(budget.share()));
    let pair = |latches: &Latches, number: usize| {
        let latch = || exclusive(latches, key(&number.to_string())).ok();
        latch().zip(latch())
    };
    let pairs: Vec<_> = (0..2 * waiting_max).map_while(|number| pair(&large, number)).collect();
    assert_eq!(pairs.len(), waiting_max);
    assert!(pair(&other, 0).is_some(), "another range still has room");
    drop(pairs);
    assert_eq!(budget.used_bytes(), 0);
}

/// Random latches against the definition: a latch is held exactly if no earlier one overlaps it in a mode that excludes
/// it.
#[test]
fn a_latch_is_held_if_no_earlier_one_excludes_it() {
    use rangedb_types::{Random, SeededRandom};
    for seed in 0..40 {
        println!("seed {seed}");
        let mut random = SeededRandom::new(seed);
        let latches = Latches::default();
        let mut live: Vec<Latch> = Vec::new();
        for _ in 0..300 {
            if random.below(3) == 0 && !live.is_empty() {
                let at = usize::try_from(random.below(live.len() as u64)).unwrap();
                drop(live.remove(at));
            } else {
                let (a, b) = (random.below(6) as u8, random.below(6) as u8);
                let key = |byte: u8| Bytes::copy_from_slice(&[byte]);
                let scope = match random.below(4) {
                    0 => Scope::Span(Span { start: vec![a.min(b)], end: vec![a.max(b) + 1] }),
                    1 => Scope::keys(vec![key(a), key(b), key(5)]),
                    _ => Scope::Key(key(a)),
                };
                let mode = |random: &mut SeededRandom| Mode::ALL[random.below(4) as usize];
                let mut parts = vec![Part { scope, mode: mode(&mut random) }];
                if random.below(3) == 0 {
                    // As in a commit that writes some keys and depends on reads of others.
                    let scope = Scope::Span(Span { start: vec![b], end: vec![b + 2] });
                    parts.push(Part { scope, mode: mode(&mut random) });
                }
                live.push(latches.enqueue_all(parts).unwrap());
            }
            let all: Vec<_> = live.iter().map(|latch| latch.parts.as_slice().to_vec()).collect();
            for (at, latch) in live.iter_mut().enumerate() {
                let granted = match latch.granted.as_mut() {
                    None => true,
                    Some(granted) => granted.try_recv().is_ok(),
                };
                if granted {
                    latch.granted = None;
                }
                let excludes = |other: &Part| {
                    let same =
                        |part: &Part| part.mode == other.mode && part.mode != Mode::Exclusive;
                    all[at].iter().any(|part| overlaps(&other.scope, &part.scope) && !same(part))
                };
                let free = !all[..at].iter().flatten().any(excludes);
                assert_eq!(granted, free);
            }
        }
    }
}

fn overlaps(a: &Scope, b: &Scope) -> bool {
    match (a, b) {
        (Scope::Key(a), Scope::Key(b)) => a == b,
        (Scope::Span(span), Scope::Key(key)) | (Scope::Key(key), Scope::Span(span)) => {
            span.contains(key)
        }
        (Scope::Span(a), Scope::Span(b)) => a.overlaps(b),
        (Scope::Keys(keys), other) | (other, Scope::Keys(keys)) => {
            keys.iter().any(|key| overlaps(&Scope::Key(key.clone()), other))
        }
    }
}

#[tokio::test]
async fn reads_wait_only_for_the_writers_that_hold_their_keys() {
    use futures::FutureExt as _;
    let (latches, keys) = (Latches::default(), [Bytes::from("a"), Bytes::from("c")]);
    let keys = ReadKeys::Listed(&keys);
    let reading = latches.enqueue(key("a"), Mode::Read).unwrap();
    let _other_key = exclusive(&latches, key("b")).unwrap();
    let parts = [Mode::Read, Mode::Exclusive].map(|mode| Part { scope: key("a"), mode });
    let first = latches.enqueue_all(parts.to_vec()).unwrap();
    let writers = latches.writers(keys);
    assert!(writers.is_empty() && latches.had_no_writers_since(writers));
    drop(reading);
    assert!(!latches.had_no_writers_since(writers), "the waiting latch was granted");

    let deleting = latches.enqueue(span("bb", "d"), Mode::Shared).unwrap();
    let _second = exclusive(&latches, key("a")).unwrap();
    let mut released = Box::pin(latches.released(keys, latches.writers(keys)));
    let later = latches.enqueue(key("c"), Mode::Shared).unwrap();
    assert!(later.is_held(), "a read delays no write");
    assert!((&mut released).now_or_never().is_none());
    drop(deleting);
    assert!((&mut released).now_or_never().is_none());
    drop(first);
    assert!(released.now_or_never().is_some());

    let of_span =
        |start: &str| latches.writers(ReadKeys::Span(&Span { start: start.into(), end: vec![] }));
    assert_eq!([of_span("c").is_empty(), of_span("d").is_empty()], [false, true]);
}

#[tokio::test]
async fn reads_wait_for_all_shared_writers_in_any_order() {
    use futures::FutureExt as _;
    let (latches, keys) = (Latches::default(), [Bytes::from("a")]);
    let keys = ReadKeys::Listed(&keys);
    let put = || latches.enqueue(key("a"), Mode::Shared).unwrap();
    let [first, second, third] = [put(), put(), put()];
    let mut released = Box::pin(latches.released(keys, latches.writers(keys)));
    let _later = put();
    for latch in [third, first, second] {
        assert!((&mut released).now_or_never().is_none());
        drop(latch);
    }
    assert!(released.now_or_never().is_some());
}

#[test]
#[should_panic(expected = "broken invariant: a write holds its latch")]
fn a_write_whose_latch_still_waits_breaks_an_invariant() {
    let latches = Latches::default();
    let enqueue = || latches.enqueue(Scope::Key("a".into()), Mode::Exclusive).unwrap();
    let (_held, waiting) = (enqueue(), enqueue());
    waiting.assert_held();
}
