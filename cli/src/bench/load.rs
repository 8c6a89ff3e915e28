//! Runs a benchmark, by default with a closed loop.
//!
//! Invariants: a client of a closed loop sends its next request after the response to the previous one; its operations
//! count if they end within the measured time, or fail after it.

use super::measured::{Measured, Recorder};
use super::report::Results;
use super::target::{Answer, OperationError};
use super::workload::{Caller, Done, Operation, Workload};
use super::{LoadArguments, open_loop};
use crate::support::exit::{Exit, Failure};
use crate::support::progress::Progress;
use indicatif::ProgressBar;
use rand::rngs::SmallRng;
use rangedb_host::boxed;
use rangedb_service::process_metrics;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Pause of a client after an error, so that an unavailable server does not cause a busy loop.
const ERROR_PAUSE: Duration = Duration::from_millis(10);
/// Number of clients that write the keys before a benchmark that reads.
const PREPARING_CLIENTS: usize = 64;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The rates at the start and at the end are those of a fifth of the measured time, but at most of this long.
const EDGE_MAX: Duration = Duration::from_secs(5);

/// A benchmark that is running.
pub struct Load {
    pub workload: Arc<Workload>,
    pub recorder: Recorder,
    /// The measured time.
    pub start: Instant,
    pub end: Instant,
}

/// Runs the benchmark.
pub(super) async fn run(
    workload: Arc<Workload>,
    arguments: &LoadArguments,
) -> Result<Measured, Failure> {
    // It is drawn only if stderr is a terminal, and cleared when it is dropped.
    let progress = ProgressBar::new_spinner();
    if workload.mixture.reads() && !arguments.no_fill {
        let message = format!("writing {} keys", arguments.keys);
        each_key(&workload, Operation::Put, PREPARING_CLIENTS, &message).await.map_err(
            |error| {
                let message =
                    format!("could not write the keys for the benchmark: {}", error.message);
                Failure::new(Exit::Unavailable, message)
            },
        )?;
    }
    let start = Instant::now() + arguments.warmup;
    let end = start + arguments.seconds;
    let load = Arc::new(Load { workload, recorder: Recorder::default(), start, end });
    let mut clients = JoinSet::new();
    if let Some(rate) = arguments.rate {
        clients.spawn(boxed(open_loop::run(rate, Arc::clone(&load))));
    }
    for number in 0..arguments.closed_loop_clients() {
        clients.spawn(boxed(one_client(number, Arc::clone(&load))));
    }
    progress.set_message("warming up");
    tokio::time::sleep_until(start).await;
    let cpu_before = process_metrics::cpu_seconds();
    load.workload.conflicts.store(0, Ordering::Relaxed);
    let edge = EDGE_MAX.min(arguments.seconds / 5);
    let edges = async {
        let start_rate = follow_until(start + edge, &load, &progress).await;
        follow_until(end - edge, &load, &progress).await;
        (start_rate, follow_until(end, &load, &progress).await)
    };
    let ((start_rate, end_rate), rates) = tokio::join!(edges, rates_by_second(&load, &progress));
    let conflicts = load.workload.conflicts.load(Ordering::Relaxed);
    let cpu_seconds =
        cpu_before.zip(process_metrics::cpu_seconds()).map(|(before, after)| after - before);
    while let Some(result) = clients.join_next().await {
        result.map_err(|error| Failure::other(format!("a client task failed: {error}")))?;
    }
    let mut measured =
        Measured { conflicts, cpu_seconds, start_rate, end_rate, rates, ..load.recorder.take() };
    measured.include(load.workload.mixture.main);
    Ok(measured)
}

async fn rates_by_second(load: &Load, progress: &ProgressBar) -> Vec<f64> {
    let mut rates = Vec::new();
    for second in 1..=(load.end - load.start).as_secs() {
        let until = load.start + Duration::from_secs(second);
        rates.push(follow_until(until, load, progress).await.round());
    }
    rates
}

/// Shows the progress, and returns the operations a second from now to `until`.
async fn follow_until(until: Instant, load: &Load, progress: &ProgressBar) -> f64 {
    let (began, before) = (Instant::now(), load.recorder.sum(Measured::operations));
    while Instant::now() < until {
        tokio::time::sleep_until(until.min(Instant::now() + PROGRESS_INTERVAL)).await;
        let (seconds, all) = (load.start.elapsed().as_secs_f64(), load.end - load.start);
        let rate = load.recorder.sum(Measured::operations) as f64 / seconds;
        let errors = load.recorder.sum(|part| part.errors);
        progress.set_message(format!(
            "{seconds:.0} of {:.0} s, {rate:.0} operations/s, {errors} errors",
            all.as_secs_f64()
        ));
        progress.tick();
    }
    let operations = load.recorder.sum(Measured::operations) - before;
    operations as f64 / began.elapsed().as_secs_f64().max(f64::EPSILON)
}

async fn one_client(number: usize, load: Arc<Load>) {
    let mut caller = Caller::new(number, rand::make_rng::<SmallRng>());
    let mut began = Instant::now();
    while began < load.end {
        let operation = load.workload.mixture.choose(&mut caller.random);
        let answer = load.workload.execute(operation, &mut caller).await;
        let (now, is_ok) = (Instant::now(), answer.is_ok());
        // An operation that hangs may reach its timeout only after the end.
        if now >= load.start && (now < load.end || !is_ok) {
            let from = answer.as_ref().ok().and_then(|done| done.measured_from).unwrap_or(began);
            load.recorder.part(number).record(operation, answer, now - from);
        } else {
            load.recorder.part(number).unmeasured += u64::from(is_ok);
        }
        began = now;
        if !is_ok {
            tokio::time::sleep(ERROR_PAUSE).await;
            began = Instant::now();
        }
    }
}

/// Gives every key its first value, or with another operation than a put, reads it. Ends at the first failure.
pub async fn each_key(
    workload: &Arc<Workload>,
    operation: Operation,
    clients: usize,
    message: &str,
) -> Answer<Results> {
    let (progress, keys) = (Progress::spinner(message), workload.keys.existing());
    let (recorder, began) = (Arc::new(Recorder::default()), Instant::now());
    let mut tasks: JoinSet<Answer<()>> = JoinSet::new();
    for number in 0..clients {
        let (workload, recorder) = (Arc::clone(workload), Arc::clone(&recorder));
        tasks.spawn(boxed(async move {
            let mut caller = Caller::new(number, rand::make_rng::<SmallRng>());
            for key in (number as u64..keys).step_by(clients) {
                let sent = Instant::now();
                match operation {
                    Operation::Put => workload.fill(key, &mut caller).await?,
                    _ => workload.get(key, number).await?,
                };
                recorder.part(number).record(operation, Ok(Done::default()), sent.elapsed());
            }
            Ok(())
        }));
    }
    let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
    loop {
        tokio::select! {
            ended = tasks.join_next() => match ended {
                Some(ended) => ended.map_err(|error| OperationError::failed(error.to_string()))??,
                None => return Ok(Results::new(&recorder.take(), began.elapsed())),
            },
            _ = ticks.tick() => progress.set_count(recorder.sum(Measured::operations) as usize, keys as usize),
        }
    }
}
