//! Adapts the size of batches to the time they take.
//!
//! Other writes share processors, logs and disks with a large transaction, and wait at most as long as one of its
//! batches takes. So batches are small, and sent one after the other. They grow if every batch takes long regardless of
//! its size, because of a slow disk or a distant node: otherwise the transaction would not finish before its deadline.
//! For the same reason several are then sent in one round, as long as that does not make the round slower.

use std::time::Duration;

/// The target write rate of a large transaction. A batch gets the size that reaches this rate at the measured time per
/// batch.
const BYTES_PER_SECOND: f64 = 3.0 * (1 << 20) as f64;
/// Minimum and maximum size of a batch.
const BATCH_BYTES: (f64, f64) = (8.0 * 1024.0, 256.0 * 1024.0);
/// A key counts as at least this many bytes. A batch of fewer keys would spend most of its time on its round of consensus.
const KEY_BYTES: usize = 128;
/// Weight of the newest batch in the moving average.
const NEWEST_SHARE: f64 = 0.125;
/// Measured times are capped at this many seconds. A slower batch has probably waited for another transaction or for an
/// election.
const BATCH_TIME_MAX: f64 = BATCH_BYTES.1 / BYTES_PER_SECOND;

/// A round has at most one batch for each such time that the fastest round took. So nearby nodes get one at a time.
const TIME_PER_BATCH: Duration = Duration::from_millis(5);
/// So many of the largest batches are the 8 MiB that a call may have in flight.
const ROUND_BATCHES_MAX: usize = 32;
/// About as many bytes as a transaction may have without being paced.
const FIRST_BATCHES_MAX: usize = 6;
/// Of a step that does not queue: to the leader, for its timestamp, and to a follower.
const STEP_ROUND_TRIPS: u32 = 3;

/// Limits of one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BatchLimits {
    pub(super) bytes: usize,
    pub(super) keys: usize,
}

/// Determines the size of the next batch.
pub(super) struct BatchSize {
    /// Moving average of the time per batch, in seconds.
    batch_time: f64,
    fastest: Duration,
    /// The number of full batches in the next round.
    batches: usize,
}

impl BatchSize {
    /// Over a long link the first round is large already, because growing would take many round trips.
    pub(super) fn new(round_trip: Duration) -> Self {
        match round_trip.div_duration_f64(TIME_PER_BATCH) as usize {
            0 => Self { batch_time: 0.0, fastest: Duration::MAX, batches: 1 },
            batches => Self {
                batch_time: round_trip.as_secs_f64().min(BATCH_TIME_MAX),
                fastest: round_trip * STEP_ROUND_TRIPS,
                batches: batches.min(FIRST_BATCHES_MAX),
            },
        }
    }

    /// Records the time that a round took.
    pub(super) fn record(&mut self, time: Duration) {
        self.fastest = self.fastest.min(time);
        // A round that takes much longer than the fastest one has queued, on a narrow link or a busy node.
        let wanted = if time > self.fastest * 2 { self.batches / 2 } else { self.batches + 4 };
        let most = self.fastest.div_duration_f64(TIME_PER_BATCH) as usize;
        self.batches = wanted.min(most).clamp(1, ROUND_BATCHES_MAX);
        let time = time.as_secs_f64().min(BATCH_TIME_MAX);
        self.batch_time += (time - self.batch_time) * NEWEST_SHARE;
    }

    /// True if a round with so many keys and bytes can take another batch.
    pub(super) fn has_room(&self, keys: usize, bytes: usize) -> bool {
        bytes.max(keys * KEY_BYTES) <= (self.batches - 1) * self.limits().bytes
    }

    pub(super) fn limits(&self) -> BatchLimits {
        let wanted = self.batch_time * BYTES_PER_SECOND;
        // The clamped value is positive, and small enough for the conversion.
        let bytes = wanted.clamp(BATCH_BYTES.0, BATCH_BYTES.1) as usize;
        BatchLimits { bytes, keys: bytes / KEY_BYTES }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(steps: &[u64]) -> BatchLimits {
        let mut batch_size = BatchSize::new(Duration::ZERO);
        steps.iter().for_each(|ms| batch_size.record(Duration::from_millis(*ms)));
        batch_size.limits()
    }

    #[test]
    fn batches_are_small_if_they_are_fast() {
        assert_eq!(after(&[]), BatchLimits { bytes: 8 << 10, keys: 64 });
        assert_eq!(after(&[1; 10]), after(&[]));
    }

    #[test]
    fn batches_grow_with_the_time_they_take() {
        let limits = after(&[8; 100]);
        assert_eq!((limits.bytes >> 10, limits.keys), (24, 196));
        let most = after(&[1_000; 100]);
        assert!(most.bytes <= 256 << 10 && most.bytes > 250 << 10, "{most:?}");
    }

    #[test]
    fn only_distant_nodes_that_keep_up_get_several_batches_at_once() {
        let batches = |rounds: &[u64]| {
            let mut size = BatchSize::new(Duration::ZERO);
            rounds.iter().for_each(|ms| size.record(Duration::from_millis(*ms)));
            (0..99).take_while(|count| size.has_room(*count, count * size.limits().bytes)).count()
        };
        assert_eq!([batches(&[]), batches(&[4; 9]), batches(&[40, 4, 40])], [1; 3]);
        assert_eq!([batches(&[40; 9]), batches(&[400; 9])], [8, 32]);
        assert_eq!(batches(&[40, 40, 200, 200]), 2);
    }

    #[test]
    fn one_long_wait_hardly_changes_the_batch_size() {
        let mut steps = [4; 60];
        let steady = after(&steps).bytes;
        steps[30] = 30_000;
        assert!(after(&steps[..=30]).bytes < steady + (32 << 10));
        assert!(after(&steps).bytes < steady + 1_024);
    }
}
