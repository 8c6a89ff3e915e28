//! Small clusters, the commands of their administrator, and the results that readers expect.

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use rangedb_client::{Change, Changes, Client, Error};
use rangedb_tests::{ProcessCluster, Topology, child};
use std::time::Duration;
use tokio::time::timeout;

/// The time limit of one step.
pub const LIMIT: Duration = Duration::from_secs(60);

/// Starts one process of each kind.
pub async fn start_smallest() -> Result<(ProcessCluster, Client)> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let cluster = ProcessCluster::start(topology).await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    Ok((cluster, client))
}

/// Runs `rangedb-cli admin`. The error contains its output.
pub async fn administer(cluster: &ProcessCluster, command: &str) -> Result<()> {
    let line = format!("--endpoints {} admin {command}", cluster.endpoints().join(","));
    let arguments: Vec<String> = line.split(' ').map(str::to_owned).collect();
    let output = child::run("rangedb-cli", &arguments, LIMIT).await?;
    ensure!(output.code == Some(0), "{command}: {output:?}");
    Ok(())
}

/// Checks that a rewind is refused because of its version.
pub async fn check_no_rewind(cluster: &ProcessCluster, arguments: &str) -> Result<()> {
    let rewound = administer(cluster, &format!("rewind --yes {arguments}")).await;
    ensure!(format!("{rewound:?}").contains("older than"), "{rewound:?}");
    Ok(())
}

pub async fn next_change(changes: &mut Changes) -> Result<Change> {
    timeout(LIMIT, changes.try_next()).await.context("no change")??.context("the watch has ended")
}

pub fn is_too_old<T>(result: &Result<T, Error>) -> bool {
    matches!(result, Err(Error::VersionTooOld { .. }))
}
