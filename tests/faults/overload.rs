//! Twice the load that a cluster can serve, from clients that do not wait for answers. The cluster refuses what is too
//! much, stays within its memory, and works as before afterwards. The scenario `overload` of the simulation checks how
//! much is served meanwhile.
//!
//! `RANGEDB_TEST_SECONDS=60` runs the load for a minute.

use anyhow::{Context as _, Result, ensure};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::processes::MEMORY_LIMIT_BYTES;
use rangedb_tests::{ProcessCluster, Topology, admin, child, etcd, seconds, speed, usage, wait};
use serde_json::Value;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Time for the load generator beyond its measurement: the warm-up and the last answers.
const GENERATOR_LIMIT: Duration = Duration::from_secs(90);
/// The longest accepted latency of an administrative call.
const ADMIN_CALL_MAX: Duration = Duration::from_secs(5);
/// The share of the peak that must be served; the part `overload` of deploy/bench.sh measures it. The generator shares
/// the processors with the cluster, and refused calls cost it as much as others.
const SERVED_PERCENT_MIN: f64 = 25.0;
/// How much longer a call may take after the overload than before, on a busy machine.
const SLOWER_MAX: f64 = 10.0;
/// The share of the earlier rate that must be reached again.
const RECOVERED_PERCENT_MIN: f64 = 50.0;
/// Rising loads that are tried until one is too much.
const LOADS_MAX: usize = 5;

/// With small values the gateway and the generator, which share the processors, are the limit, not the nodes.
const PUTS: &str = "put --value-size 8192";

/// Runs the load generator, and returns its report. `work` names its command and its endpoint.
async fn bench(work: &str, time: Duration, load: &[&str]) -> Result<Value> {
    let line = format!("--output json bench {work} --seconds {}", time.as_secs());
    let arguments: Vec<_> =
        line.split(' ').chain(load.iter().copied()).map(str::to_owned).collect();
    let output = child::run("rangedb-cli", &arguments, time + GENERATOR_LIMIT).await?;
    ensure!(output.code == Some(0), "{arguments:?}: {output:?}");
    eprintln!("{load:?}: {}{}", output.stdout, output.stderr);
    // The generator names the first error that is not a refusal, if there is one.
    let error = output.stderr.split_once("first error: ").map(|(_, error)| error);
    let is_a_fault = |code| error.is_some_and(|error| error.starts_with(code));
    ensure!(!["Internal", "InvalidArgument", "DataLoss"].into_iter().any(is_a_fault), "{error:?}");
    serde_json::from_str(&output.stdout).with_context(|| output.stdout.clone())
}

fn number(report: &Value, pointer: &str) -> Result<f64> {
    report.pointer(pointer).and_then(Value::as_f64).with_context(|| format!("{pointer}: {report}"))
}

/// Makes an administrative call every second until `stop` is cancelled. Returns their number and the longest latency.
fn administrator(
    client: rangedb_client::Client,
    stop: CancellationToken,
) -> JoinHandle<Result<(u32, Duration)>> {
    tokio::spawn(async move {
        let (mut calls, mut slowest) = (0, Duration::ZERO);
        while !stop.is_cancelled() {
            let began = Instant::now();
            admin::nodes(&client).await.context("an administrative call failed")?;
            calls += 1;
            slowest = slowest.max(began.elapsed());
            wait::let_run(Duration::from_secs(1)).await;
        }
        Ok((calls, slowest))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn twice_the_possible_load_of_puts_is_served_or_refused() -> Result<()> {
    let cluster = start().await?;
    overload(&format!("{PUTS} --endpoints {}", cluster.endpoints()[0]), cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn twice_the_possible_load_of_batches_is_served_or_refused() -> Result<()> {
    let cluster = start().await?;
    overload(&format!("batch --keys 20000 --endpoints {}", cluster.endpoints()[0]), cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn twice_the_possible_load_of_etcd_puts_is_served_or_refused() -> Result<()> {
    let mut cluster = start().await?;
    etcd::serve(&mut cluster).await?;
    let mut arguments =
        cluster.gateways[0].arguments.iter().skip_while(|it| *it != "--etcd-listen");
    let address = arguments.nth(1).context("no etcd port")?;
    let work = format!("{PUTS} --target etcd --endpoints {address}");
    overload(&work, cluster).await
}

async fn start() -> Result<ProcessCluster> {
    let node_settings = format!("memory_limit = \"{MEMORY_LIMIT_BYTES}\"\n");
    let topology = Topology { placement: 1, nodes: 3, gateways: 1, node_settings, secure: false };
    let cluster = ProcessCluster::start(topology).await?;
    cluster.wait_until_replicated().await?;
    Ok(cluster)
}

async fn overload(work: &str, mut cluster: ProcessCluster) -> Result<()> {
    let short = Duration::from_secs(3);
    let one_client = ["--clients", "1"];
    let before = bench(work, short, &one_client).await?;
    let peak = bench(work, short, &["--clients", "256"]).await?;
    let errors = number(&peak, "/errors")?;
    speed::check(errors == 0.0, format!("{errors} errors with 256 clients"))?;
    // Clients that wait for answers may not reach the limit.
    let closed_loop = number(&peak, "/ops_per_second")?;
    let rate = format!("{:.0}", closed_loop * 2.0);
    let open_loop = number(&bench(work, short, &["--rate", &rate]).await?, "/ops_per_second")?;
    let mut peak = closed_loop.max(open_loop);

    let stop = CancellationToken::new();
    let administrator = administrator(cluster.client().await?, stop.clone());
    let mut overload = Value::Null;
    for _ in 0..LOADS_MAX {
        let rate = format!("{:.0}", peak * 2.0);
        overload = bench(work, seconds(10), &["--rate", &rate]).await?;
        if number(&overload, "/open_loop/refused")? > 0.0 {
            break;
        }
        // All was served: the peak was measured while the machine was busy with something else.
        peak = peak.max(number(&overload, "/ops_per_second")?);
    }
    stop.cancel();
    let (calls, slowest) = administrator.await??;
    let served = number(&overload, "/ops_per_second")?;
    let percent = served / peak * 100.0;
    speed::check(percent >= SERVED_PERCENT_MIN, format!("{percent:.0} % of {peak:.0} a second"))?;
    // An admitted call that is served too slowly times out.
    let failed = number(&overload, "/open_loop/failed")?;
    ensure!(failed == 0.0, "{failed} calls failed without a refusal");
    ensure!(number(&overload, "/open_loop/refused")? > 0.0, "no overload: {overload}");
    speed::at_most(
        format!("the slowest of {calls} administrative calls"),
        slowest,
        ADMIN_CALL_MAX,
    )?;
    for server in cluster.servers() {
        let bytes = usage::peak_resident_bytes(server.child()?.id())?;
        ensure!(bytes < MEMORY_LIMIT_BYTES, "{} had {} MiB", server.name(), bytes >> 20);
    }

    let after = bench(work, short, &one_client).await?;
    ensure!(number(&after, "/errors")? == 0.0, "{after}");
    let median = |report: &Value| number(report, "/latency_us/p50");
    let (before, after) = (median(&before)?, median(&after)?);
    speed::check(after <= before * SLOWER_MAX, format!("a put: {after} µs, before {before} µs"))?;
    let again = bench(work, short, &["--clients", "256"]).await?;
    ensure!(number(&again, "/errors")? == 0.0, "{again}");
    let percent = number(&again, "/ops_per_second")? / closed_loop * 100.0;
    speed::check(
        percent >= RECOVERED_PERCENT_MIN,
        format!("afterwards {percent:.0} % of the rate"),
    )?;
    cluster.finish(PEER_LOST).await
}
