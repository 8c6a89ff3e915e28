//! Limits the calls in progress while three quarters of them are late.
//!
//! The credit of nodes does not cover this: no node sees a queue in the gateway, and a call with several steps must be
//! refused before its first one.
//!
//! Invariant: a caller with less than an equal share of the limit is not refused.

use super::{CALLS_MIN, Origin, Priority};
use crate::errors::Failure;
use parking_lot::Mutex;
use rangedb_service::load_limit::{LoadBounds, LoadLimit};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

const BOUNDS: LoadBounds = LoadBounds {
    min: CALLS_MIN,
    max: 1 << 20,
    target: Duration::from_millis(100),
    unloaded_max: Duration::from_millis(400),
};
/// So many served calls count with their lower quartile. While too many transactions wait for each other, a few meet no
/// other one, and would hide the delay.
const GROUP_CALLS: u32 = 32;

/// The open calls of one kind.
pub struct OpenCalls(Mutex<CallCounts>);

/// The number of open calls that wait for their turn after a conflict. They cause no load, and do not count for the limit.
#[derive(Clone, Default)]
pub struct QueuedCalls(Arc<AtomicUsize>);

/// Counts as queued until it is dropped.
pub struct QueuedCall(QueuedCalls);

impl QueuedCalls {
    pub fn enter(&self) -> QueuedCall {
        self.0.fetch_add(1, Ordering::Relaxed);
        QueuedCall(self.clone())
    }
}

impl Drop for QueuedCall {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

struct CallCounts {
    queued: QueuedCalls,
    limit: LoadLimit,
    all: usize,
    /// No entry is zero.
    by_caller: BTreeMap<u64, usize>,
    /// The latencies of fewer than [`GROUP_CALLS`] calls.
    group: Vec<Duration>,
}

impl CallCounts {
    fn record_served(&mut self, latency: Duration, now: Instant) {
        self.group.push(latency);
        if self.group.len() == GROUP_CALLS as usize {
            let (_, quartile, _) = self.group.select_nth_unstable(GROUP_CALLS as usize / 4);
            self.limit.record_answers(GROUP_CALLS, *quartile, now);
            self.group.clear();
        }
    }
}

/// Counts as open until it is dropped.
pub struct AdmittedCall<'a> {
    calls: &'a OpenCalls,
    caller: u64,
    began: Instant,
    is_served: bool,
}

impl Default for OpenCalls {
    fn default() -> Self {
        Self::without(QueuedCalls::default())
    }
}

impl OpenCalls {
    pub fn without(queued: QueuedCalls) -> Self {
        let limit = LoadLimit::new(BOUNDS, Instant::now());
        Self(Mutex::new(CallCounts {
            queued,
            limit,
            all: 0,
            by_caller: BTreeMap::new(),
            group: Vec::new(),
        }))
    }

    /// Admits or refuses a call. Batch calls are not counted, because they wait for all others.
    pub fn admit(&self, origin: Origin) -> Result<Option<AdmittedCall<'_>>, Failure> {
        let (Origin { priority, caller }, began) = (origin, Instant::now());
        let CallCounts { queued, limit, all, by_caller, .. } = &mut *self.0.lock();
        let running = all.saturating_sub(queued.0.load(Ordering::Relaxed));
        let (limit, is_batch) = (limit.update(running, began), priority == Priority::Batch);
        let has_share = || by_caller.get(&caller).is_some_and(|it| it * by_caller.len() >= limit);
        if running >= limit && (is_batch || has_share()) {
            return Err(Failure::Overloaded);
        }
        if is_batch {
            return Ok(None);
        }
        *all += 1;
        *by_caller.entry(caller).or_default() += 1;
        Ok(Some(AdmittedCall { calls: self, caller, began, is_served: false }))
    }
}

impl AdmittedCall<'_> {
    /// Only a call that is served is measured: some errors are immediate, and others take long without any load.
    pub fn end(mut self, is_served: bool) {
        self.is_served = is_served;
    }
}

impl Drop for AdmittedCall<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        let mut counts = self.calls.0.lock();
        // If most calls wait for their turn, the latency says nothing about the load.
        if self.is_served && 2 * counts.queued.0.load(Ordering::Relaxed) < counts.all {
            counts.record_served(now - self.began, now);
        }
        counts.all -= 1;
        match counts.by_caller.get_mut(&self.caller) {
            Some(open) if *open > 1 => *open -= 1,
            _ => drop(counts.by_caller.remove(&self.caller)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admit(calls: &OpenCalls, caller: u64, count: usize) -> Vec<AdmittedCall<'_>> {
        let origin = Origin { caller, priority: Priority::Normal };
        (0..count).filter_map(|_| calls.admit(origin).ok()?).collect()
    }

    async fn after_slow_calls(is_served: bool) -> OpenCalls {
        let calls = OpenCalls::default();
        for _ in 0..8 {
            let open = admit(&calls, 1, 1_000);
            tokio::time::advance(Duration::from_secs(3)).await;
            open.into_iter().for_each(|call| call.end(is_served));
        }
        calls
    }

    #[tokio::test(start_paused = true)]
    async fn late_calls_are_limited_and_each_caller_keeps_a_share() {
        let calls = after_slow_calls(true).await;
        let batch = Origin { caller: 3, priority: Priority::Batch };
        let (first, second) = (admit(&calls, 1, 1_000), admit(&calls, 2, 1_000));
        assert!((CALLS_MIN..300).contains(&first.len()), "{}", first.len());
        assert_eq!(second.len(), first.len() / 2);
        assert!(calls.admit(batch).is_err());
        drop((first, second));
        assert!(calls.admit(batch).is_ok() && calls.0.lock().by_caller.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn calls_that_wait_for_their_turn_leave_their_places_to_others() {
        let calls = after_slow_calls(true).await;
        let (_open, queued) = (admit(&calls, 1, 1_000), calls.0.lock().queued.clone());
        let waiting: Vec<_> = (0..100).map(|_| queued.enter()).collect();
        assert_eq!(admit(&calls, 1, 1_000).len(), 100);
        drop(waiting);
        assert!(admit(&calls, 1, 1).is_empty());
    }

    #[test]
    fn a_few_fast_calls_do_not_hide_a_delay_and_a_slow_half_is_none() {
        for (one_fast_in, expected) in [(10, BOUNDS.min), (2, BOUNDS.max)] {
            let (mut counts, mut now) = (OpenCalls::default().0.into_inner(), Instant::now());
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
        let calls = after_slow_calls(false).await;
        assert_eq!(admit(&calls, 1, 5_000).len(), 5_000);
    }
}
