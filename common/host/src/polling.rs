//! Timers for loops that poll. Waking a thread costs more than most polls, so these timers end on a common grid, and the
//! loops of a process share their wake-ups.
//!
//! A lone call to another process costs several times as much as one that follows another, because it finds the
//! processor's caches cold. So the loops that call once a second do that together, at the whole seconds of the machine's
//! uptime, which differ between machines.

use crate::clock::uptime;
use std::time::Duration;
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval_at, sleep};

/// It divides the periods of the loops, so that they keep their rates.
const GRID: Duration = Duration::from_millis(50);
const CALL_GRID: Duration = Duration::from_secs(1);

/// A pause that ends up to 50 ms early, unless it is shorter than 100 ms. Not for a wait that must have a minimum length.
pub fn poll_pause(pause: Duration) -> Sleep {
    sleep(shortened(pause, uptime()))
}

/// Ticks at once, and then on the grid. Missed ticks are skipped.
pub fn poll_interval(period: Duration) -> Interval {
    interval_since(past_grid(uptime(), GRID), period)
}

/// For a loop that calls other processes. Ticks at once, and then with the other such loops, so the first period may
/// be up to a second shorter. Missed ticks are skipped.
pub fn call_interval(period: Duration) -> Interval {
    interval_since(past_grid(uptime(), CALL_GRID), period)
}

/// The time until the loops of [`call_interval`] tick next, leaving out a tick within 50 ms.
pub fn until_next_calls() -> Duration {
    until_call_grid(uptime())
}

fn interval_since(age: Duration, period: Duration) -> Interval {
    let now = Instant::now();
    let mut ticks = interval_at(now.checked_sub(age).unwrap_or(now), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

fn shortened(pause: Duration, now: Duration) -> Duration {
    if pause < 2 * GRID { pause } else { pause.saturating_sub(past_grid(now + pause, GRID)) }
}

fn until_call_grid(now: Duration) -> Duration {
    GRID + CALL_GRID.saturating_sub(past_grid(now + GRID, CALL_GRID))
}

/// `grid` divides a second.
fn past_grid(time: Duration, grid: Duration) -> Duration {
    Duration::from_nanos(u64::from(time.subsec_nanos()) % grid.as_nanos() as u64)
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

    #[test]
    fn waits_for_the_next_calls_end_together_and_not_at_once() {
        let ms = Duration::from_millis;
        let end = |now| ms(now) + until_call_grid(ms(now));
        assert_eq!([end(999), end(1_000), end(1_400), end(1_949)], [ms(2_000); 4]);
    }
}
