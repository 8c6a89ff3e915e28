//! Runs a benchmark, by default with a closed loop.
//!
//! Owns: the clients, their random keys and values, and the measurement. Must not know: protocols. Invariants: a client
//! of a closed loop sends its next request after the response to the previous one; its operations count if they end
//! within the measured time.

use super::report::Operation;
use super::target::{OperationError, Target};
use super::{cpu, open_loop};
use crate::exit::Failure;
use bytes::Bytes;
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{Rng as _, RngCore as _, SeedableRng as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Maximum recorded latency in microseconds (ten minutes).
const LATENCY_US_MAX: u64 = 600_000_000;
/// Pause of a client after an error, so that an unavailable server does not cause a busy loop.
const ERROR_PAUSE: Duration = Duration::from_millis(10);
/// Number of clients that write the keys before a `get` benchmark.
const PREPARING_CLIENTS: usize = 64;
/// Size of the random data that values are taken from.
const POOL_BYTES: usize = 1 << 20;

/// The parameters of a benchmark.
#[derive(Clone, Debug)]
pub struct Load {
    pub what: Operation,
    pub clients: usize,
    /// Operations a second of an open loop; `None`: a closed loop.
    pub rate: Option<u32>,
    pub keys: u64,
    /// Write all keys first.
    pub fill: bool,
    pub value_bytes: usize,
    pub warmup: Duration,
    pub measured: Duration,
    pub timeout: Duration,
}

/// The results of a benchmark.
#[derive(Debug)]
pub struct Measured {
    /// Latency of successful operations in microseconds.
    pub latency: Histogram<u64>,
    pub errors: u64,
    pub first_error: Option<String>,
    /// The errors by which a server refused an operation of an open loop.
    pub refused: u64,
    /// Operations of an open loop that were scheduled.
    pub offered: u64,
    /// The answers of an open loop that arrived after its end. Their latencies count, but not for the throughput.
    pub late: u64,
    /// Those that were not sent, because too many others were unanswered, or the time was over.
    pub unsent: u64,
    /// The longest time that an operation was sent after its scheduled time.
    pub delay_max: Duration,
    pub cpu_seconds: Option<f64>,
}

impl Default for Measured {
    fn default() -> Self {
        let latency =
            Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).expect("the bounds are constants");
        Self {
            latency,
            errors: 0,
            first_error: None,
            refused: 0,
            offered: 0,
            late: 0,
            unsent: 0,
            delay_max: Duration::ZERO,
            cpu_seconds: None,
        }
    }
}

impl Measured {
    pub(super) fn error(&mut self, why: String) {
        self.errors += 1;
        self.first_error.get_or_insert(why);
    }

    /// Records an operation of an open loop that is due since `delay`.
    pub(super) fn record_scheduled(&mut self, delay: Duration, is_sent: bool) {
        self.offered += 1;
        self.unsent += u64::from(!is_sent);
        self.delay_max = self.delay_max.max(delay);
    }

    fn merge(&mut self, other: Self) {
        self.latency.add(other.latency).expect("all histograms have the same bounds");
        self.errors += other.errors;
        self.refused += other.refused;
        self.offered += other.offered;
        self.late += other.late;
        self.unsent += other.unsent;
        self.delay_max = self.delay_max.max(other.delay_max);
        if self.first_error.is_none() {
            self.first_error = other.first_error;
        }
    }
}

/// Random data for values, which cannot be compressed.
pub(super) struct Values {
    pool: Bytes,
    bytes: usize,
}

impl Values {
    fn new(bytes: usize) -> Self {
        let mut pool = vec![0; POOL_BYTES + bytes];
        SmallRng::from_os_rng().fill_bytes(&mut pool);
        Self { pool: pool.into(), bytes }
    }

    pub(super) fn next(&self, random: &mut SmallRng) -> Bytes {
        let start = random.random_range(0..=self.pool.len() - self.bytes);
        self.pool.slice(start..start + self.bytes)
    }
}

pub(super) fn key(number: u64) -> Bytes {
    format!("/bench/{number:010}").into()
}

pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(LATENCY_US_MAX)
}

/// Runs the benchmark.
///
/// # Errors
/// The keys for a `get` benchmark could not be written.
pub async fn run(load: Load, target: Target) -> Result<Measured, Failure> {
    let target = Arc::new(target);
    let values = Arc::new(Values::new(load.value_bytes));
    if load.fill {
        write_keys(&load, &target, &values).await?;
    }
    let start = Instant::now() + load.warmup;
    let end = start + load.measured;
    let mut clients = JoinSet::new();
    if let Some(rate) = load.rate {
        let (target, values) = (Arc::clone(&target), Arc::clone(&values));
        clients.spawn(open_loop::run(rate, load.clone(), target, values, start, end));
    }
    for client in 0..load.clients {
        let (load, target, values) = (load.clone(), Arc::clone(&target), Arc::clone(&values));
        clients.spawn(async move { one_client(client, &load, &target, &values, start, end).await });
    }
    tokio::time::sleep_until(start).await;
    let cpu_before = cpu::seconds();
    tokio::time::sleep_until(end).await;
    let cpu_after = cpu::seconds();
    let mut measured = Measured::default();
    while let Some(result) = clients.join_next().await {
        let part =
            result.map_err(|error| Failure::other(format!("a client task failed: {error}")))?;
        measured.merge(part);
    }
    measured.cpu_seconds = cpu_before.zip(cpu_after).map(|(before, after)| after - before);
    Ok(measured)
}

async fn one_client(
    client: usize,
    load: &Load,
    target: &Target,
    values: &Values,
    start: Instant,
    end: Instant,
) -> Measured {
    let mut random = SmallRng::from_os_rng();
    let mut measured = Measured::default();
    loop {
        let key = key(random.random_range(0..load.keys));
        let began = Instant::now();
        if began >= end {
            return measured;
        }
        let result = match load.what {
            Operation::Put => target.put(client, key, values.next(&mut random), load.timeout).await,
            Operation::Get => target.get(client, key, load.timeout).await,
        };
        let now = Instant::now();
        if now >= start && now < end {
            match &result {
                Ok(()) => measured.latency.saturating_record(micros(now - began)),
                Err(OperationError { message, .. }) => measured.error(message.clone()),
            }
        }
        if result.is_err() {
            tokio::time::sleep(ERROR_PAUSE).await;
        }
    }
}

async fn write_keys(
    load: &Load,
    target: &Arc<Target>,
    values: &Arc<Values>,
) -> Result<(), Failure> {
    let next = Arc::new(AtomicU64::new(0));
    let mut writers = JoinSet::new();
    for client in 0..PREPARING_CLIENTS {
        let (next, target, values) = (Arc::clone(&next), Arc::clone(target), Arc::clone(values));
        let (keys, timeout) = (load.keys, load.timeout);
        writers.spawn(async move {
            let mut random = SmallRng::from_os_rng();
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= keys {
                    return Ok(());
                }
                let value = values.next(&mut random);
                let written = target.put(client, key(number), value, timeout).await;
                written.map_err(|error| error.message)?;
            }
        });
    }
    while let Some(result) = writers.join_next().await {
        let written: Result<(), String> = result.unwrap_or_else(|error| Err(error.to_string()));
        written.map_err(|why| {
            let message = format!("could not write the keys for the benchmark: {why}");
            Failure::new(crate::exit::Exit::Unavailable, message)
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_the_size_asked_for() {
        let mut random = SmallRng::seed_from_u64(1);
        for bytes in [0, 1, 256, 4096] {
            let values = Values::new(bytes);
            assert_eq!(values.next(&mut random).len(), bytes);
            assert!(bytes < 16 || values.next(&mut random) != values.next(&mut random));
        }
    }

    #[test]
    fn parts_add_up() {
        let mut sum = Measured::default();
        for micros in [5, 10] {
            let mut part = Measured::default();
            part.latency.record(micros).unwrap();
            part.error(format!("e{micros}"));
            sum.merge(part);
        }
        assert_eq!((sum.latency.len(), sum.errors), (2, 2));
        assert_eq!(sum.first_error.as_deref(), Some("e5"));
    }
}
