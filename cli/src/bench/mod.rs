//! `bench`: a benchmark with a closed or an open loop.
//!
//! Invariants: the warm-up is not measured; failed operations and wrong answers count as errors only.

mod counted;
mod fsync;
mod keys;
mod load;
mod measured;
mod open_loop;
mod report;
mod target;
mod transactions;
mod workload;

pub use counted::{CountedArguments, run as run_counted};

use crate::support::connect;
use crate::support::exit::{Exit, Failure};
use crate::support::options::Options;
use keys::{Distribution, Keys, Values};
use rangedb_cli_formats::choice;
use rangedb_service::{Bytes as Size, Period, process};
use rangedb_types::limits::VALUE_BYTES_MAX;
use report::Report;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use target::{BenchTarget, Protocol};
use workload::{Mixture, Operation, Workload, Ycsb};

/// The default endpoint of etcd.
const DEFAULT_ETCD_ENDPOINT: &str = "127.0.0.1:2379";
/// The default address of the echo server.
const DEFAULT_ECHO_ENDPOINT: &str = "127.0.0.1:8089";

#[derive(Debug, clap::Subcommand)]
pub enum BenchCommand {
    /// Write random keys
    Put(LoadArguments),
    /// Read random keys, after writing all of them
    Get(LoadArguments),
    /// Read a key, then write it if it is unchanged, and repeat that until it is
    Update(LoadArguments),
    /// Add 1 to a counter, by default all clients to the same one
    #[command(
        mut_arg("keys", |keys| keys.default_value("1")),
        mut_arg("prefix", |prefix| prefix.default_value("/bench-counters/"))
    )]
    Increment {
        /// Read and write the counter in a transaction instead, which is repeated after a conflict
        #[arg(long)]
        by_transactions: bool,
        #[command(flatten)]
        load: LoadArguments,
    },
    /// Move an amount between two accounts in a serializable transaction, which is repeated at once after a conflict.
    /// Check the total at the end
    #[command(
        mut_arg("keys", |keys| keys.long("accounts").alias("keys").help("Number of accounts")),
        mut_arg("prefix", |prefix| prefix.default_value("/bench-accounts/")),
        mut_arg("value_size", |size| size.default_value("8"))
    )]
    Transfer {
        /// Choose two consecutive accounts, which mostly lie in one range
        #[arg(long)]
        neighbours: bool,
        #[command(flatten)]
        load: LoadArguments,
    },
    /// Put a job at the tail of a new queue, then read and delete its first job in a transaction
    #[command(
        mut_arg("clients", |clients| clients.default_value("1")),
        mut_arg("keys", |keys| {
            keys.long("backlog").alias("keys").default_value("1000").help("Number of waiting jobs")
        }),
        mut_arg("prefix", |prefix| {
            prefix.default_value("/bench-queues/").help("Each run has its own queue below this prefix")
        }),
        mut_arg("distribution", |distribution| distribution.hide(true)),
        mut_arg("no_fill", |no_fill| no_fill.hide(true))
    )]
    Queue(LoadArguments),
    /// Write --batch-keys random keys atomically
    Batch(LoadArguments),
    /// Read --scan-keys consecutive keys, after writing all keys
    Scan(LoadArguments),
    /// Measure the time from the answer to a put until a watch delivers its change
    Watch(LoadArguments),
    /// Run a core workload of YCSB
    Ycsb {
        #[arg(value_parser = choice::<Ycsb>(), ignore_case = true)]
        workload: Ycsb,
        #[command(flatten)]
        load: LoadArguments,
    },
    /// Send empty messages to `bench echo-server`: the ceiling of gRPC on this machine
    Echo(LoadArguments),
    /// Answer `bench echo` until a signal arrives
    EchoServer {
        /// Address to listen on
        #[arg(long, value_name = "IP:PORT", default_value = DEFAULT_ECHO_ENDPOINT)]
        listen: SocketAddr,
    },
    /// Append to a file and sync it: the ceiling of the disk
    Fsync(fsync::FsyncArguments),
}

/// The kind of calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
enum Api {
    /// One gRPC call per request, over --channels connections
    Unary,
    /// Pipelines of the Rust client, --streams of them, each with one endpoint
    Stream,
    /// What a plain program gets: one Rust client that has all endpoints, with its shared requests and retries; for puts, gets, batches, scans and transfers
    Client,
}

/// The database to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum TargetSystem {
    Rangedb,
    /// etcd's v3 API, for comparison with the same clients and calls
    Etcd,
}

#[derive(Debug, clap::Args)]
pub struct LoadArguments {
    /// Number of concurrent clients
    #[arg(long, value_name = "N", default_value = "64",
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

    #[arg(long, value_parser = choice::<Api>(), default_value = "unary")]
    api: Api,

    /// Size of the values, for example 256 or 4KiB
    #[arg(long, value_name = "B", default_value = "256", value_parser = value_size)]
    value_size: usize,

    /// Number of different keys
    #[arg(long, value_name = "N", default_value = "10000",
          value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: u64,

    /// How often each key is chosen [default: uniform; for ycsb that of the workload]
    #[arg(long, value_parser = choice::<Distribution>())]
    distribution: Option<Distribution>,

    /// Each key is this text and a number of ten digits
    #[arg(long, value_name = "TEXT", default_value = "/bench/")]
    prefix: String,

    /// Number of keys in a batch
    #[arg(long, value_name = "N", default_value = "10",
          value_parser = clap::value_parser!(u32).range(1..=1_000))]
    batch_keys: u32,

    /// Number of keys in a scan
    #[arg(long, value_name = "N", default_value = "100",
          value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    scan_keys: u32,

    /// Do not write the keys before reading them, because an earlier run with the same --keys has written them
    #[arg(long)]
    no_fill: bool,

    /// Number of connections for unary calls
    #[arg(long, value_name = "N", default_value = "8",
          value_parser = clap::value_parser!(u32).range(1..=1024))]
    channels: u32,

    /// Number of pipelines, or of streams for echo
    #[arg(long, value_name = "N", default_value = "2",
          value_parser = clap::value_parser!(u32).range(1..=256))]
    streams: u32,

    /// Database to measure [default endpoint of etcd: 127.0.0.1:2379]
    #[arg(long, value_parser = choice::<TargetSystem>(), default_value = "rangedb")]
    target: TargetSystem,
}

impl LoadArguments {
    const fn closed_loop_clients(&self) -> usize {
        if self.rate.is_some() { 0 } else { self.clients as usize }
    }

    const fn connections(&self) -> usize {
        match self.api {
            Api::Unary => self.channels as usize,
            Api::Stream => self.streams as usize,
            Api::Client => 1,
        }
    }

    /// The protocol for a mixture, or why the arguments do not suit it.
    fn protocol(&self, mixture: Mixture) -> Result<Protocol, &'static str> {
        use Operation::{
            Batch, Echo, Get, Increment, IncrementByTransaction, Put, Queue, Scan, ShortScan,
            Transfer, Update, Watch,
        };
        let has_updates = matches!(mixture.other, Some((Update, _)));
        match (mixture.main, self.target, self.api) {
            (Batch, ..) if u64::from(self.batch_keys) > self.keys => {
                Err("--batch-keys must be at most --keys")
            }
            (Scan | ShortScan, ..) if u64::from(self.scan_keys) > self.keys => {
                Err("--scan-keys must be at most --keys")
            }
            (Transfer, ..) if self.keys < 2 => Err("--accounts must be at least 2"),
            (Queue, ..) if self.no_fill || self.distribution.is_some() => {
                Err("each run fills a new queue in order; leave out --no-fill and --distribution")
            }
            (Watch, ..) if self.rate.is_some() => Err("watch has no open loop; leave out --rate"),
            (
                Put | Get | Batch | Scan | ShortScan | Transfer,
                TargetSystem::Rangedb,
                Api::Client,
            ) if !has_updates => Ok(Protocol::Client),
            (.., Api::Client) => {
                Err("--api client has only RangeDB's puts, gets, scans and transfers")
            }
            (Echo, _, Api::Unary) => Ok(Protocol::Echo),
            (Echo, _, Api::Stream) => Ok(Protocol::EchoStream),
            (Increment | IncrementByTransaction, TargetSystem::Etcd, _) => {
                Err("etcd has no increments; use `bench update --keys 1`")
            }
            // This target has the Rust client, which repeats transactions.
            (IncrementByTransaction, _, Api::Unary) => Ok(Protocol::Stream),
            (IncrementByTransaction | Transfer | Queue, _, Api::Stream) => {
                Err("a stream carries no transactions; use --api unary")
            }
            (_, TargetSystem::Etcd, Api::Unary) => Ok(Protocol::Etcd),
            (_, TargetSystem::Etcd, Api::Stream) => {
                Err("etcd does not support streams; use --api unary")
            }
            (_, TargetSystem::Rangedb, Api::Unary) => Ok(Protocol::Unary),
            (Batch | Scan | ShortScan | Watch, TargetSystem::Rangedb, Api::Stream) => {
                Err("a stream carries no batches, scans or watches; use --api unary")
            }
            (_, TargetSystem::Rangedb, Api::Stream) => Ok(Protocol::Stream),
        }
    }
}

fn seconds(text: &str) -> Result<Duration, String> {
    let with_unit = |_| text.parse::<Period>().map(|period| period.get().as_secs_f64());
    let seconds = text.parse::<f64>().or_else(with_unit).map_err(|error| error.to_string())?;
    if !(seconds > 0.0 && seconds <= 86_400.0) {
        return Err("the value must be greater than 0 and at most 86400".to_owned());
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
pub async fn run(command: BenchCommand, options: &Options) -> Result<(), Failure> {
    let (mixture, arguments) = match command {
        BenchCommand::Put(load) => (Mixture::only(Operation::Put), load),
        BenchCommand::Get(load) => (Mixture::only(Operation::Get), load),
        BenchCommand::Update(load) => (Mixture::only(Operation::Update), load),
        BenchCommand::Increment { by_transactions: false, load } => {
            (Mixture::only(Operation::Increment), load)
        }
        BenchCommand::Increment { by_transactions: true, load } => {
            let name = "increment-by-transactions";
            (Mixture { name, ..Mixture::only(Operation::IncrementByTransaction) }, load)
        }
        BenchCommand::Transfer { neighbours, load } => {
            (Mixture { has_neighbours: neighbours, ..Mixture::only(Operation::Transfer) }, load)
        }
        BenchCommand::Queue(load) => {
            let prefix = transactions::new_queue_prefix(&load.prefix);
            (Mixture::only(Operation::Queue), LoadArguments { prefix, ..load })
        }
        BenchCommand::Batch(load) => (Mixture::only(Operation::Batch), load),
        BenchCommand::Scan(load) => (Mixture::only(Operation::Scan), load),
        BenchCommand::Watch(load) => (Mixture::only(Operation::Watch), load),
        BenchCommand::Ycsb { workload, load } => (Mixture::ycsb(workload), load),
        BenchCommand::Echo(load) => (Mixture::only(Operation::Echo), load),
        BenchCommand::EchoServer { listen } => return target::echo::serve(listen).await,
        BenchCommand::Fsync(arguments) => return fsync::run(arguments, options).await,
    };
    measure(mixture, arguments, options).await
}

async fn measure(
    mixture: Mixture,
    arguments: LoadArguments,
    options: &Options,
) -> Result<(), Failure> {
    let protocol = arguments.protocol(mixture).map_err(Failure::usage)?;
    let endpoints = match protocol {
        Protocol::Unary | Protocol::Stream | Protocol::Client => options.gateways(),
        Protocol::Etcd => options.endpoints_or(DEFAULT_ETCD_ENDPOINT),
        Protocol::Echo | Protocol::EchoStream => options.endpoints_or(DEFAULT_ECHO_ENDPOINT),
    };
    let (credentials, timeout) = (connect::credentials(options)?, options.timeout());
    let mut targets = Vec::new();
    for number in 0..arguments.connections() {
        targets
            .push(BenchTarget::connect(protocol, &endpoints, number, &credentials, timeout).await?);
    }
    let distribution = arguments.distribution.unwrap_or(mixture.distribution);
    let workload = Arc::new(Workload {
        mixture,
        targets,
        keys: Keys::new(&arguments.prefix, arguments.keys, distribution),
        values: Values::new(arguments.value_size),
        value_bytes: arguments.value_size,
        batch_keys: arguments.batch_keys as usize,
        scan_keys: u64::from(arguments.scan_keys),
        timeout,
        conflicts: AtomicU64::new(0),
    });
    let measured = load::run(Arc::clone(&workload), &arguments).await?;
    let report = Report::new(mixture, &measured, &arguments, &endpoints);
    crate::support::output::print(options.output, &report, Report::text)?;
    if process::IS_SLOW_BUILD {
        eprintln!("rangedb-cli: {}", process::SLOW_BUILD_NOTICE);
    }
    if let Some(why) = measured.first_error.as_ref().map(|error| &error.message) {
        if measured.operations() == 0 {
            let message = format!("no operation succeeded; first error: {why}");
            return Err(Failure::new(Exit::Unavailable, message));
        }
        eprintln!("rangedb-cli: {} errors; first error: {why}", measured.errors);
    }
    if mixture.main == Operation::Transfer {
        transactions::check_total(&workload.targets[0], &workload.keys).await?;
    }
    Ok(())
}
