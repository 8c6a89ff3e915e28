//! Bounds on rates, latencies and processor time.
//!
//! The figures are always printed. The bounds hold for release builds on a quiet machine, and are asserted only with
//! `RANGEDB_TEST_SPEED=1`, which `make bench` sets. Results are asserted in every run.

use anyhow::{Result, ensure};
use std::fmt::Display;
use std::time::Duration;

/// Replaces a short limit while speed is not checked: only a hang reaches it.
const GENEROUS_LIMIT: Duration = Duration::from_secs(60);

/// True if this run asserts bounds on speed.
pub fn is_checked() -> bool {
    std::env::var_os("RANGEDB_TEST_SPEED").is_some_and(|value| value == "1")
}

/// Prints a figure. If this run checks speed, fails unless the figure is within its bound.
pub fn check(is_within_bound: bool, figure: impl Display) -> Result<()> {
    check_if(is_checked(), is_within_bound, figure)
}

/// Prints how long something took. If this run checks speed, fails if it took longer than `bound`.
pub fn at_most(what: impl Display, took: Duration, bound: Duration) -> Result<()> {
    check(took <= bound, format!("{what}: {took:?}, bound {bound:?}"))
}

/// The timeout for something that takes at most `bound` if speed is checked.
pub fn limit(bound: Duration) -> Duration {
    if is_checked() { bound } else { bound.max(GENEROUS_LIMIT) }
}

fn check_if(is_checked: bool, is_within_bound: bool, figure: impl Display) -> Result<()> {
    println!("speed: {figure}{}", if is_within_bound { "" } else { " (missed)" });
    ensure!(is_within_bound || !is_checked, "too slow: {figure}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missed_bound_fails_only_if_speed_is_checked() {
        assert!(check_if(true, false, "2 s").is_err_and(|error| error.to_string().contains("2 s")));
        assert!(check_if(true, true, "1 s").is_ok() && check_if(false, false, "2 s").is_ok());
    }
}
