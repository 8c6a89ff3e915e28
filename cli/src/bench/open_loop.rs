//! An open-loop load generator: it sends operations at a fixed rate, whether earlier ones are answered or not.
//!
//! Invariants: a latency counts from the scheduled time, so a server that stalls cannot hide it; the number of
//! unanswered operations is bounded, and the operations that could not be sent are counted. The time that an operation
//! waits in the generator is also reported apart.

use super::load::Load;
use super::target::BenchTarget;
use super::workload::Caller;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use rangedb_cli_formats::MapToVec as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, MissedTickBehavior};

/// Maximum number of unanswered operations.
const UNANSWERED_MAX: u32 = 65_536;
/// The calls that a gateway accepts on one connection. More would wait unseen in the gRPC library.
const CALLS_PER_CONNECTION: usize = 1_024;
/// Operations that are due at the same tick are sent together.
const TICK: Duration = Duration::from_millis(1);
/// After this many operations in a row, other tasks run.
const SENT_IN_A_ROW: usize = 64;

/// Sends `rate` operations a second until the end of the measured time, and waits for their answers. Those scheduled
/// from its start on are measured.
pub(super) async fn run(rate: u32, load: Arc<Load>) {
    let unanswered = Arc::new(Semaphore::new(UNANSWERED_MAX as usize));
    let connections = load.workload.targets.iter().map_to_vec(places);
    let mut random = rand::make_rng::<SmallRng>();
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let began = Instant::now();
    let mut number = 0_usize;
    loop {
        let at = began + Duration::from_secs_f64(number as f64 / f64::from(rate));
        if at >= load.end {
            break;
        }
        let now = Instant::now();
        if at > now {
            ticks.tick().await;
            continue;
        }
        number += 1;
        // After the end, the generator was too slow. The rest would be sent at another rate.
        let is_in_time = now < load.end;
        if is_in_time && number.is_multiple_of(SENT_IN_A_ROW) {
            tokio::task::yield_now().await;
        }
        let permit = Arc::clone(&unanswered).try_acquire_owned().ok().filter(|_| is_in_time);
        if at >= load.start {
            load.recorder.part(number).record_scheduled(now - at, permit.is_some());
        }
        let Some(permit) = permit else { continue };
        let caller = Caller::new(number, SmallRng::from_rng(&mut random));
        let connection = Arc::clone(&connections[number % connections.len()]);
        tokio::spawn(execute(Arc::clone(&load), caller, at, connection, permit));
    }
    // The timeout of the operations limits this wait.
    let _all_answered = unanswered.acquire_many(UNANSWERED_MAX).await;
}

fn places(target: &BenchTarget) -> Arc<Semaphore> {
    let is_stream = matches!(target, BenchTarget::Stream(_) | BenchTarget::EchoStream(_));
    Arc::new(Semaphore::new(if is_stream { UNANSWERED_MAX as usize } else { CALLS_PER_CONNECTION }))
}

async fn execute(
    load: Arc<Load>,
    mut caller: Caller,
    at: Instant,
    connection: Arc<Semaphore>,
    _unanswered: OwnedSemaphorePermit,
) {
    let has_to_wait = connection.available_permits() == 0;
    let _place = connection.acquire().await;
    let sent = Instant::now();
    if has_to_wait && sent >= load.end {
        load.recorder.part(caller.number).unsent += u64::from(at >= load.start);
        return;
    }
    let operation = load.workload.mixture.choose(&mut caller.random);
    let answer = load.workload.execute(operation, &mut caller).await;
    let (now, mut measured) = (Instant::now(), load.recorder.part(caller.number));
    if at < load.start {
        measured.unmeasured += u64::from(answer.is_ok());
        return;
    }
    measured.record_sent(sent - at, answer.is_ok().then(|| now - sent));
    measured.late += u64::from(answer.is_ok() && now >= load.end);
    measured.record(operation, answer, now - at);
}
