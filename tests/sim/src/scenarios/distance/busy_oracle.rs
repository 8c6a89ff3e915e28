//! Counts what whole servers cost the oracle: streams and quorum rounds, while it is busy and while it is not.

use crate::cluster::Cluster;
use crate::counters::metric;
use crate::distances::Distances;
use crate::scenarios::setup;
use anyhow::{Result, ensure};
use futures::future::try_join_all;
use rangedb_client::TransactionOptions;
use rangedb_sim_world::now;
use std::time::Duration;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

pub async fn run() -> Result<()> {
    let cluster = &setup::start(&super::plan(Distances::default())).await?;
    cluster.client().put("k", "v").await?;
    // Requests renew the lease of a near quorum, and overlapping rounds that of a distant one.
    for delay in [SECOND / 10_000, SECOND / 50] {
        setup::delay_links(|_, _| delay);
        let (light, busy) = (count_rounds(cluster, 0).await?, count_rounds(cluster, 100).await?);
        println!("with a delay of {delay:?}: {light} quorum rounds, {busy} while busy");
        ensure!(3 * busy < 2 * light, "a busy oracle makes {busy} rounds, otherwise {light}");
    }
    let streams = metric("rangedb_placement_streams timestamps");
    ensure!(streams == 3, "three servers have {streams} streams of timestamps");
    Ok(())
}

/// The rounds in two seconds, after the length of the lease has settled.
async fn count_rounds(cluster: &Cluster, busy_percent: u8) -> Result<u64> {
    cluster.servers().iter().for_each(|server| server.machine.set_busy_percent(busy_percent));
    let rounds = || metric("rangedb_placement_leadership_rounds_total");
    request_timestamps(cluster, 4 * SECOND).await?;
    let before = rounds();
    request_timestamps(cluster, 2 * SECOND).await?;
    Ok(rounds() - before)
}

async fn request_timestamps(cluster: &Cluster, time: Duration) -> Result<()> {
    let end = now() + time;
    let clients = (0..3).map(|server| async move {
        let client = cluster.client_of(server);
        while now() < end {
            drop(client.begin(TransactionOptions::default()).await?);
            sleep(SECOND / 30).await;
        }
        anyhow::Ok(())
    });
    try_join_all(clients).await.map(drop)
}
