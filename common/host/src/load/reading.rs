//! From readings of the kernel's counters to the use of the process's fullest limit. Pure.

use super::kernel::Quota;
use super::{ASYNC_POOL, SATURATED_PERMILLE};
use crate::host::ProcessorUse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Older readings are dropped, except the last one.
const WINDOW: Duration = Duration::from_millis(4_500);
/// A machine is exhausted below this share of idle time.
const IDLE_SHARE_MIN: f64 = 0.15;
/// If other processes use less of an exhausted machine, its processors are a limit of this process.
const OTHERS_SHARE_MIN: f64 = 0.2;
/// Threads that wait for a processor for less of their time lose little.
const WAITING_SHARE_MIN: f64 = 0.1;
/// A process that gets its whole quota in this share of the periods waits for the quota, and not for the machine.
const THROTTLED_SHARE_MIN: f64 = 0.05;

/// Sums over the threads of a pool.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ThreadTimes {
    pub threads: u32,
    pub running: Duration,
    pub waiting: Duration,
}

/// The counters at one time.
#[derive(Clone, Debug, Default)]
pub(super) struct Reading {
    pub at: Duration,
    /// The processor time of the process.
    pub running: Duration,
    pub pools: BTreeMap<String, ThreadTimes>,
    pub quota: Option<Quota>,
    pub processors: u32,
    pub machine_idle: Option<Duration>,
    pub machine_id: u64,
    pub gateway_requests: u64,
    pub oracle_requests: u64,
}

/// The recent readings. Invariant: all have the same limits.
#[derive(Default)]
pub(super) struct RecentReadings {
    readings: VecDeque<Reading>,
    limited_since: Option<Duration>,
}

impl RecentReadings {
    /// `None` for the first reading under new limits.
    pub(super) fn add(&mut self, new: Reading) -> Option<ProcessorUse> {
        let limits = |it: &Reading| (it.processors, it.quota.map(|quota| quota.micros));
        self.readings.retain(|old| limits(old) == limits(&new));
        while self.readings.len() > 1 && self.readings[0].at + WINDOW < new.at {
            self.readings.pop_front();
        }
        let (measured, now) = (self.readings.front().map(|old| use_between(old, &new)), new.at);
        self.readings.push_back(new);
        let measured = measured?;
        let is_limited = measured.is_contended || measured.used_permille >= SATURATED_PERMILLE;
        let since = self.limited_since.filter(|_| is_limited).unwrap_or(now);
        self.limited_since = is_limited.then_some(since);
        Some(ProcessorUse { limited_for: now - since, ..measured })
    }
}

fn use_between(old: &Reading, new: &Reading) -> ProcessorUse {
    let seconds = (new.at - old.at).as_secs_f64();
    let share = |old: Duration, new: Duration| new.saturating_sub(old).as_secs_f64() / seconds;
    let (running, processors) = (share(old.running, new.running), f64::from(new.processors));
    // Each limit, with the processors that the process would use on reaching it.
    let mut limits = Vec::from_iter(new.quota.map(|it| ("quota", it.micros as f64 / 1e6)));
    let (mut waiting, mut async_micros) = (0.0_f64, None);
    for (name, pool) in &new.pools {
        let Some(old) = old.pools.get(name).filter(|it| it.threads == pool.threads) else {
            continue;
        };
        let (own, threads) = (share(old.running, pool.running), f64::from(pool.threads));
        waiting = waiting.max(share(old.waiting, pool.waiting) / threads);
        limits.extend((own > 0.0).then(|| (name.as_str(), threads * (running / own).max(1.0))));
        if name == ASYNC_POOL {
            async_micros = Some((own * 1e6) as u64);
        }
    }
    let (limit, capacity) = (limits.into_iter())
        .fold(("processors", processors), |least, it| if it.1 < least.1 { it } else { least });
    let idle = old.machine_idle.zip(new.machine_idle);
    let idle = idle.map_or(1.0, |(old, new)| share(old, new) / processors);
    let quotas = old.quota.zip(new.quota);
    let throttled = quotas.map_or(0.0, |(old, new)| share(old.throttled, new.throttled));
    let rate = |old: u64, new: u64| ((new - old) as f64 / seconds) as u64;
    ProcessorUse {
        used_permille: ((running / capacity).min(1.0) * 1e3).round() as u32,
        limit: limit.to_owned(),
        capacity_micros: (capacity * 1e6).round() as u64,
        async_micros,
        is_contended: idle < IDLE_SHARE_MIN
            && 1.0 - idle - running / processors >= OTHERS_SHARE_MIN
            && waiting >= WAITING_SHARE_MIN
            && throttled < THROTTLED_SHARE_MIN,
        machine_id: new.machine_id,
        limited_for: Duration::ZERO,
        gateway_requests: rate(old.gateway_requests, new.gateway_requests),
        oracle_requests: rate(old.oracle_requests, new.oracle_requests),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A steady process on four processors. Milliseconds a second: of the process, of its Raft thread running and
    /// waiting, and of idle processors. A quota is always used up.
    fn reading(second: u64, times: [u64; 4], quota: Option<u64>) -> Reading {
        let [total, running, waiting, idle] = times.map(|ms| Duration::from_millis(ms * second));
        let at = Duration::from_secs(second);
        Reading {
            at,
            running: total,
            pools: [("raft-0".to_owned(), ThreadTimes { threads: 1, running, waiting })].into(),
            quota: quota.map(|micros| Quota { micros, throttled: at }),
            processors: 4,
            machine_idle: Some(idle),
            ..Reading::default()
        }
    }

    #[test]
    fn the_fullest_own_limit_is_told_from_an_exhausted_machine() {
        for (times, quota, expected) in [
            ([0, 0, 0, 4_000], None, ("processors", 0, 4_000_000, false)),
            ([1_800, 900, 0, 2_000], None, ("raft-0", 900, 2_000_000, false)),
            ([3_800, 500, 400, 0], None, ("processors", 950, 4_000_000, false)),
            ([1_000, 500, 400, 0], None, ("raft-0", 500, 2_000_000, true)),
            ([20, 10, 20, 0], None, ("raft-0", 10, 2_000_000, false)),
            ([152, 50, 800, 0], Some(160_000), ("quota", 950, 160_000, false)),
        ] {
            let it = use_between(&reading(1, times, quota), &reading(3, times, quota));
            assert_eq!(
                (&*it.limit, it.used_permille, it.capacity_micros, it.is_contended),
                expected
            );
        }
    }

    #[test]
    fn a_new_quota_is_compared_only_with_the_time_since() {
        let mut window = RecentReadings::default();
        let mut add = |second, quota| {
            let measured = window.add(reading(second, [160, 0, 0, 3_000], quota));
            measured.map(|it| (it.used_permille, it.limited_for.as_secs()))
        };
        assert_eq!([0, 1].map(|second| add(second, None)), [None, Some((40, 0))]);
        let limited = [2, 3, 60].map(|second| add(second, Some(160_000)));
        assert_eq!(limited, [None, Some((1_000, 0)), Some((1_000, 57))]);
        assert_eq!([61, 62].map(|second| add(second, Some(320_000))), [None, Some((500, 0))]);
    }
}
