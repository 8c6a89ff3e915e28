//! Measures how much processor time this process can get (`docs/internals/slow-disks.md`).

use super::processor_use;
use crate::poll_pause;
use rangedb_types::starvation::{LATE_TIMER, ProcessorShare};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

/// No multiple of the 100 ms in which quotas are usually granted, or every timer would fire just after a new grant.
const TIMER_INTERVAL: Duration = Duration::from_millis(250);

/// Counts late timers, which show every cause alike: a quota, other processes, a hypervisor or swapping. A pause of any
/// length makes only one timer late.
#[derive(Debug, Default)]
pub struct ShareMeter {
    /// A bit for each of the last timers.
    late_timers: AtomicU16,
}

impl ShareMeter {
    /// Never returns.
    pub async fn run(&self) {
        let mut late_timers = 0_u16;
        loop {
            let timer = poll_pause(TIMER_INTERVAL);
            let due = timer.deadline();
            timer.await;
            late_timers = (late_timers << 1) | u16::from(due.elapsed() >= LATE_TIMER);
            self.late_timers.store(late_timers, Ordering::Relaxed);
        }
    }

    pub fn share(&self) -> ProcessorShare {
        let Some(measured) = processor_use() else { return ProcessorShare::default() };
        let used_micros = measured.capacity_micros * u64::from(measured.used_permille) / 1_000;
        let late_timers = self.late_timers.load(Ordering::Relaxed);
        ProcessorShare::estimate(late_timers, used_micros, measured.capacity_micros)
    }
}
