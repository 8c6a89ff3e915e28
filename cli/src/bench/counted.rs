//! `BENCHMARK` of the shell: writes a number of keys, then reads each of them.
//!
//! Invariant: a report means that every key was written and found; the client repeats what may be repeated, and any
//! other failure ends the benchmark.

use super::keys::{Distribution, Keys, Values};
use super::load::each_key;
use super::report::Results;
use super::target::BenchTarget;
use super::value_size;
use super::workload::{Mixture, Operation, Workload};
use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::{connect, output};
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

#[derive(Debug, clap::Args)]
pub struct CountedArguments {
    /// Number of keys; they stay afterwards
    #[arg(default_value = "10000", value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: u64,
    /// Each key is this text and a number of ten digits
    #[arg(default_value = "bench_key_")]
    prefix: String,
    /// Size of the values, for example 256 or 4KiB
    #[arg(default_value = "256", value_parser = value_size)]
    value_size: usize,
    /// Number of concurrent clients, which are tasks with one Rust client
    #[arg(long, value_name = "N", default_value = "64", value_parser = clap::value_parser!(u32).range(1..=1024))]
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
        mixture: Mixture::only(Operation::Put),
        targets: vec![BenchTarget::of_client(connect::client(options).await?)],
        keys: Keys::new(&prefix, keys, Distribution::Uniform),
        values: Values::new(value_size),
        value_bytes: value_size,
        batch_keys: 1,
        scan_keys: 1,
        timeout: options.timeout(),
        conflicts: AtomicU64::new(0),
    });
    let failed = |what, why| Failure::other(format!("a {what} has failed: {why}"));
    let put = each_key(&workload, Operation::Put, clients as usize, "writing keys").await;
    let put = put.map_err(|error| failed("put", error.message))?;
    let get = each_key(&workload, Operation::Get, clients as usize, "reading keys").await;
    let get = get.map_err(|error| failed("get", error.message))?;
    let json = CountedJson { keys, prefix: &prefix, value_bytes: value_size, clients, put, get };
    output::print(options.output, &json, |json| {
        let [first, last] = [0, keys - 1].map(|number| output::escape(&workload.keys.name(number)));
        let head = ["operation", "count", "time", "per second", "p50", "p95", "p99", "max"];
        let table = output::table(&head, vec![json.put.row("put"), json.get.row("get")]);
        format!(
            "{keys} keys from {first} to {last}, {value_size} B values, {clients} clients\n{table}"
        )
    })
}
