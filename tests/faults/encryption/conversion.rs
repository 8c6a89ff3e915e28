//! A plain cluster becomes encrypted by the steps of `docs/operate/encryption.md`.

use super::{LIMIT, encrypt, prepare, settled_status, succeed};
use anyhow::{Context as _, Result, ensure};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::workload::Profile;
use rangedb_tests::{ProcessCluster, Topology, Workload, admin, child, seed, wait};
use std::time::Instant;

const REPLACED: &[&str] = &["an even number of placement members"];

async fn replace_node(cluster: &mut ProcessCluster, at: usize) -> Result<()> {
    let (folder, gateway) = (cluster.folder().to_owned(), cluster.gateways[0].grpc.clone());
    let new = cluster.add_node()?;
    encrypt(new, &folder);
    new.start()?;
    new.wait_until_ready().await?;
    let nodes = admin::nodes(&cluster.client().await?).await?;
    let old = &mut cluster.nodes[at];
    let id = nodes.iter().find(|node| node.address == old.grpc).context("it is listed")?.node_id;
    let drain = format!("nodes drain {id} --wait");
    wait::until("the node is drained", LIMIT, async || succeed(&gateway, &drain).await).await?;
    old.stop().await?;
    succeed(&gateway, &format!("nodes remove {id} --wait")).await?;

    encrypt(old, &folder);
    let line = child::expect_refusal(old.kind.program(), &old.arguments).await?;
    ensure!(line.contains("cannot be encrypted in place"), "{line}");
    Ok(())
}

async fn replace_member(cluster: &mut ProcessCluster, at: usize) -> Result<()> {
    let (folder, gateway) = (cluster.folder().to_owned(), cluster.gateways[0].grpc.clone());
    let new = cluster.add_placement()?;
    encrypt(new, &folder);
    new.start()?;
    let add = format!("placement add {} {}", new.number, new.grpc);
    wait::until("the member is added", LIMIT, async || succeed(&gateway, &add).await).await?;
    new.wait_until_ready().await?;
    let (old, client) = (at as u64 + 1, cluster.client().await?);
    wait::until("the member is removed", LIMIT, async || {
        // The answer may be lost if the member was the leader.
        let removed = succeed(&gateway, &format!("placement remove {old}")).await;
        let request = rangedb_client::proto::ListPlacementRequest {};
        let members = client.admin().list_placement(request).await?.into_inner().members;
        ensure!(members.iter().all(|member| member.id != old), "{removed:?}: {members:?}");
        Ok(())
    })
    .await?;
    cluster.placement[at].kill()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plain_cluster_becomes_encrypted_without_a_failed_operation() -> Result<()> {
    let topology = Topology { gateways: 1, ..Topology::default() };
    let mut cluster = prepare(&topology, &["rocksdb"], false)?.0.start_all().await?;
    cluster.wait_until_replicated().await?;
    let gateway = cluster.gateways[0].grpc.clone();
    ensure!(succeed(&gateway, "keys status").await?.contains("nothing is encrypted"));
    let profile = Profile { writers: 2, readers: 1, keys_per_writer: 200, ..Profile::new(seed()) };
    let workload = Workload::start(&cluster.endpoints(), profile).await?;
    for at in 0..3 {
        replace_node(&mut cluster, at).await?;
    }
    for at in 0..3 {
        replace_member(&mut cluster, at).await?;
        workload.wait_until_resumed(Instant::now(), LIMIT).await?;
    }
    let status = wait::until("all are encrypted", LIMIT, async || settled_status(&gateway).await);
    ensure!(status.await?["master_keys"][0]["needed_by"] == 6);
    let ((_, refused_reads), client) = (workload.reads(), cluster.client().await?);
    let summary = workload.stop().await?.verify(&client).await?;
    ensure!(summary.refused == 0 && summary.answered == summary.acknowledged, "{summary:?}");
    ensure!(refused_reads == 0, "{refused_reads} reads were refused");
    ensure!(admin::verify_replicas(&client).await? == 3, "three replicas");
    cluster.finish(&[PEER_LOST, REPLACED].concat()).await
}
