//! Timers for loops that poll. Waking a thread costs more than most polls, so these timers end on a common grid, and the
//! loops of a process share their wake-ups.

use crate::clock::uptime;
use std::time::Duration;
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval_at, sleep};

/// It divides the periods of the loops, so that they keep their rates.
const GRID: Duration = Duration::from_millis(50);

/// A pause that ends up to 50 ms early, unless it is shorter than 100 ms. Not for a wait that must have a minimum length.
pub fn poll_pause(pause: Duration) -> Sleep {
    sleep(shortened(pause, uptime()))
}

/// Ticks at once, and then on the grid. Missed ticks are skipped.
pub fn poll_interval(period: Duration) -> Interval {
    let now = Instant::now();
    let mut ticks = interval_at(now.checked_sub(past_grid(uptime())).unwrap_or(now), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

fn shortened(pause: Duration, now: Duration) -> Duration {
    if pause < 2 * GRID { pause } else { pause.saturating_sub(past_grid(now + pause)) }
}

fn past_grid(time: Duration) -> Duration {
    Duration::from_nanos((time.subsec_nanos() % GRID.subsec_nanos()).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_pauses_end_together_and_never_late() {
        let ms = Duration::from_millis;
        let end = |now, pause| ms(now) + shortened(ms(pause), ms(now));
        assert_eq!([end(1_000, 250), end(1_051, 200), end(1_199, 100)], [ms(1_250); 3]);
        assert_eq!(end(1_011, 40), ms(1_051));
    }
}
