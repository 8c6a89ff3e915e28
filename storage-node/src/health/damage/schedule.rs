//! Starts a consistency check of each range that this node leads, once per interval.
//!
//! Each range has a fixed moment in the interval, which follows from its id, so the checks are spread evenly and no
//! state has to follow the leadership.

use super::unix_time;
use crate::execution::walk_pause;
use rangedb_host::SystemRandom;
use rangedb_multiraft::store::{ReplicaHandle, Store};
use rangedb_types::{Random as _, RangeId};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// A node starts no checks during this part of the interval after its start, while it catches up and fills its caches.
const WARM_UP_PART: u32 = 24;
/// The pause between two searches for ranges that are due, unless the interval is short or the replicas are very many.
const PAUSE: Duration = Duration::from_secs(60);
/// The next range is checked when the leader has its checksum, or after this time.
const CHECK_TIME_MAX: Duration = Duration::from_secs(60);

pub(super) async fn start_checks(store: Store, interval: Duration) {
    sleep(interval / WARM_UP_PART).await;
    let mut before = unix_time();
    loop {
        sleep(walk_pause(PAUSE.min(interval / 4), store.replicas_count())).await;
        let now = unix_time();
        for replica in store.replicas() {
            if is_due(replica.range_id(), interval, before, now) && replica.leadership().is_some() {
                // A check that fails is made again in the next interval.
                let _ = timeout(CHECK_TIME_MAX.min(interval), check(&replica)).await;
            }
        }
        before = now;
    }
}

async fn check(replica: &ReplicaHandle) {
    let check_id = SystemRandom.next_u64().max(1);
    if replica.consistency_check(check_id).await.is_ok() {
        replica.checksum(check_id, CHECK_TIME_MAX).await;
    }
}

/// True if a moment of the range lies in `(before, now]`.
fn is_due(range_id: RangeId, interval: Duration, before: Duration, now: Duration) -> bool {
    // Fibonacci hashing spreads consecutive ids evenly.
    let fraction = u128::from(range_id.get().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32);
    let offset_ms = (fraction * interval.as_millis()) >> 32;
    let round = |time: Duration| (time.as_millis() + offset_ms) / interval.as_millis();
    round(now) > round(before)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_range_is_due_once_per_interval_and_few_at_a_time() {
        let hours = |count: u64| Duration::from_secs(count * 3600);
        let due = |id, hour| is_due(RangeId(id), hours(24), hours(hour), hours(hour + 1));
        assert!((0..2400).all(|id| (100..124).filter(|hour| due(id, *hour)).count() == 1));
        assert!((100..124).all(|hour| (0..2400).filter(|id| due(*id, hour)).count() <= 110));
    }
}
