//! Unix times in seconds.

use std::time::{Duration, UNIX_EPOCH};

/// The year 10000, which the text cannot express.
const END: u64 = 253_402_300_800;

/// The current time.
pub fn unix_now() -> u64 {
    rangedb_host::wall_time().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs())
}

/// The time as text, for example `2026-01-31T12:00:00Z`; `never` for 0.
pub fn date(seconds: u64) -> String {
    if seconds == 0 || seconds >= END {
        return "never".to_owned();
    }
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_readable() {
        assert_eq!(date(1_769_860_800), "2026-01-31T12:00:00Z");
        assert_eq!(date(END - 1), "9999-12-31T23:59:59Z");
        assert_eq!([date(0), date(u64::MAX)], ["never", "never"]);
    }
}
