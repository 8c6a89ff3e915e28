//! Operation of the processes: environment variables, log levels, unreachable addresses, and metadata by key.

use anyhow::{Context as _, Result, ensure};
use rangedb_tests::child::{self, Output};
use rangedb_tests::{ProcessCluster, ServerProcess, Topology, http, wait};
use std::time::Duration;

const SMALL: Topology =
    Topology { placement: 1, nodes: 1, gateways: 1, node_settings: String::new(), secure: false };
const LIMIT: Duration = Duration::from_secs(30);

fn log_of(server: &ServerProcess) -> Result<String> {
    std::fs::read_to_string(&server.log).with_context(|| server.name())
}

/// Returns a log line that contains all of these words.
fn line(server: &ServerProcess, words: &[&str]) -> Result<String> {
    let log = log_of(server)?;
    let found = log.lines().find(|line| words.iter().all(|word| line.contains(word)));
    found.map(str::to_owned).with_context(|| format!("{} does not log {words:?}", server.name()))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_and_a_node_say_that_placement_does_not_answer() -> Result<()> {
    let mut cluster = ProcessCluster::prepare(&SMALL)?;
    let address = cluster.placement_addresses();
    cluster.nodes[0].start()?;
    cluster.gateways[0].start()?;
    let words = ["no leader of placement responds", &address, "refused"];
    for server in [&cluster.nodes[0], &cluster.gateways[0]] {
        wait::until("it is logged", LIMIT, async || line(server, &words)).await?;
    }
    cluster.placement[0].start()?;
    cluster.wait_until_ready().await?;
    for server in [&cluster.nodes[0], &cluster.gateways[0]] {
        line(server, &["found the leader of placement", &address])?;
        let lines = log_of(server)?.matches(words[0]).count();
        ensure!(lines <= 3, "{} logged it {lines} times", server.name());
    }
    cluster.finish(&[words[0]]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_environment_variables_stop_no_server() -> Result<()> {
    let mut cluster = ProcessCluster::prepare(&SMALL)?;
    let variables = [
        // As set by Kubernetes for a service named rangedb-gateway.
        ("RANGEDB_GATEWAY_SERVICE_HOST", "10.0.0.1"),
        ("RANGEDB_GATEWAY_PORT_8081_TCP_ADDR", "10.0.0.1"),
        ("RANGEDB_GATEWAY_PORT", "tcp://10.0.0.1:8081"),
        // A misspelt setting, and a valid one.
        ("RANGEDB_ASYNC_THREAD", "1"),
        ("RANGEDB_LOG__FILTER", "info"),
    ];
    for server in cluster.servers() {
        server.environment =
            variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        server.start()?;
    }
    cluster.wait_until_ready().await?;
    const IGNORED: &str = "ignored an environment variable";
    for server in cluster.servers() {
        line(server, &[IGNORED, "RANGEDB_ASYNC_THREAD", "RANGEDB_ASYNC_THREADS"])?;
        let count = log_of(server)?.matches(IGNORED).count();
        ensure!(count == 1, "{} warned of {count} variables", server.name());
        let (_, filter) = http::get(&server.http, "/log").await?;
        ensure!(filter == "info\n", "{filter}");
    }
    cluster.finish(&[IGNORED]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_level_changes_without_a_restart() -> Result<()> {
    let mut cluster = ProcessCluster::start(SMALL).await?;
    for server in cluster.servers() {
        let before = http::get(&server.http, "/log").await?.1;
        ensure!(!log_of(server)?.contains(r#""level":"DEBUG""#), "{} logs too much", server.name());
        let refused = http::request("PUT", &server.http, "/log?filter=rangedb=loudly").await?;
        ensure!(refused.0 == 400 && refused.1.contains("loudly"), "{refused:?}");
        let changed = http::request("PUT", &server.http, "/log?filter=debug").await?;
        ensure!(changed == (200, "debug\n".to_owned()), "{changed:?}");
        let debug = [r#""level":"DEBUG""#];
        wait::until("debug lines are logged", LIMIT, async || line(server, &debug)).await?;
        let reset = http::request("PUT", &server.http, "/log?filter=").await?;
        ensure!(reset == (200, before), "{reset:?}");
    }
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_is_found_under_the_keys_that_scripts_know() -> Result<()> {
    let cluster = ProcessCluster::start(SMALL).await?;
    let endpoints = cluster.endpoints().join(",");
    let admin = async |arguments: &[&str]| -> Result<Output> {
        let all = [&["--endpoints", &endpoints, "admin"], arguments].concat();
        let all: Vec<String> = all.into_iter().map(str::to_owned).collect();
        let output = child::run("rangedb-cli", &all, LIMIT).await?;
        ensure!(output.code == Some(0), "{arguments:?}: {output:?}");
        Ok(output)
    };
    const FACTOR: &str = "_/cluster/config/replication_factor";
    for name in ["replication_factor", FACTOR] {
        ensure!(admin(&["config", "get", name]).await?.stdout == "3\n");
    }
    let unchanged = admin(&["meta", "get", FACTOR]).await?.stdout;
    ensure!(unchanged == "\"3\"\n", "{unchanged}");
    admin(&["config", "set", FACTOR, "5"]).await?;
    ensure!(admin(&["config", "get", "replication_factor"]).await?.stdout == "5\n");
    for prefix in ["replication", FACTOR] {
        let listed = admin(&["config", "list", prefix]).await?.stdout;
        ensure!(listed.lines().count() == 2 && listed.contains("replication_factor"), "{listed}");
    }
    let listed = admin(&["meta", "list", "_/cluster/config/"]).await?.stdout;
    ensure!(listed.contains("gc_retention") && listed.contains("10m"), "{listed}");
    let groups = admin(&["meta", "list", "_/raft/groups/"]).await?.stdout;
    for words in ["_/raft/groups/", r#""leader_node_id":1"#, r#""role":"voter""#, r#""term":"#] {
        ensure!(groups.contains(words), "`{words}` is not in {groups}");
    }
    let backups = admin(&["meta", "list", "_/backups/"]).await?;
    ensure!(backups.stderr.contains("no backups"), "{backups:?}");
    cluster.finish(&[]).await
}
