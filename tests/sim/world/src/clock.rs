//! The clocks of one machine.

use crate::events::now;
use std::cell::Cell;
use std::time::Duration;

/// The world begins on 2030-01-01.
const BEGINNING: Duration = Duration::from_secs(1_893_456_000);
/// Programs subtract from `Instant::now()`.
const FIRST_UPTIME: Duration = Duration::from_secs(1_000_000);
/// Added for each further machine, so that the loops of different machines do not tick together.
const UPTIME_STEP: Duration = Duration::from_millis(350);
const MILLION: i64 = 1_000_000;

#[derive(Default)]
pub(crate) struct Clock {
    earlier_start: Duration,
    /// The true time and this clock's count when the drift last changed.
    anchor: Cell<(Duration, Duration)>,
    drift_ppm: Cell<i64>,
    is_stopped: Cell<bool>,
    pub wall_offset_ms: Cell<i64>,
    /// What `Instant` has not counted because the machine was suspended.
    pub suspended: Cell<Duration>,
    /// What only `Instant` has counted, in place of the time that computing takes.
    pub computed: Cell<Duration>,
}

impl Clock {
    pub fn of_machine(number: u32) -> Self {
        Self { earlier_start: UPTIME_STEP * number, ..Self::default() }
    }

    fn count(&self) -> Duration {
        let (since, count) = self.anchor.get();
        if self.is_stopped.get() {
            return count;
        }
        count + scale(now() - since, MILLION + self.drift_ppm.get(), MILLION)
    }

    pub fn set_drift_ppm(&self, drift_ppm: i64) {
        self.anchor.set((now(), self.count()));
        self.drift_ppm.set(drift_ppm);
    }

    pub fn set_stopped(&self, is_stopped: bool) {
        if is_stopped != self.is_stopped.get() {
            self.anchor.set((now(), self.count()));
            self.is_stopped.set(is_stopped);
        }
    }

    pub fn uptime(&self) -> Duration {
        FIRST_UPTIME + self.earlier_start + self.count()
    }

    /// The clock of `Instant` and of all timers.
    pub fn monotonic(&self) -> Duration {
        self.uptime() + self.computed.get() - self.suspended.get()
    }

    pub fn wall(&self) -> Duration {
        let (time, offset_ms) = (BEGINNING + self.count(), self.wall_offset_ms.get());
        let offset = Duration::from_millis(offset_ms.unsigned_abs());
        if offset_ms < 0 { time - offset } else { time + offset }
    }

    /// The true time at which [`Self::monotonic`] has passed `deadline`.
    pub fn true_time_of(&self, deadline: Duration) -> Duration {
        let left = deadline.saturating_sub(self.monotonic());
        now() + scale(left, MILLION, MILLION + self.drift_ppm.get()) + Duration::from_micros(1)
    }
}

fn scale(time: Duration, times: i64, per: i64) -> Duration {
    if times == per { time } else { time.mul_f64(times as f64 / per as f64) }
}
