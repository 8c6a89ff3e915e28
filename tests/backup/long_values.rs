//! Restores whose values storage nodes ingest as files.

use crate::commands::{Administrator, folder_of, smallest};
use crate::state::{compare, fill};
use anyhow::{Result, ensure};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, admin, wait};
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
