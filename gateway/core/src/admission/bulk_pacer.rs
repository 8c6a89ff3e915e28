//! Turns the write backlog that a storage node reports into a rate for bulk writes.
//!
//! The rate falls exponentially, so the backlog settles where the node keeps up, on slow and on fast machines. Credit
//! cannot do this: an engine answers quickly until it stalls, so even one request at a time may be too much.
//!
//! Invariants: the rate is never zero; a node that has stopped reporting limits nothing.

use rangedb_types::Pacer;
use std::time::Duration;
use tokio::time::Instant;

/// The rate of bulk writes to a node that reports a write backlog of 100 %. The rate doubles for every
/// [`DOUBLING_PERCENT`] by which the backlog is lower.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
const DOUBLING_PERCENT: u32 = 12;
/// Unused rate accumulates for this long, so that a timer that fires late costs no throughput.
const BURST: Duration = Duration::from_millis(10);
/// A backlog report is ignored after this time. A working node with a backlog reports several times a second.
const REPORT_LIFETIME: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub struct BulkPacer {
    /// The bytes that may be written, and the time of the last report; `None` without a backlog.
    limit: Option<(Pacer<Instant>, Instant)>,
}

impl BulkPacer {
    pub fn record_backlog(&mut self, percent: u32, now: Instant) {
        if percent == 0 {
            self.limit = None;
            return;
        }
        let rate = BYTES_PER_SECOND_MIN << (100_u32.saturating_sub(percent) / DOUBLING_PERCENT);
        let (pacer, reported) =
            self.limit.get_or_insert_with(|| (Pacer::new(rate, BURST, now), now));
        pacer.refill(now);
        pacer.set_rate(rate);
        *reported = now;
    }

    /// Admits a write of any size, unless earlier writes have exceeded the rate. In that case the error is the time to
    /// wait.
    pub fn try_admit(&mut self, bytes: u64, now: Instant) -> Result<(), Duration> {
        if let Some((pacer, reported)) = &mut self.limit
            && now < *reported + REPORT_LIFETIME
        {
            pacer.try_take(0, now)?;
            pacer.take(bytes);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_falls_with_the_backlog_but_not_to_zero() {
        let mebibytes_in_a_second = |percent: u32| {
            let (mut pacer, start) = (BulkPacer::default(), Instant::now());
            pacer.record_backlog(percent, start);
            let times = (0..980).map(|millis| start + Duration::from_millis(millis));
            times.filter(|now| pacer.try_admit(1 << 20, *now).is_ok()).count()
        };
        assert_eq!([0, 50, 75, 100, 900].map(mebibytes_in_a_second), [980, 16, 4, 1, 1]);
    }
}
