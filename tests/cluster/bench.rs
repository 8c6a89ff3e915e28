//! `rangedb-cli bench` runs every workload without errors, and does not count wrong answers.

use anyhow::{Context as _, Result, bail, ensure};
use rangedb_client::RangeQuery;
use rangedb_service::process::SLOW_BUILD_NOTICE;
use rangedb_tests::{InProcessCluster, child, wait};
use serde_json::Value;
use std::time::Duration;

const COMMAND_LIMIT: Duration = Duration::from_secs(60);
/// A run that is too short for an operation to end is repeated with the next of these lengths.
const SECONDS: [&str; 4] = ["0.1", "0.5", "3", "20"];

/// All that a successful `bench` or `--version` prints on stderr.
fn build_notice() -> String {
    if cfg!(debug_assertions) {
        format!("rangedb-cli: {SLOW_BUILD_NOTICE}\n")
    } else {
        String::new()
    }
}

/// Returns the number of operations and of errors, and stderr.
async fn bench(cluster: &InProcessCluster, workload: &str) -> Result<(u64, u64, String)> {
    for seconds in SECONDS {
        let line = format!(
            "--endpoints {} --output json bench {workload} --seconds {seconds} --warmup 0.01 --keys 10 --scan-keys 4 \
             --batch-keys 4 --clients 2 --channels 2",
            cluster.endpoints().join(",")
        );
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let output = child::run("rangedb-cli", &words, COMMAND_LIMIT).await?;
        let report: Value =
            serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
        let count = |field: &str| report[field].as_u64().with_context(|| report.to_string());
        let (operations, errors) = (count("operations")?, count("errors")?);
        if operations + errors > 0 {
            ensure!((output.code == Some(0)) == (operations > 0), "{workload}: {output:?}");
            return Ok((operations, errors, output.stderr));
        }
    }
    bail!("no operation of `{workload}` has ended")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_benchmark_counts_right_answers_and_only_those() -> Result<()> {
    let (cluster, _client) = InProcessCluster::start_split_at(1, &["/bench/0000000005"]).await?;
    for (workload, why) in [("get --no-fill", "is missing"), ("scan --no-fill", "4 keys found 0")] {
        let (operations, _, stderr) = bench(&cluster, workload).await?;
        ensure!(operations == 0 && stderr.contains(why), "{workload}: {operations}, {stderr}");
    }
    let reads = ["scan", "update", "ycsb d", "ycsb e", "ycsb f --api stream"];
    let counters = ["increment", "increment --api stream", "increment --by-transactions"];
    let others = ["batch --distribution zipfian", "watch", "transfer", "queue"];
    let by_client = ["get --api client", "transfer --api client --neighbours"];
    for workload in reads.into_iter().chain(counters).chain(others).chain(by_client) {
        let (_, errors, stderr) = bench(&cluster, workload).await?;
        ensure!(errors == 0, "{workload}: {stderr}");
    }
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn transfers_check_their_total_and_a_queue_keeps_its_backlog() -> Result<()> {
    let second_account = "/bench-accounts/0000000001";
    let (cluster, client) = InProcessCluster::start_split_at(1, &[second_account]).await?;
    let run = async |workload: &str| {
        let endpoints = cluster.endpoints().join(",");
        let line = format!(
            "--endpoints {endpoints} --timeout 50s --output json bench {workload} --seconds 0.5 --warmup 0.01"
        );
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        child::run("rangedb-cli", &words, COMMAND_LIMIT).await
    };
    let output = wait::until("a transfer loses an attempt", COMMAND_LIMIT, async || {
        let output = run("transfer --accounts 2 --clients 4").await?;
        let report: Value = serde_json::from_str(&output.stdout)?;
        ensure!(report["conflicts"].as_u64() > Some(0), "{output:?}");
        Ok(output)
    })
    .await?;
    ensure!(output.code == Some(0) && output.stderr == build_notice(), "{output:?}");
    client.put(second_account, "999999999").await?;
    let output = run("transfer --accounts 2 --clients 1 --no-fill").await?;
    ensure!(output.code == Some(1) && output.stderr.contains("instead of 2000"), "{output:?}");

    let output = run("queue --backlog 7 --clients 3").await?;
    ensure!(output.code == Some(0) && output.stderr == build_notice(), "{output:?}");
    ensure!(client.count(RangeQuery::prefix("/bench-queues/")).await? == 7);

    for refused in
        ["transfer --accounts 1", "transfer --api stream", "queue --no-fill", "ycsb f --api client"]
    {
        ensure!(run(refused).await?.code == Some(2), "{refused}");
    }
    cluster.finish(&[]).await
}

#[tokio::test]
async fn operations_that_time_out_after_the_measured_time_are_errors() -> Result<()> {
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let line = format!(
        "--endpoints {} --timeout 4s --output json bench put --clients 3 --warmup 0.01 --seconds 2",
        silent.local_addr()?
    );
    let arguments: Vec<String> = line.split(' ').map(str::to_owned).collect();
    let output = child::run("rangedb-cli", &arguments, COMMAND_LIMIT).await?;
    let report: Value = serde_json::from_str(&output.stdout)?;
    ensure!(report["errors"] == 3 && output.code != Some(0), "{output:?}");
    ensure!(report["ops_in_each_second"] == serde_json::json!([0.0, 0.0]), "{output:?}");
    Ok(())
}

#[tokio::test]
async fn the_version_names_a_slow_build_only_on_stderr() -> Result<()> {
    let output = child::run("rangedb-cli", &["--version".to_owned()], COMMAND_LIMIT).await?;
    let version = concat!("rangedb-cli ", env!("CARGO_PKG_VERSION"), "\n");
    ensure!(output.stdout == version && output.stderr == build_notice(), "{output:?}");
    Ok(())
}
