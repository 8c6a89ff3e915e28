//! Runs random transactions at every isolation level under all kinds of faults, and checks their history with
//! `rangedb_tests::isolation`.
//!
//! All modes run side by side on one cluster, each with its own keys. If an anomaly is found, the whole history is
//! written to the cluster's folder, which is kept.

mod attempt;
mod shared;
mod workload;

use anyhow::{Context as _, Result, ensure};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rangedb_client::{Client, Isolation, Options};
use rangedb_tests::admin::{check_contiguous_ranges, split_at};
use rangedb_tests::isolation::{Anomaly, Level, Transaction, check};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::spread::Gateways;
use rangedb_tests::{ProcessCluster, Topology, admin, chaos, seconds, seed, wait};
use shared::{Mode, Shared};
use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Clients of each mode.
const CLIENTS: u32 = 16;
/// The run time in continuous integration.
const SECONDS: u64 = 15;
/// Rounds without faults that follow while an allowed anomaly is missing, and the length of each.
const MORE_ROUNDS_MAX: u64 = 12;
const MORE_TIME: Duration = Duration::from_secs(5);
/// Limit of the final reads, which must succeed in spite of the faults.
const CALL_LIMIT: Duration = Duration::from_secs(30);
/// Limit of one call of the workload. Short, so that some outcomes stay unknown.
const WORKLOAD_CALL_LIMIT: Duration = Duration::from_secs(3);
/// The client that reads everything at the end.
const FINAL_CLIENT: u32 = CLIENTS;

const MODES: [Mode; 5] = [
    Mode { name: "read_committed", isolation: Isolation::ReadCommitted, pessimistic: false },
    Mode { name: "snapshot", isolation: Isolation::Snapshot, pessimistic: false },
    Mode { name: "serializable", isolation: Isolation::Serializable, pessimistic: false },
    Mode { name: "snapshot_pessimistic", isolation: Isolation::Snapshot, pessimistic: true },
    Mode {
        name: "serializable_pessimistic",
        isolation: Isolation::Serializable,
        pessimistic: true,
    },
];

const fn level(isolation: Isolation) -> Level {
    match isolation {
        Isolation::ReadCommitted => Level::ReadCommitted,
        Isolation::Snapshot => Level::Snapshot,
        Isolation::Serializable => Level::Serializable,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_isolation_level_shows_an_anomaly_that_it_forbids() -> Result<()> {
    let topology = Topology { nodes: 4, gateways: 4, ..Topology::default() };
    let mut cluster = ProcessCluster::start_with_faults(topology).await?;
    cluster.wait_until_replicated().await?;
    let options = Options { timeout: CALL_LIMIT, ..Options::default() };
    let client = Client::connect_with(cluster.endpoints(), options).await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    // Old versions are collected during the test.
    admin::set_config(&client, "gc_retention", "10s").await?;
    admin::set_config(&client, "transaction_lifetime_max", "10s").await?;
    let seed = seed();
    let (start, stop) = (Instant::now(), Arc::new(AtomicBool::new(false)));
    let all_shared = MODES.map(|mode| Arc::new(Shared::new(mode, start, &stop)));
    for shared in &all_shared {
        for key in shared.initial_split_keys() {
            split_at(&client, key.as_bytes()).await?;
        }
    }
    let workload_options = Options { timeout: WORKLOAD_CALL_LIMIT, ..options };
    let gateways = Gateways::connect(cluster.endpoints(), workload_options).await?;
    let running = start_clients(&all_shared, &gateways, seed);
    let keys: Vec<String> = all_shared.iter().flat_map(|shared| shared.split_keys()).collect();
    chaos::inject(&mut cluster, seed, seconds(SECONDS), &keys).await?;
    let mut histories = MODES.map(|_| Vec::new());
    stop_clients(running, &stop, &mut histories).await?;
    // A slow machine may not have run enough transactions to show every anomaly that a level allows.
    for round in 1..=MORE_ROUNDS_MAX {
        let shows_all = |(mode, history): (&Mode, &Vec<Transaction>)| {
            let report = check(history);
            report.statistics.committed > 0
                && expected(*mode).into_iter().all(|kind| report.count(kind) > 0)
        };
        if MODES.iter().zip(&histories).all(shows_all) {
            break;
        }
        stop.store(false, Ordering::Relaxed);
        let running = start_clients(&all_shared, &gateways, seed ^ (round << 48));
        wait::let_run(MORE_TIME).await;
        stop_clients(running, &stop, &mut histories).await?;
    }
    let final_gateways = Gateways::connect(cluster.endpoints(), options).await?;
    let mut violations = String::new();
    for (shared, mut history) in all_shared.iter().zip(histories) {
        history.push(workload::read_everything(shared, &final_gateways, FINAL_CLIENT).await?);
        violations.push_str(&describe_violations(shared.mode, &history, cluster.folder())?);
    }
    ensure!(violations.is_empty(), "{violations}");
    check_contiguous_ranges(&client).await?;
    admin::verify_replicas(&client).await?;
    cluster.finish(UNDER_FAULTS).await
}

/// The tasks of the clients, by mode.
type Clients = Vec<Vec<JoinHandle<Result<Vec<Transaction>>>>>;

fn start_clients(all_shared: &[Arc<Shared>], gateways: &Arc<Gateways>, seed: u64) -> Clients {
    let of_mode = |(at, shared): (usize, &Arc<Shared>)| {
        let run = |process| {
            let random = StdRng::seed_from_u64(seed ^ ((at as u64) << 32) ^ u64::from(process));
            tokio::spawn(workload::run(Arc::clone(shared), Arc::clone(gateways), process, random))
        };
        (0..CLIENTS).map(run).collect()
    };
    all_shared.iter().enumerate().map(of_mode).collect()
}

/// Adds the transactions of the clients to the history of their mode.
async fn stop_clients(
    running: Clients,
    stop: &AtomicBool,
    histories: &mut [Vec<Transaction>],
) -> Result<()> {
    stop.store(true, Ordering::Relaxed);
    for ((tasks, history), mode) in running.into_iter().zip(histories).zip(MODES) {
        for task in tasks {
            history.extend(task.await?.context(mode.name)?);
        }
    }
    Ok(())
}

/// Describes the anomalies in the history of a mode that its level forbids.
fn describe_violations(mode: Mode, history: &[Transaction], folder: &Path) -> Result<String> {
    let report = check(history);
    let slowest = history.iter().map(|txn| txn.ended - txn.begun).max().unwrap_or_default();
    let slowest = Duration::from_micros(slowest);
    ensure!(report.statistics.committed > 0, "{}: nothing was committed", mode.name);
    println!("{}: {report}; the slowest took {slowest:?}", mode.name);
    let mut violations = report.violations(level(mode.isolation)).unwrap_or_default();
    if let Some(missing) = expected(mode).into_iter().find(|kind| report.count(*kind) == 0) {
        // A test that never finds an allowed anomaly proves nothing.
        write!(violations, "the workload produced no {missing}")?;
    }
    if violations.is_empty() {
        return Ok(violations);
    }
    let path = folder.join(format!("history-{}.txt", mode.name));
    let lines = history.iter().enumerate().map(|(at, txn)| format!("T{at}: {txn}\n"));
    std::fs::write(&path, lines.collect::<String>())?;
    Ok(format!("{}, see {}:\n{violations}\n", mode.name, path.display()))
}

/// Anomalies that the level allows and the workload must produce.
fn expected(mode: Mode) -> Vec<Anomaly> {
    match mode.isolation {
        Isolation::ReadCommitted => vec![Anomaly::LostUpdate],
        Isolation::Snapshot if mode.pessimistic => vec![Anomaly::G2Item],
        Isolation::Snapshot => vec![Anomaly::G2Item, Anomaly::G2],
        Isolation::Serializable => Vec::new(),
    }
}
