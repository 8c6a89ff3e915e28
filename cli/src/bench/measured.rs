//! The results of a benchmark, as clients record them.
//!
//! Invariant: a failed operation has no latency.

use super::target::{Answer, OperationError};
use super::workload::{Done, Operation};
use hdrhistogram::Histogram;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Maximum recorded latency in microseconds (ten minutes).
const LATENCY_US_MAX: u64 = 600_000_000;
/// Clients share this many parts, because a histogram is too large for each to have one.
const PARTS: usize = 16;

#[derive(Debug, Default)]
pub struct Measured {
    /// Latency of successful operations in microseconds.
    pub latencies: BTreeMap<Operation, Histogram<u64>>,
    pub conflicts: u64,
    /// Successful operations before and after the measured time.
    pub unmeasured: u64,
    pub errors: u64,
    /// The errors by which a server refused an operation.
    pub refused: u64,
    /// The first failure, or else the first refusal, which says less.
    pub first_error: Option<OperationError>,
    /// Operations of an open loop that were scheduled.
    pub offered: u64,
    /// The answers of an open loop that arrived after its end. Their latencies count, but not for the throughput.
    pub late: u64,
    /// Those that were not sent, because too many others were unanswered, or the time was over.
    pub unsent: u64,
    /// The longest time that an operation was sent after its scheduled time.
    pub delay_max: Duration,
    /// The latencies of an open loop without those delays.
    pub sent_latency: Option<Histogram<u64>>,
    pub cpu_seconds: Option<f64>,
    /// Operations a second at the start and at the end of the measured time.
    pub start_rate: f64,
    pub end_rate: f64,
    /// The same in each whole second, of which there are at most those of a day.
    pub rates: Vec<f64>,
}

impl Measured {
    pub fn record(&mut self, operation: Operation, answer: Answer<Done>, latency: Duration) {
        match answer {
            Ok(_) => {
                let latencies = self.latencies.entry(operation).or_insert_with(histogram);
                latencies.saturating_record(micros(latency));
            }
            Err(error) => {
                self.errors += 1;
                self.refused += u64::from(error.is_refused);
                self.keep_first(error);
            }
        }
    }

    fn keep_first(&mut self, error: OperationError) {
        if self.first_error.as_ref().is_none_or(|first| first.is_refused && !error.is_refused) {
            self.first_error = Some(error);
        }
    }

    /// Records an operation of an open loop that is due since `delay`.
    pub fn record_scheduled(&mut self, delay: Duration, is_sent: bool) {
        self.offered += 1;
        self.unsent += u64::from(!is_sent);
        self.delay_max = self.delay_max.max(delay);
    }

    /// Records an operation of an open loop that waited for `delay` in the generator, and then was served in `latency`.
    pub fn record_sent(&mut self, delay: Duration, latency: Option<Duration>) {
        self.delay_max = self.delay_max.max(delay);
        if let Some(latency) = latency {
            self.sent_latency.get_or_insert_with(histogram).saturating_record(micros(latency));
        }
    }

    /// The number of successful operations in the measured time.
    pub fn operations(&self) -> u64 {
        self.latencies.values().map(Histogram::len).sum()
    }

    /// Makes an operation a part of the results, even if none of its kind has succeeded.
    pub fn include(&mut self, operation: Operation) {
        self.latencies.entry(operation).or_insert_with(histogram);
    }

    /// The latencies of all kinds of operations.
    pub fn latency(&self) -> Histogram<u64> {
        let mut sum = histogram();
        for part in self.latencies.values() {
            sum.add(part).expect("all histograms have the same bounds");
        }
        sum
    }

    fn merge(&mut self, other: Self) {
        for (operation, part) in other.latencies {
            let sum = self.latencies.entry(operation).or_insert_with(histogram);
            sum.add(part).expect("all histograms have the same bounds");
        }
        if let Some(part) = other.sent_latency {
            let sum = self.sent_latency.get_or_insert_with(histogram);
            sum.add(part).expect("all histograms have the same bounds");
        }
        self.unmeasured += other.unmeasured;
        self.errors += other.errors;
        self.refused += other.refused;
        self.offered += other.offered;
        self.late += other.late;
        self.unsent += other.unsent;
        self.delay_max = self.delay_max.max(other.delay_max);
        if let Some(error) = other.first_error {
            self.keep_first(error);
        }
    }
}

/// The results while the benchmark runs.
#[derive(Default)]
pub struct Recorder([Mutex<Measured>; PARTS]);

impl Recorder {
    pub fn part(&self, caller: usize) -> MutexGuard<'_, Measured> {
        self.0[caller % PARTS].lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn sum(&self, count: impl Fn(&Measured) -> u64) -> u64 {
        (0..PARTS).map(|part| count(&self.part(part))).sum()
    }

    pub fn take(&self) -> Measured {
        let mut sum = Measured::default();
        for part in 0..PARTS {
            sum.merge(std::mem::take(&mut *self.part(part)));
        }
        sum
    }
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).expect("the bounds are constants")
}

pub fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(LATENCY_US_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_add_up_and_a_failure_is_named_before_a_refusal() {
        let recorder = Recorder::default();
        for (caller, operation) in [Operation::Get, Operation::Put].into_iter().enumerate() {
            let error = OperationError { is_refused: caller == 0, message: format!("e{caller}") };
            recorder.part(caller).record(operation, Ok(Done::default()), Duration::from_micros(5));
            recorder.part(caller).record(operation, Err(error), Duration::ZERO);
        }
        let sum = recorder.take();
        assert_eq!((sum.operations(), sum.latency().len(), sum.errors, sum.refused), (2, 2, 2, 1));
        assert_eq!(sum.first_error.unwrap().message, "e1");
    }
}
