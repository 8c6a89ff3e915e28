//! The work of a cluster as the engines of its nodes count it: the seeks and steps of iterators.
//!
//! Garbage collection reads a range twice a minute whatever is written to it, so its steps are left out.

use crate::{ProcessCluster, admin, http, wait};
use anyhow::{Result, ensure};
use futures::future::try_join_all;
use rangedb_client::Client;
use std::time::Duration;

const MOVES: &str = "rangedb_engine_iterator_moves_total";
const SAMPLES: &str = "rangedb_engine_samples_total";
const COLLECTED: &str = "rangedb_node_gc_records_read_total";
const LIMIT: Duration = Duration::from_secs(120);

/// Keeps nodes from reading a range to check its size until 256 MiB are written to it. Those moves would fall into any
/// later measurement.
pub async fn defer_size_checks(client: &Client) -> Result<()> {
    admin::set_config(client, "range_piece_size", "4GiB").await
}

/// The moves of all nodes so far.
pub async fn moves(cluster: &ProcessCluster) -> Result<f64> {
    wait::until("garbage collection pauses", LIMIT, async || {
        let collected = values(cluster, COLLECTED).await?;
        wait_for_new_samples(cluster).await?;
        let moves: f64 = values(cluster, MOVES).await?.iter().sum();
        // Garbage collection counts a page a moment after the engine has.
        wait_for_new_samples(cluster).await?;
        ensure!(values(cluster, COLLECTED).await? == collected, "it has read more records");
        Ok(moves - collected.iter().sum::<f64>())
    })
    .await
}

/// Waits until the metrics of every engine show all that it has done before this call.
async fn wait_for_new_samples(cluster: &ProcessCluster) -> Result<()> {
    let before = values(cluster, SAMPLES).await?;
    wait::until("every engine is sampled", LIMIT, async || {
        let now = values(cluster, SAMPLES).await?;
        // The first sample may have begun before this call.
        ensure!(now.iter().zip(&before).all(|(now, before)| now - before >= 2.0), "{now:?}");
        Ok(())
    })
    .await
}

/// A metric of each node.
async fn values(cluster: &ProcessCluster, name: &str) -> Result<Vec<f64>> {
    try_join_all(cluster.nodes.iter().map(|node| http::metric(&node.http, name))).await
}
