//! An administrator moves a replica of a large range.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::range_job_status::State;
use rangedb_client::proto::{GetRangeRequest, MoveReplicaRequest};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, admin, wait};
use std::time::Duration;

/// About five pieces, which is too little for the balancing to move any.
const KEYS: usize = 80;
const VALUE_BYTES: usize = 4 << 10;
const PIECE_SIZE: &str = "64KiB";
const LIMIT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread")]
async fn a_move_of_a_large_range_ends_when_all_its_pieces_have_moved() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_piece_size", PIECE_SIZE).await?;
    for key in 0..KEYS {
        client.put(format!("key/{key:03}"), vec![b'v'; VALUE_BYTES]).await?;
    }
    cluster.add_node()?.start()?;
    cluster.wait_until_ready().await?;
    let (before, from_node_id) = wait::until("the move is accepted", LIMIT, async || {
        let range = admin::ranges(&client).await?.pop().context("no range")?;
        ensure!(range.size_bytes >= Some((KEYS * VALUE_BYTES) as u64), "{range:?}");
        let is_free = |id: &u64| range.replicas.iter().all(|replica| replica.node_id != *id);
        let nodes = admin::nodes(&client).await?;
        let to_node_id = nodes.iter().map(|it| it.node_id).find(is_free).context("no free node")?;
        let (range_id, from_node_id) = (range.range_id, range.leader_node_id);
        let request = MoveReplicaRequest { range_id, from_node_id, to_node_id, dry_run: false };
        client.admin().move_replica(request).await?;
        Ok((range, from_node_id))
    })
    .await?;

    wait::until("the job has succeeded", LIMIT, async || {
        let request = GetRangeRequest { range_id: before.range_id, ..Default::default() };
        let job = client.admin().get_range(request).await?.into_inner().job.context("no job")?;
        ensure!(job.state() == State::Succeeded, "{job:?}");
        Ok(())
    })
    .await?;
    let ranges = admin::ranges(&client).await?;
    let mut replicas = ranges.iter().flat_map(|range| &range.replicas);
    ensure!(replicas.all(|replica| replica.node_id != from_node_id), "{ranges:?}");

    wait::until("the range was cut, and is whole again", LIMIT, async || {
        let ranges = admin::ranges(&client).await?;
        ensure!(matches!(&ranges[..], [only] if only.version > before.version), "{ranges:?}");
        ensure!(ranges[0].start.is_empty() && ranges[0].end.is_empty(), "{ranges:?}");
        Ok(())
    })
    .await?;
    for key in 0..KEYS {
        ensure!(client.get(format!("key/{key:03}")).await?.is_some(), "key {key} is lost");
    }
    admin::verify_replicas(&client).await?;
    cluster.finish(PEER_LOST).await
}
