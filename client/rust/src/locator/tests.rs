use super::*;
use rangedb_proto::LOCATED_KEYS_MAX;
use rangedb_proto::v1::SpanLocation;

const KEY: Bytes = Bytes::from_static(b"k");
const CURRENT: usize = 3;

fn span(start: &str, end: &str, leader: u64) -> SpanLocation {
    let mut span = SpanLocation::default();
    (span.start, span.end) = (start.to_owned().into(), end.to_owned().into());
    span.leader_node_id = leader;
    span
}

/// The first of four gateways is beside the leader of all keys.
fn poll(locator: &mut Locator, busy: [u32; 4], round_trips_ms: [u64; 4], now: Instant) {
    let answers = (0..4).map(|index| {
        let mut answer = LocateResponse::default();
        (answer.node_id, answer.busy_percent) = (index as u64 + 1, busy[index]);
        answer.spans.push(span("", "", 1));
        PollAnswer::Located(answer, Duration::from_millis(round_trips_ms[index]))
    });
    locator.end_poll(CURRENT, answers.collect(), now);
}

#[test]
fn calls_go_to_the_leader_however_busy_it_is_unless_it_is_farther() {
    for (busy, round_trips, expected) in [
        ([60, 0, 0, 0], [0; 4], Some(0)),
        ([100, 20, 20, 0], [0; 4], Some(0)),
        ([100, 20, 20, 0], [21, 0, 21, 0], Some(0)),
        ([0; 4], [21, 0, 0, 0], None),
        ([100, 0, 0, 0], [40, 0, 0, 0], None),
        ([0, 0, 0, 100], [40, 0, 0, 200], None),
        ([0; 4], [400; 4], Some(0)),
    ] {
        let mut locator = Locator::new(4, Instant::now());
        for _ in 0..30 {
            poll(&mut locator, busy, round_trips, Instant::now());
            assert_eq!(locator.choose(&Target::Leader(KEY)), expected, "{busy:?} {round_trips:?}");
        }
    }
}

#[test]
fn a_call_without_a_key_follows_the_last_one_with_a_key_unless_its_gateway_has_failed() {
    let mut locator = Locator::new(4, Instant::now());
    poll(&mut locator, [100, 20, 20, 0], [0; 4], Instant::now());
    locator.spans.insert(span("", "m", 1));
    locator.spans.insert(span("m", "", 2));
    assert_eq!(locator.choose(&Target::Anywhere), None);
    for (key, expected) in [("a", 0), ("z", 1)] {
        assert_eq!(locator.choose(&Target::Leader(key.into())), Some(expected));
        assert_eq!(locator.choose(&Target::Anywhere), Some(expected));
    }
    locator.record_failure(1, Instant::now());
    assert_eq!(locator.choose(&Target::Anywhere), None);
    assert_eq!(locator.choose(&Target::Leader("z".into())), None);
}

#[test]
fn a_gateway_that_keeps_failing_is_avoided_ever_longer() {
    let mut now = Instant::now();
    let mut locator = Locator::new(4, now);
    for expected in [1, 4, 16, 64, 256, 256] {
        let chosen_after = (1..1000).find(|_| {
            now += POLL_INTERVAL;
            poll(&mut locator, [0; 4], [0; 4], now);
            locator.choose(&Target::Leader(KEY)) == Some(0)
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
