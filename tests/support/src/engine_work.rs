//! The work of a cluster as the engines of its nodes count it: the seeks and steps of iterators.
//!
//! Garbage collection reads a range twice a minute whatever is written to it, so its steps are left out.

use crate::{ProcessCluster, http, wait};
use anyhow::{Result, bail};
use futures::future::try_join_all;
use std::time::Duration;

/// Longer than the interval at which a node samples the statistics of its engine.
const SAMPLED_AFTER: Duration = Duration::from_secs(8);
const SAMPLES_MAX: usize = 20;

/// The moves of all nodes so far. Takes some seconds.
pub async fn moves(cluster: &ProcessCluster) -> Result<f64> {
    let sum = async |name: &str| {
        let values = cluster.nodes.iter().map(|node| http::metric(&node.http, name));
        anyhow::Ok(try_join_all(values).await?.into_iter().sum::<f64>())
    };
    for _ in 0..SAMPLES_MAX {
        let collected = sum("rangedb_node_gc_records_read_total").await?;
        wait::let_run(SAMPLED_AFTER).await;
        let moves = sum("rangedb_engine_iterator_moves_total").await?;
        // Otherwise the sample may or may not contain a pass.
        if sum("rangedb_node_gc_records_read_total").await? == collected {
            return Ok(moves - collected);
        }
    }
    bail!("garbage collection ran during each of {SAMPLES_MAX} samples")
}
