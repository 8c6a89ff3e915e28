//! How wrong the clocks of a run have been. The manual's promises about time hold up to that error, and exactly without it.
//!
//! An error counts for the rest of the run, because its correction or a later election may be what moves the cluster's time.

use std::cell::Cell;
use std::time::Duration;

/// "A placement member whose clock is more than 5 s off follows the other members' time."
const OUTVOTED_ERROR_MAX: Duration = Duration::from_secs(5);

thread_local! {
    static TOTAL: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// The part of it that is from clocks that were set back.
    static BEHIND: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// For how long the clocks of gateways have stood still.
    static GATEWAYS_STOPPED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// When the last jump of a member's clock is corrected.
    static JUMPED_UNTIL: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// The sum of all errors that can have reached the cluster's time, or a gateway's estimate of it.
pub fn total() -> Duration {
    TOTAL.get()
}

/// How far the cluster's time can have been ahead of the true time.
pub fn ahead() -> Duration {
    total() - BEHIND.get()
}

/// By how much reads may exceed their `max_age`, which the clock of their gateway measures.
pub fn gateways_stopped() -> Duration {
    GATEWAYS_STOPPED.get()
}

pub fn add_stopped_gateway(time: Duration) {
    GATEWAYS_STOPPED.set(gateways_stopped() + time);
}

/// Clocks drift for this time, in both directions.
pub fn add_drift(drift_ppm: i64, time: Duration) {
    TOTAL.set(total() + time.mul_f64(2.0 * drift_ppm.abs() as f64 / 1e6));
}

/// The clock of one of so many members is wrong for this time. Of two clocks the earlier one may be taken as correct.
pub fn add_jump(error_ms: i64, time: Duration, members: usize) {
    let (now, error) = (rangedb_sim_world::now(), Duration::from_millis(error_ms.unsigned_abs()));
    let is_outvoted = error_ms > 0 && members >= 3 && JUMPED_UNTIL.get() < now;
    JUMPED_UNTIL.set(JUMPED_UNTIL.get().max(now + time));
    if error_ms < 0 {
        BEHIND.set(BEHIND.get() + error);
    }
    TOTAL.set(total() + if is_outvoted { error.min(OUTVOTED_ERROR_MAX) } else { error });
}
