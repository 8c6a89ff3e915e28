//! `BENCHMARK` of the shell: writes a number of keys, then reads each of them.
//!
//! Invariant: a report means that every key was written and found; the client repeats what may be repeated, and any
//! other failure ends the benchmark.

use super::keys::{Distribution, Keys, Values};
use super::measured::{Measured, Recorder};
use super::report::Results;
use super::target::{Answer, BenchTarget};
use super::value_size;
use super::workload::{Caller, Done, Mixture, Operation, Workload};
use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::progress::Progress;
use crate::support::{connect, output};
use rand::rngs::SmallRng;
use rangedb_host::boxed;
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub struct CountedArguments {
    /// Number of keys; they stay afterwards
    #[arg(default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: u64,
    /// Each key is this text and a number of ten digits
    #[arg(default_value = "bench_key_")]
    prefix: String,
    /// Size of the values, for example 256 or 4KiB
    #[arg(default_value = "256", value_parser = value_size)]
    value_size: usize,
    /// Number of concurrent clients, which share one stream
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1024))]
    clients: u32,
}

#[derive(Serialize)]
struct CountedJson<'a> {
    keys: u64,
    prefix: &'a str,
    value_bytes: usize,
    clients: u32,
    put: Results,
    get: Results,
}

pub async fn run(arguments: CountedArguments, options: &Options) -> Result<(), Failure> {
    let CountedArguments { keys, prefix, value_size, clients } = arguments;
    let workload = Arc::new(Workload {
        mixture: Mixture::only("put", Operation::Put),
        targets: vec![BenchTarget::of_client(connect::client(options).await?)],
        keys: Keys::new(&prefix, keys, Distribution::Uniform),
        values: Values::new(value_size),
        value_bytes: value_size,
        batch_keys: 1,
        scan_keys: 1,
        timeout: options.timeout(),
        conflicts: AtomicU64::new(0),
    });
    let put = each_key(&workload, Operation::Put, clients as usize).await?;
    let get = each_key(&workload, Operation::Get, clients as usize).await?;
    let json = CountedJson { keys, prefix: &prefix, value_bytes: value_size, clients, put, get };
    output::print(options.output, &json, |json| {
        let [first, last] = [0, keys - 1].map(|number| output::escape(&workload.keys.name(number)));
        let head = ["operation", "count", "time", "per second", "p50", "p95", "p99", "max"];
        let table = output::table(&head, [json.put.row("put"), json.get.row("get")]);
        format!(
            "{keys} keys from {first} to {last}, {value_size} B values, {clients} clients\n{table}"
        )
    })
}

async fn each_key(
    workload: &Arc<Workload>,
    operation: Operation,
    clients: usize,
) -> Result<Results, Failure> {
    let progress = Progress::spinner(if operation == Operation::Put {
        "writing keys"
    } else {
        "reading keys"
    });
    let (recorder, began) = (Arc::new(Recorder::default()), Instant::now());
    let mut tasks: JoinSet<Answer<()>> = JoinSet::new();
    for number in 0..clients {
        let (workload, recorder) = (Arc::clone(workload), Arc::clone(&recorder));
        tasks.spawn(boxed(async move {
            let mut caller = Caller::new(number, rand::make_rng::<SmallRng>());
            for key in (number as u64..workload.keys.existing()).step_by(clients) {
                let sent = Instant::now();
                match operation {
                    Operation::Put => workload.put(key, &mut caller).await?,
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
                Some(Ok(Ok(()))) => {}
                Some(Ok(Err(error))) => {
                    return Err(Failure::other(format!("a {} has failed: {}", operation.name(), error.message)));
                }
                Some(Err(error)) => return Err(Failure::other(format!("a client task failed: {error}"))),
                None => return Ok(Results::new(&recorder.take(), began.elapsed())),
            },
            _ = ticks.tick() => {
                progress.set_count(recorder.sum(Measured::operations) as usize, workload.keys.existing() as usize);
            }
        }
    }
}
