//! Background work follows changes: placement's plans, and garbage collection after a restart.

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, ServerProcess, Topology, admin, http, wait};
use std::time::Duration;

const KEYS: usize = 500;
const LIMIT: Duration = Duration::from_secs(60);
/// The shortest retention, and a little more than the pause between two rounds of garbage collection with it.
const RETENTION: &str = "10s";
const ROUND: Duration = Duration::from_secs(3);
const RECORDS_READ: &str = "rangedb_node_gc_records_read_total";
const PLANS: &str = "rangedb_placement_plan_seconds_count";

async fn sum(servers: &[ServerProcess], name: &str) -> Result<usize> {
    let mut sum = 0;
    for server in servers {
        sum += http::metric(&server.http, name).await? as usize;
    }
    Ok(sum)
}

async fn wait_for_pass(cluster: &ProcessCluster) -> Result<()> {
    wait::until("garbage collection reads the range", LIMIT, async || {
        ensure!(sum(&cluster.nodes, RECORDS_READ).await? >= KEYS);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unchanged_range_is_not_planned_and_not_read_again_after_a_restart() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    // Not one large batch: the record of its transaction would be rewritten seconds later, which changes the range.
    try_join_all((0..KEYS).map(|it| client.put(format!("key-{it}"), "old"))).await?;
    for name in ["gc_retention", "transaction_lifetime_max"] {
        admin::set_config(&client, name, RETENTION).await?;
    }
    wait_for_pass(&cluster).await?;
    wait::until("placement makes no plans", LIMIT, async || {
        let before = sum(&cluster.placement, PLANS).await?;
        wait::let_run(ROUND).await;
        ensure!(before > 0 && sum(&cluster.placement, PLANS).await? == before);
        Ok(())
    })
    .await?;

    for node in &mut cluster.nodes {
        node.kill()?;
    }
    for node in &mut cluster.nodes {
        node.start()?;
    }
    cluster.wait_until_ready().await?;
    ensure!(client.get("key-0").await?.is_some());
    wait::let_run(ROUND).await;
    let read = sum(&cluster.nodes, RECORDS_READ).await?;
    ensure!(read == 0, "{read} records were read again");

    client.put("key-0", "new").await?;
    wait_for_pass(&cluster).await?;
    cluster.finish(PEER_LOST).await
}
