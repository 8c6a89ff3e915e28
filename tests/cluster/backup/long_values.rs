//! Restores whose values storage nodes ingest as files, and restores that are spread over the nodes.

use super::commands::{Administrator, folder_of, smallest};
use super::state::{bulk_key, compare, fill};
use anyhow::{Result, ensure};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, admin, http, wait};
use std::collections::BTreeSet;
use std::time::Duration;

const KEYS: usize = 2_500;
const LIMIT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_ingests_a_restore_and_keeps_it_when_all_nodes_are_killed() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology { nodes: 3, ..smallest() }).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    let (administrator, url) = (Administrator::of(&cluster.endpoints()), folder_of(&cluster));
    fill(&client, KEYS).await?;
    let moment = client.put("other", "").await?;
    administrator.run(&format!("backup create {url} --wait")).await?;
    administrator.run(&format!("backup restore {url} --prefix bulk/ --into copy/")).await?;
    for node in &cluster.nodes {
        // The engine creates this folder for the first file that it ingests.
        let runs = node.data_dir.join("engine/runs");
        wait::until("the node ingests a run", LIMIT, async || {
            ensure!(runs.is_dir());
            Ok(())
        })
        .await?;
    }
    cluster.nodes.iter_mut().try_for_each(|node| node.kill())?;
    cluster.nodes.iter_mut().try_for_each(|node| node.start())?;
    cluster.wait_until_ready().await?;
    ensure!(compare((&client, "bulk/", moment), (&client, "copy/")).await? == KEYS);
    admin::verify_replicas(&client).await?;
    cluster.finish(PEER_LOST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_is_spread_and_loses_nothing_when_its_gateway_is_killed() -> Result<()> {
    // Enough for three slices.
    const KEYS: usize = 13_000;
    let mut cluster = ProcessCluster::start(Topology { nodes: 3, ..smallest() }).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    let (administrator, url) = (Administrator::of(&cluster.endpoints()), folder_of(&cluster));
    fill(&client, KEYS).await?;
    administrator.run(&format!("backup create {url} --wait")).await?;
    let moment = client.put(bulk_key(KEYS - 1), "changed").await?;
    administrator.run(&format!("backup create {url} --incremental --wait")).await?;
    let restore =
        format!("backup restore {url} --prefix bulk/ --into copy/ --bandwidth 4MiB --no-wait");
    let job = administrator.run(&restore).await?;
    let advanced = administrator.wait_for_job(&job, |job| {
        job["message"] == "writing keys" && job["done_bytes"].as_u64() > Some(40 << 20)
    });
    advanced.await?;
    cluster.gateways[0].kill()?;
    cluster.gateways[0].start()?;
    cluster.wait_until_ready().await?;
    let mut ranges = admin::ranges(&client).await?;
    ranges.retain(|range| range.start.starts_with(b"copy/"));
    let leaders: BTreeSet<_> = ranges.iter().map(|range| range.leader_node_id).collect();
    ensure!(ranges.len() >= 3 && leaders.len() > 1, "{ranges:?}");
    administrator.wait_for_success(&job).await?;
    ensure!(compare((&client, "bulk/", moment), (&client, "copy/")).await? == KEYS);
    let checksums = "rangedb_gateway_restore_checksums_total";
    ensure!(http::metric(&cluster.gateways[0].http, checksums).await? > 1.0);
    cluster.finish(PEER_LOST).await
}
