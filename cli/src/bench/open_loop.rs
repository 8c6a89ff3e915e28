//! An open-loop load generator: it sends operations at a fixed rate, whether earlier ones are answered or not.
//!
//! Owns: the schedule. Must not know: protocols. Invariants: a latency counts from the scheduled time, so a server that
//! stalls cannot hide it; the number of unanswered operations is bounded, and the operations that could not be sent are
//! counted.

use super::load::{Load, Measured, Values, key, micros};
use super::report::Operation;
use super::target::{OperationError, Target};
use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, MissedTickBehavior};

/// Maximum number of unanswered operations.
const UNANSWERED_MAX: u32 = 65_536;
/// Operations that are due at the same tick are sent together.
const TICK: Duration = Duration::from_millis(1);
/// After this many operations in a row, other tasks run.
const SENT_IN_A_ROW: u64 = 64;

/// One operation of the schedule.
struct Scheduled {
    what: Operation,
    connection: usize,
    key: Bytes,
    value: Bytes,
    timeout: Duration,
    at: Instant,
    end: Instant,
    /// `None` for the warm-up.
    measured: Option<Arc<Mutex<Measured>>>,
    _unanswered: OwnedSemaphorePermit,
}

/// Sends `rate` operations a second until `end`, and waits for their answers. Those scheduled from `start` on are
/// measured.
pub(super) async fn run(
    rate: u32,
    load: Load,
    target: Arc<Target>,
    values: Arc<Values>,
    start: Instant,
    end: Instant,
) -> Measured {
    let measured = Arc::new(Mutex::new(Measured::default()));
    let unanswered = Arc::new(Semaphore::new(UNANSWERED_MAX as usize));
    let mut random = SmallRng::from_os_rng();
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let began = Instant::now();
    let mut number = 0_u64;
    loop {
        let at = began + Duration::from_secs_f64(number as f64 / f64::from(rate));
        if at >= end {
            break;
        }
        let now = Instant::now();
        if now >= end {
            // The generator was too slow. The rest would be sent at another rate.
            if at >= start {
                lock(&measured).record_scheduled(now - at, false);
            }
            number += 1;
            continue;
        }
        if at > now {
            ticks.tick().await;
            continue;
        }
        number += 1;
        if number.is_multiple_of(SENT_IN_A_ROW) {
            tokio::task::yield_now().await;
        }
        let permit = Arc::clone(&unanswered).try_acquire_owned().ok();
        let is_measured = at >= start;
        if is_measured {
            lock(&measured).record_scheduled(now - at, permit.is_some());
        }
        let Some(permit) = permit else { continue };
        let scheduled = Scheduled {
            what: load.what,
            connection: usize::try_from(number).unwrap_or_default(),
            key: key(random.random_range(0..load.keys)),
            value: values.next(&mut random),
            timeout: load.timeout,
            at,
            end,
            measured: is_measured.then(|| Arc::clone(&measured)),
            _unanswered: permit,
        };
        tokio::spawn(scheduled.execute(Arc::clone(&target)));
    }
    // The timeout of the operations limits this wait.
    let _all_answered = unanswered.acquire_many(UNANSWERED_MAX).await;
    std::mem::take(&mut *lock(&measured))
}

fn lock(measured: &Mutex<Measured>) -> std::sync::MutexGuard<'_, Measured> {
    measured.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Scheduled {
    async fn execute(self, target: Arc<Target>) {
        let Self { what, connection, key, value, timeout, at, end, measured, _unanswered } = self;
        let result = match what {
            Operation::Put => target.put(connection, key, value, timeout).await,
            Operation::Get => target.get(connection, key, timeout).await,
        };
        let Some(measured) = measured else { return };
        let mut measured = lock(&measured);
        match result {
            Ok(()) => {
                measured.latency.saturating_record(micros(at.elapsed()));
                measured.late += u64::from(Instant::now() >= end);
            }
            Err(OperationError { is_refused, message }) => {
                // The first failure says more than the refusals before it.
                if !is_refused && measured.errors == measured.refused {
                    measured.first_error = None;
                }
                measured.refused += u64::from(is_refused);
                measured.error(message);
            }
        }
    }
}
