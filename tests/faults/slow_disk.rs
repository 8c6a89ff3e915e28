//! A disk that still works, but slowly: its node loses all leaderships, and writes do not wait for it.

use anyhow::{Context as _, Result, ensure};
use rangedb_raft_log::fault::SyncBehaviour;
use rangedb_tests::workload::Profile;
use rangedb_tests::{InProcessCluster, Workload, admin, seed, speed, wait};
use std::time::{Duration, Instant};

const SLOW: Duration = Duration::from_millis(400);
/// Time for several measurements and a plan.
const LIMIT: Duration = Duration::from_secs(40);
const STEADY_TIME: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_slow_disk_hands_its_leaderships_over() -> Result<()> {
    let cluster = InProcessCluster::start(1, 3, 1).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    let workload = Workload::start(&cluster.endpoints(), Profile::new(seed())).await?;
    wait::let_run(STEADY_TIME).await;

    let range = admin::ranges(&client).await?.into_iter().next().context("no range")?;
    let nodes = admin::nodes(&client).await?;
    let leader = nodes.iter().find(|node| node.node_id == range.leader_node_id);
    let address = &leader.context("it is a node")?.address;
    let slow = cluster.nodes.iter().find(|node| node.address() == address).context("it is ours")?;
    slow.disk.set_sync(SyncBehaviour::Slow(SLOW));
    let begun = Instant::now();
    wait::until("another node leads", speed::limit(LIMIT), async || {
        let now = admin::ranges(&client).await?;
        ensure!(now[0].leader_node_id != range.leader_node_id, "it still leads");
        Ok(())
    })
    .await?;
    println!("another node leads after {:?}", begun.elapsed());
    wait::let_run(STEADY_TIME).await;
    let steady_since = Instant::now();
    wait::let_run(STEADY_TIME).await;
    let latencies = workload.latencies(steady_since, Instant::now());
    let median = latencies.get(latencies.len() / 2).copied().context("nothing is written")?;
    // The two other nodes are a majority.
    speed::at_most("the median write beside a slow disk", median, SLOW / 2)?;
    slow.disk.set_sync(SyncBehaviour::Normal);
    let summary = workload.stop().await?.verify(&client).await?;
    ensure!(summary.refused == 0, "{} writes failed in spite of retries", summary.refused);
    cluster.finish(&[]).await
}
