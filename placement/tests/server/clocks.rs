//! Timestamps of members whose clocks are wrong.

use crate::support::{FakeNode, Quorum, eventually, registration, soon};
use rangedb_host::{SkewedClock, SystemClock};
use rangedb_placement_client::TimestampClient;
use rangedb_types::{Timestamp, WallClock as _};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// How far timestamps may be from the time of day: every election puts them a few seconds ahead.
const NEAR_MS: u64 = 120_000;

/// How far a timestamp is from the right time.
fn off_by_ms(timestamp: Timestamp) -> u64 {
    timestamp.physical_ms().abs_diff(SystemClock::new().now_ms())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_clock_is_a_day_ahead_uses_the_others_time() {
    let mut quorum = Quorum::start(3).await;
    let cancel = CancellationToken::new();
    let timestamps = TimestampClient::start(quorum.client(), cancel.clone());
    let before = timestamps.get(soon()).await.unwrap();
    quorum.stop_member(1).await;
    quorum.start_member_with(1, Arc::new(SkewedClock::new(DAY))).await;
    quorum.ready().await;
    let leader = quorum.leader().await;
    if leader != 1 {
        // The third member misses an entry, so that only member 1 can win.
        let third = if leader == 2 { 3 } else { 2 };
        quorum.stop_member(third).await;
        FakeNode::register(&quorum.client(), registration(1)).await.unwrap();
        quorum.stop_member(leader).await;
        quorum.start_member(third).await;
        quorum.leader().await;
        quorum.start_member(leader).await;
        quorum.ready().await;
    }
    assert_eq!(quorum.leader().await, 1);
    let handed_out = timestamps.get(soon()).await.unwrap();
    assert!(handed_out > before);
    assert!(off_by_ms(handed_out) < NEAR_MS, "{} ms", off_by_ms(handed_out));
    cancel.cancel();
    timestamps.stopped().await;
    quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn time_advances_after_the_clock_of_a_lone_member_was_corrected() {
    /// How far the oracle's time must advance while the clock is behind it.
    const PASSES_MS: u64 = 1_000;
    let mut quorum = Quorum::start(1).await;
    quorum.stop_member(1).await;
    let clock = Arc::new(SkewedClock::new(DAY));
    quorum.start_member_with(1, clock.clone()).await;
    let cancel = CancellationToken::new();
    let timestamps = TimestampClient::start(quorum.client(), cancel.clone());
    let mut last = timestamps.get(soon()).await.unwrap();
    assert!(off_by_ms(last) > NEAR_MS, "there is no other clock to compare with");
    clock.set_ahead(Duration::ZERO);
    // First in the same term, then in a term that begins ahead of the clock.
    for _ in 0..2 {
        let begun = Instant::now();
        let first = timestamps.get(soon()).await.unwrap();
        assert!(first > last, "{first} after {last}");
        last = first;
        eventually("the oracle's time advances", async || {
            last = timestamps.get(soon()).await.unwrap();
            last.physical_ms() >= first.physical_ms() + PASSES_MS
        })
        .await;
        // Slower than the clock, which could not catch up otherwise.
        assert!(
            begun.elapsed() >= Duration::from_millis(PASSES_MS * 3 / 2),
            "{:?}",
            begun.elapsed()
        );
        quorum.stop_member(1).await;
        quorum.start_member(1).await;
        quorum.ready().await;
    }
    cancel.cancel();
    timestamps.stopped().await;
    quorum.stop().await;
}
