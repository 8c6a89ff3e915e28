//! Compares the replicas of each range that this node leads, once per interval and slice by slice.
//!
//! Each range has a fixed moment in the interval, which follows from its id, so the checks are spread evenly. A leader
//! also continues the comparisons that an earlier leader, or a failed attempt, has left unfinished.

use super::checks::{CheckScope, CheckStarter};
use super::unix_time;
use crate::execution::walk_pause;
use rangedb_host::SystemRandom;
use rangedb_multiraft::store::{ReplicaHandle, Store};
use rangedb_types::{Random as _, RangeId, Span};
use std::time::Duration;
use tokio::sync::broadcast;
use tokio::time::{sleep, timeout};

/// A node starts no checks during this part of the interval after its start, while it catches up and fills its caches.
const WARM_UP_PART: u32 = 24;
/// The pause between two searches for ranges that are due, unless the interval is short or the replicas are very many.
const PAUSE: Duration = Duration::from_secs(60);
/// The next check starts after this time at the latest.
const CHECK_TIME_MAX: Duration = Duration::from_secs(60);

pub(super) struct ComparisonSchedule {
    pub(super) store: Store,
    pub(super) starter: CheckStarter,
    /// The ids of the checks that this node has compared.
    pub(super) compared_ids: broadcast::Sender<u64>,
    pub(super) interval: Duration,
}

impl ComparisonSchedule {
    pub(super) async fn run(self) {
        let (store, interval) = (&self.store, self.interval);
        sleep(interval / WARM_UP_PART).await;
        let mut before = unix_time();
        loop {
            sleep(walk_pause(PAUSE.min(interval / 4), store.replicas_count())).await;
            let now = unix_time();
            for replica in store.replicas() {
                // The rest comes first, or a range that needs longer than the interval would never reach its end.
                self.check_rest(&replica).await;
                if is_due(replica.range_id(), interval, before, now)
                    && replica.leadership().is_some()
                {
                    store.unfinished_comparisons().begin(&replica.descriptor().span);
                    self.check_rest(&replica).await;
                }
            }
            before = now;
        }
    }

    /// Checks the keys of a range that wait for it. After a failed proposal, the next search continues at the same key.
    async fn check_rest(&self, replica: &ReplicaHandle) {
        let mut attempted = None;
        while replica.leadership().is_some()
            && let Some(rest) =
                self.store.unfinished_comparisons().rest_of(&replica.descriptor().span)
            && attempted.as_ref() != Some(&rest.start)
        {
            attempted = Some(rest.start.clone());
            let _ =
                timeout(CHECK_TIME_MAX.min(self.interval), self.check_slice(replica, rest)).await;
        }
    }

    async fn check_slice(&self, replica: &ReplicaHandle, keys: Span) {
        let (check_id, mut compared) =
            (SystemRandom.next_u64().max(1), self.compared_ids.subscribe());
        match self.starter.start(replica, check_id, CheckScope::Periodic(keys)).await {
            // A replica keeps only a few checksums, so the leader must not run ahead of a slower voter.
            Ok(Some(_)) => while compared.recv().await != Ok(check_id) {},
            Ok(None) => {
                replica.checksum(check_id, CHECK_TIME_MAX).await;
            }
            Err(_) => {}
        }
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
