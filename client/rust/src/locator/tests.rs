use super::*;
use rangedb_proto::LOCATED_KEYS_MAX;
use rangedb_proto::v1::SpanLocation;

const KEY: Bytes = Bytes::from_static(b"k");
const CURRENT: usize = 3;

fn span(start: &str, end: &str, leader: u64) -> SpanLocation {
    let mut span = SpanLocation::default();
    (span.start, span.end) = (start.to_owned().into(), end.to_owned().into());
    (span.leader_node_id, span.follower_node_ids) = (leader, vec![2, 3]);
    span
}

/// The gateways are beside a leader, its two followers, and a node without a replica.
fn poll(locator: &mut Locator, busy: [u32; 4], round_trips_ms: [u64; 4], now: Instant) {
    let answers = (0..4).map(|index| {
        let mut answer = LocateResponse::default();
        (answer.node_id, answer.busy_percent) = (index as u64 + 1, busy[index]);
        answer.spans.push(span("", "", 1));
        PollAnswer::Located(answer, Duration::from_millis(round_trips_ms[index]))
    });
    locator.end_poll(CURRENT, answers.collect(), now);
}

/// How many of 1,000 calls each gateway gets.
fn spread(locator: &mut Locator, target: &Target) -> [u32; 4] {
    let mut calls = [0; 4];
    for _ in 0..1000 {
        calls[locator.choose(target, 1).unwrap_or(CURRENT)] += 1;
    }
    calls
}

#[test]
fn calls_go_to_the_leader_unless_it_is_busier_or_farther() {
    for (busy, round_trips, expected) in [
        ([60, 0, 0, 0], [0; 4], &[0][..]),
        ([80, 78, 100, 0], [0; 4], &[0]),
        ([100, 100, 100, 0], [0; 4], &[0]),
        ([100, 20, 20, 0], [0; 4], &[0, 1, 2]),
        ([100, 20, 20, 0], [21, 0, 21, 0], &[0, 1]),
        ([0; 4], [21, 0, 0, 0], &[CURRENT]),
        ([100, 0, 0, 0], [40, 0, 0, 0], &[CURRENT]),
        ([0, 0, 0, 100], [40, 0, 0, 200], &[CURRENT]),
        ([0; 4], [400; 4], &[0]),
    ] {
        let mut locator = Locator::new(4, Instant::now());
        poll(&mut locator, busy, round_trips, Instant::now());
        let calls = spread(&mut locator, &Target::Leader(KEY));
        let used: Vec<_> = (0..4).filter(|it| calls[*it] > 0).collect();
        assert_eq!(used, expected, "{busy:?} {round_trips:?}");
        assert!(spread(&mut locator, &Target::Commit(KEY)).contains(&1000));
    }
}

#[test]
fn successive_calls_share_a_gateway_only_among_many_open_ones() {
    for (open_calls, changes) in [(4, 9000..10_000), (200, 180..201), (100_000, 70..80)] {
        let mut locator = Locator::new(4, Instant::now());
        poll(&mut locator, [100, 20, 20, 0], [0; 4], Instant::now());
        let alone = spread(&mut locator, &Target::Leader(KEY));
        let choose = |_| locator.choose(&Target::Leader(KEY), open_calls).unwrap();
        let chosen: Vec<_> = (0..10_000).map(choose).collect();
        let changed = chosen.windows(2).filter(|pair| pair[0] != pair[1]).count();
        assert!(changes.contains(&changed), "{changed} changes with {open_calls} open calls");
        for (gateway, share) in alone.into_iter().enumerate() {
            let calls = chosen.iter().filter(|it| **it == gateway).count();
            assert!(calls.abs_diff(10 * share as usize) < 300, "{calls} calls for {share}");
        }
    }
}

#[test]
fn runs_avoid_a_follower_at_which_attempts_gather() {
    let mut locator = Locator::new(4, Instant::now());
    poll(&mut locator, [100, 20, 20, 0], [0; 4], Instant::now());
    let (even, commits) =
        (spread(&mut locator, &Target::Leader(KEY)), spread(&mut locator, &Target::Commit(KEY)));
    let helped = even[1] + even[2];
    for (open, expected) in [
        ([0, 10, 0, 0], even),
        ([90, 50, 60, 0], even),
        ([0, 90, 30, 0], [even[0], 0, helped, 0]),
        ([0, 30, 90, 0], [even[0], helped, 0, 0]),
    ] {
        locator.note_open_attempts(1, open.into_iter());
        assert_eq!(spread(&mut locator, &Target::Leader(KEY)), expected, "{open:?}");
        assert_eq!(spread(&mut locator, &Target::Commit(KEY)), commits, "{open:?}");
    }
}

#[test]
fn unequal_shares_divert_no_run_to_the_slower_or_the_busier_follower() {
    let shares = [(1, 100), (2, 300)];
    for (drawn, open, expected) in
        [(0, [0, 50, 100], None), (1, [0, 50, 150], None), (1, [0, 20, 150], Some(1))]
    {
        let other = shares::far_ahead_of(shares[drawn], shares.into_iter(), |index| open[index]);
        assert_eq!(other, expected, "{drawn} {open:?}");
    }
}

#[test]
fn calls_without_a_key_go_to_one_gateway_of_a_range_unless_it_has_failed() {
    for (busy, expected) in [([60, 20, 20, 0], 0), ([100, 20, 20, 0], 1), ([100, 100, 20, 0], 2)] {
        let mut locator = Locator::new(4, Instant::now());
        poll(&mut locator, busy, [0; 4], Instant::now());
        assert_eq!(locator.choose(&Target::Anywhere, 1), None);
        for _ in 0..100 {
            locator.choose(&Target::Leader(KEY), 1);
            assert_eq!(locator.choose(&Target::Anywhere, 1), Some(expected), "{busy:?}");
        }
        locator.record_failure(expected, Instant::now());
        assert_eq!(locator.choose(&Target::Anywhere, 1), None);
    }
}

#[test]
fn a_call_without_a_key_avoids_the_busier_of_two_ranges() {
    for (busy, expected) in [([60, 0, 0, 20], 3), ([99, 99, 99, 97], 3), ([97, 99, 99, 99], 0)] {
        let mut locator = Locator::new(4, Instant::now());
        poll(&mut locator, busy, [0; 4], Instant::now());
        locator.spans.insert(span("", "m", 1));
        locator.spans.insert(span("m", "", 4));
        let mut after = |keys: [&'static str; 2]| {
            for key in keys {
                locator.choose(&Target::Leader(key.into()), 1);
            }
            locator.choose(&Target::Anywhere, 1).unwrap()
        };
        let of_idle = if busy[0] < BUSY_PERCENT as u32 { 0 } else { expected };
        assert_eq!([after(["a", "z"]), after(["z", "a"])], [expected, of_idle], "{busy:?}");
    }
}

/// The figure of a follower is 92 % with a third of the calls, and reaches the leader's only with nearly half of them.
#[test]
fn followers_whose_batches_grow_get_calls_until_they_are_saturated() {
    let (mut locator, mut calls) = (Locator::new(4, Instant::now()), [1000, 0, 0, 0]);
    for _ in 0..25 {
        let used =
            |calls: u32| if calls < 333 { calls * 92 / 333 } else { 92 + (calls - 333) / 20 };
        poll(&mut locator, [99, used(calls[1]), used(calls[2]), 0], [0; 4], Instant::now());
        calls = spread(&mut locator, &Target::Leader(KEY));
    }
    assert!(calls[0] < 150, "{calls:?}");
}

/// Callers saturate the busiest server. A call costs its gateway one unit, and the leader `remote` if it comes from
/// another gateway. A poll sees the mean of the last `window` intervals.
#[test]
fn shares_settle_where_the_followers_are_nearly_as_busy_as_the_leader() {
    for (remote, seconds, window) in [(0.3, 1, 4), (0.45, 1, 4), (0.3, 9, 1), (0.45, 9, 1)] {
        let (mut locator, mut recent) = (Locator::new(4, Instant::now()), vec![[0_u32; 4]; window]);
        let (mut now, mut served) = (Instant::now(), 0.0);
        for number in 0..60 {
            now += Duration::from_secs(seconds);
            let sums = [0, 1, 2, 3].map(|server| recent.iter().map(|it| it[server]).sum::<u32>());
            poll(&mut locator, sums.map(|it| it / window as u32), [0; 4], now);
            let mut work = spread(&mut locator, &Target::Leader(KEY)).map(f64::from);
            work[0] += remote * (work[1] + work[2]);
            let most = work.into_iter().fold(0.0, f64::max);
            let used = work.map(|it| (100.0 * it / most).round() as u32);
            let is_settled = used[..3].iter().all(|it| *it > 80);
            assert!(number < 20 || is_settled, "{remote} {window}: {used:?} in poll {number}");
            served += if number < 20 { 0.0 } else { 1000.0 / most / 40.0 };
            assert!(number < 5 || used[1].min(used[2]) > 70, "{used:?} in poll {number}");
            recent[number % window] = used;
        }
        let possible = 1.0 + 2.0 * (1.0 - remote);
        assert!(served > 0.93 * possible, "{remote} {window}: {served} of {possible}");
    }
}

#[test]
fn a_leader_that_stays_saturated_keeps_no_call_until_it_is_idle() {
    for busy in [[100, 60, 60, 0], [100, 60, 100, 0]] {
        let mut locator = Locator::new(4, Instant::now());
        for (busy, polls, expected) in [(busy, 30, 0), ([0; 4], 7, 1000)] {
            (0..polls).for_each(|_| poll(&mut locator, busy, [0; 4], Instant::now()));
            let calls = spread(&mut locator, &Target::Leader(KEY));
            assert_eq!((calls[0], calls[CURRENT]), (expected, 0), "{busy:?}");
        }
    }
}

#[test]
fn a_gateway_that_keeps_failing_is_avoided_ever_longer() {
    let mut now = Instant::now();
    let mut locator = Locator::new(4, now);
    for expected in [1, 4, 16, 64, 256, 256] {
        let chosen_after = (1..1000).find(|_| {
            now += POLL_INTERVAL;
            poll(&mut locator, [0; 4], [0; 4], now);
            locator.choose(&Target::Leader(KEY), 1) == Some(0)
        });
        assert_eq!(chosen_after, Some(expected));
        (0..3).for_each(|_| locator.record_failure(0, now));
    }
}

#[test]
fn polls_are_rare_with_few_calls_and_while_all_fail() {
    for (pause_ms, all_fail, expected) in
        [(1, false, 60), (50, false, 9), (100, false, 0), (1, true, 4)]
    {
        let mut now = Instant::now();
        let (mut locator, mut polls) = (Locator::new(4, now), 0);
        for _ in 0..60_000 / pause_ms {
            now += Duration::from_millis(pause_ms);
            if locator.count_call(now).is_some() {
                polls += 1;
                if all_fail {
                    locator.end_poll(CURRENT, (0..4).map(|_| PollAnswer::Failed).collect(), now);
                }
            }
        }
        assert_eq!(polls, expected, "{pause_ms} {all_fail}");
    }
}

#[test]
fn a_span_replaces_those_that_it_overlaps_and_is_asked_for_once() {
    let mut spans = Spans::default();
    for new in [
        span("", "b", 1),
        span("b", "d", 2),
        span("d", "f", 3),
        span("f", "", 4),
        span("c", "f", 5),
    ] {
        spans.insert(new);
    }
    let leaders =
        [b"a", b"b", b"c", b"e", b"f"].map(|key| spans.find(key).map(|it| it.leader_node_id));
    assert_eq!(leaders, [Some(1), None, Some(5), Some(5), Some(4)]);
    assert_eq!(spans.begin_poll(), ["a", "b", "c", "f"]);
}

#[test]
fn a_full_cache_keeps_the_spans_in_use() {
    let (mut cache, key) = (Spans::default(), |number: usize| format!("{number:05}"));
    for number in 0..2 * spans::SPANS_MAX {
        cache.insert(span(&key(number), &key(number + 1), 1));
        if number % LOCATED_KEYS_MAX == 0 {
            assert!(cache.find(key(0).as_bytes()).is_some());
            cache.begin_poll();
        }
    }
    let kept =
        (0..2 * spans::SPANS_MAX).filter(|it| cache.find(key(*it).as_bytes()).is_some()).count();
    assert!((spans::SPANS_MAX - LOCATED_KEYS_MAX..=spans::SPANS_MAX).contains(&kept), "{kept}");
    assert_eq!(cache.begin_poll().len(), LOCATED_KEYS_MAX);
}
