//! Calls that have two readings, or that a script makes by mistake. Each is refused, and changes nothing.

mod commands;
mod requests;

use anyhow::{Result, ensure};
use rangedb_tests::{ProcessCluster, Topology};

async fn start() -> Result<ProcessCluster> {
    ProcessCluster::start(Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() })
        .await
}

/// Reports all cases that have failed. They share a cluster.
fn check_all<const N: usize>(cases: [(&str, Result<()>); N]) -> Result<()> {
    let failed =
        cases.into_iter().filter_map(|(name, it)| Some(format!("{name}: {:#}", it.err()?)));
    let failed: Vec<_> = failed.collect();
    ensure!(failed.is_empty(), "{}", failed.join("\n"));
    Ok(())
}
