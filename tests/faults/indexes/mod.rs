//! Secondary indexes in clusters (`docs/internals/indexes.md`): they change the work of a query, and never its answer.

mod answers;
mod plans;
mod space;

use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_client::proto::queries_client::QueriesClient;
use rangedb_client::proto::{QueryRequest, QueryStatistics, RequestContext};
use rangedb_tests::{ProcessCluster, Topology, child};
use std::time::Duration;
use tonic::Status;

/// Of a wait or a command, on a busy machine.
const LIMIT: Duration = Duration::from_secs(120);

/// The result of a query: each row is its cells, separated by spaces.
#[derive(Debug, Default)]
struct Answer {
    rows: Vec<String>,
    version: u64,
    statistics: QueryStatistics,
}

/// `at_version` 0 is the present.
async fn query(
    client: &Client,
    sql: &str,
    at_version: u64,
    no_index: bool,
) -> Result<Answer, Status> {
    let context = Some(RequestContext { at_version, ..Default::default() });
    let request = QueryRequest { sql: sql.to_owned(), context, no_index, ..Default::default() };
    let mut responses = QueriesClient::new(client.channel()).query(request).await?.into_inner();
    let mut answer = Answer::default();
    while let Some(response) = responses.message().await? {
        answer.rows.extend(response.rows.iter().map(|row| row.cells.join(" ")));
        answer.version = response.version;
        answer.statistics = response.statistics.unwrap_or_default();
    }
    Ok(answer)
}

fn one_node() -> Topology {
    Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() }
}

/// Runs `admin indexes …`, and returns its exit code, its JSON and its errors.
async fn run(cluster: &ProcessCluster, command: &str) -> Result<(i32, serde_json::Value, String)> {
    let endpoints = cluster.endpoints().join(",");
    let line = format!("--endpoints {endpoints} --output json admin indexes {command}");
    let arguments: Vec<_> = line.split(' ').map(str::to_owned).collect();
    let output = child::run("rangedb-cli", &arguments, LIMIT * 5).await?;
    let json = serde_json::from_str(&output.stdout).unwrap_or_default();
    Ok((output.code.context("it was killed")?, json, output.stderr))
}

/// A command that must succeed.
async fn indexes(cluster: &ProcessCluster, command: &str) -> Result<serde_json::Value> {
    let (code, json, errors) = run(cluster, command).await?;
    ensure!(code == 0, "{command}: {errors}");
    Ok(json)
}
