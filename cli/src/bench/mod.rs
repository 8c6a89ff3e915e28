//! `bench`: a benchmark with a closed or an open loop.
//!
//! Owns: its arguments and its report. Must not know: protocols. Invariants: the warm-up is not measured; failed
//! operations count as errors only.

mod cpu;
mod load;
mod open_loop;
mod report;
mod target;

use crate::arguments::Options;
use crate::connect;
use crate::exit::{Exit, Failure};
use load::Load;
use rangedb_service::{Bytes as Size, Period};
use rangedb_types::limits::VALUE_BYTES_MAX;
use report::{Operation, Report};
use std::time::Duration;
use target::Target;

/// The default endpoint of etcd.
const DEFAULT_ETCD_ENDPOINT: &str = "127.0.0.1:2379";

#[derive(Debug, clap::Args)]
pub struct BenchArguments {
    #[command(subcommand)]
    workload: Workload,
}

#[derive(Debug, clap::Subcommand)]
enum Workload {
    /// Write random keys
    Put(LoadArguments),
    /// Read random keys, after writing all of them
    Get(LoadArguments),
}

/// The kind of calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Api {
    /// One gRPC call per request, over --channels connections
    Unary,
    /// Many requests per message, over --streams streams
    Stream,
}

impl Api {
    const fn name(self) -> &'static str {
        match self {
            Self::Unary => "unary",
            Self::Stream => "stream",
        }
    }
}

/// The database to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum TargetSystem {
    Rangedb,
    /// etcd's v3 API, for comparison with the same clients and calls
    Etcd,
}

#[derive(Debug, clap::Args)]
struct LoadArguments {
    /// Number of concurrent clients
    #[arg(long, value_name = "N", default_value_t = 64,
          value_parser = clap::value_parser!(u32).range(1..=100_000))]
    clients: u32,

    /// Send this many operations a second, whether earlier ones are answered or not (an open loop). Latencies count
    /// from the scheduled time
    #[arg(long, value_name = "N", conflicts_with = "clients",
          value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    rate: Option<u32>,

    /// Duration of the measurement in seconds
    #[arg(long, value_name = "S", default_value = "10", value_parser = seconds)]
    seconds: Duration,

    /// Duration of the warm-up in seconds
    #[arg(long, value_name = "S", default_value = "1", value_parser = seconds)]
    warmup: Duration,

    #[arg(long, value_enum, default_value_t = Api::Unary)]
    api: Api,

    /// Size of the values, for example 256 or 4KiB
    #[arg(long, value_name = "B", default_value = "256", value_parser = value_size)]
    value_size: usize,

    /// Number of different keys
    #[arg(long, value_name = "N", default_value_t = 10_000,
          value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: u64,

    /// For `get`: do not write the keys, because an earlier run with the same --keys has written them
    #[arg(long)]
    no_fill: bool,

    /// Number of connections for unary calls
    #[arg(long, value_name = "N", default_value_t = 8,
          value_parser = clap::value_parser!(u32).range(1..=1024))]
    channels: u32,

    /// Number of streams
    #[arg(long, value_name = "N", default_value_t = 2,
          value_parser = clap::value_parser!(u32).range(1..=256))]
    streams: u32,

    /// Database to measure [default endpoint of etcd: 127.0.0.1:2379]
    #[arg(long, value_enum, default_value_t = TargetSystem::Rangedb)]
    target: TargetSystem,
}

fn seconds(text: &str) -> Result<Duration, String> {
    let refused = || "the value must be greater than 0 and at most 86400".to_owned();
    let with_unit = |_| text.parse::<Period>().map(|period| period.get().as_secs_f64());
    let seconds = text.parse::<f64>().or_else(with_unit).map_err(|error| error.to_string())?;
    if !(seconds > 0.0 && seconds <= 86_400.0) {
        return Err(refused());
    }
    Ok(Duration::from_secs_f64(seconds))
}

fn value_size(text: &str) -> Result<usize, String> {
    let size: Size = text.parse().map_err(|error| format!("{error}"))?;
    if size.as_usize() > VALUE_BYTES_MAX {
        return Err(format!("a value has at most {VALUE_BYTES_MAX} bytes"));
    }
    Ok(size.as_usize())
}

/// Runs a benchmark.
///
/// # Errors
/// No server responds, or no operation succeeded.
pub async fn run(arguments: BenchArguments, options: &Options) -> Result<(), Failure> {
    let (what, arguments) = match arguments.workload {
        Workload::Put(arguments) => (Operation::Put, arguments),
        Workload::Get(arguments) => (Operation::Get, arguments),
    };
    let endpoints = match arguments.target {
        TargetSystem::Rangedb => options.gateways(),
        TargetSystem::Etcd => options.endpoints_or(DEFAULT_ETCD_ENDPOINT),
    };
    let (channels, streams) = (arguments.channels as usize, arguments.streams as usize);
    let credentials = connect::credentials(options)?;
    let target = match (arguments.target, arguments.api) {
        (TargetSystem::Rangedb, Api::Unary) => {
            Target::unary(&endpoints, channels, &credentials).await?
        }
        (TargetSystem::Rangedb, Api::Stream) => {
            Target::stream(&endpoints, streams, options.timeout(), &credentials).await?
        }
        (TargetSystem::Etcd, Api::Unary) => Target::etcd(&endpoints, channels).await?,
        (TargetSystem::Etcd, Api::Stream) => {
            return Err(Failure::usage("etcd does not support streams; use --api unary"));
        }
    };
    let load = Load {
        what,
        clients: if arguments.rate.is_some() { 0 } else { arguments.clients as usize },
        rate: arguments.rate,
        keys: arguments.keys,
        fill: what == Operation::Get && !arguments.no_fill,
        value_bytes: arguments.value_size,
        warmup: arguments.warmup,
        measured: arguments.seconds,
        timeout: options.timeout(),
    };
    let measured = load::run(load.clone(), target).await?;
    let report = Report::new(&load, &measured, &arguments, &endpoints);
    crate::output::print(options.output, &report, Report::text)?;
    match measured.first_error {
        Some(why) if measured.latency.is_empty() => Err(Failure::new(
            Exit::Unavailable,
            format!("no operation succeeded; first error: {why}"),
        )),
        Some(why) => {
            eprintln!("rangedb-cli: {} errors; first error: {why}", measured.errors);
            Ok(())
        }
        None => Ok(()),
    }
}
