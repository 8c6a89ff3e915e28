//! Splits, merges, moves and transfers. Placement may refuse any of them, so none is awaited or repeated.

use crate::cluster::{Cluster, admin};
use crate::context::RunContext;
use crate::journal;
use anyhow::{Context as _, Result};
use bytes::Bytes;
use rangedb_client::Client;
use rangedb_client::proto::split_range_request::At;
use rangedb_client::proto::{
    MergeRangeRequest, MoveReplicaRequest, RangeStatus, SplitAtKeysRequest, SplitRangeRequest,
    TransferLeaderRequest,
};
use rangedb_sim_world::random;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const REQUEST_LIMIT: Duration = Duration::from_secs(3);
/// Together just above the smallest `range_split_size`.
const FILLER_KEYS: usize = 18;
const FILLER_VALUE_BYTES: u64 = 64 << 10;

pub async fn change(context: &RunContext, cluster: &Cluster) -> Result<()> {
    let (client, ranges_wanted) = (cluster.client(), *random::pick(&[6, 10, 14, 24]));
    let pause_ms_max = *random::pick(&[400, 800, 1500]);
    let changes = async {
        loop {
            sleep(random::millis(100..=pause_ms_max)).await;
            match timeout(REQUEST_LIMIT, request(&client, cluster, ranges_wanted)).await {
                Ok(Ok(change)) => journal::reached(&format!("administrator: {change}")),
                Ok(Err(error)) => tracing::debug!("no change of a range: {error:#}"),
                Err(_) => tracing::debug!("no answer to a change of a range"),
            }
        }
    };
    context.faults_end.run_until_cancelled(changes).await.unwrap_or(Ok(()))
}

/// Returns what placement has accepted.
async fn request(client: &Client, cluster: &Cluster, ranges_wanted: usize) -> Result<&'static str> {
    let (ranges, mut keys) = (admin::ranges(client).await?, cluster.split_keys());
    keys.retain(|key| ranges.iter().all(|range| range.start != key));
    let (range, lacking) =
        (any(&ranges)?, ranges_wanted.saturating_sub(ranges.len()).min(keys.len()));
    match random::below(8) {
        _ if lacking > 3 => split_at_keys(client, &keys, lacking).await,
        0 if lacking > 1 => split_at_keys(client, &keys, lacking).await,
        0..4 if lacking > 0 => split(client, any(&keys)?).await,
        0..5 => merge(client, range).await,
        5 | 6 => transfer_leader(client, range).await,
        _ => move_replica(client, range).await,
    }
}

fn any<T>(items: &[T]) -> Result<&T> {
    (!items.is_empty()).then(|| random::pick(items)).context("there is nothing to choose from")
}

async fn split_at_keys(client: &Client, keys: &[Bytes], count: usize) -> Result<&'static str> {
    let keys: Vec<_> = (0..count).map(|_| random::pick(keys).clone()).collect();
    keys.iter().for_each(|key| journal::record(key, "split here"));
    client.admin().split_at_keys(SplitAtKeysRequest { keys, ..Default::default() }).await?;
    Ok("split at several keys")
}

async fn split(client: &Client, key: &Bytes) -> Result<&'static str> {
    journal::record(key, "split here");
    let request = SplitRangeRequest { at: Some(At::AtKey(key.clone())), ..Default::default() };
    client.admin().split_range(request).await?;
    Ok("split")
}

async fn merge(client: &Client, range: &RangeStatus) -> Result<&'static str> {
    let range_id = range.range_id;
    journal::record(&range.end, format_args!("merge into range {range_id}"));
    client.admin().merge_range(MergeRangeRequest { range_id, ..Default::default() }).await?;
    Ok("merge")
}

async fn transfer_leader(client: &Client, range: &RangeStatus) -> Result<&'static str> {
    let (range_id, to_node_id) = (range.range_id, any(&range.replicas)?.node_id);
    journal::record(&range.start, format_args!("transfer range {range_id} to node {to_node_id}"));
    client
        .admin()
        .transfer_leader(TransferLeaderRequest { range_id, to_node_id, dry_run: false })
        .await?;
    Ok("transfer a leadership")
}

async fn move_replica(client: &Client, range: &RangeStatus) -> Result<&'static str> {
    let mut nodes = admin::nodes(client).await?;
    nodes.retain(|node| range.replicas.iter().all(|replica| replica.node_id != node.node_id));
    let (from_node_id, to_node_id) = (any(&range.replicas)?.node_id, any(&nodes)?.node_id);
    let range_id = range.range_id;
    journal::record(
        &range.start,
        format_args!("move range {range_id} from node {from_node_id} to {to_node_id}"),
    );
    let request = MoveReplicaRequest { range_id, from_node_id, to_node_id, dry_run: false };
    client.admin().move_replica(request).await?;
    Ok("move a replica")
}

/// In some runs, stores for a while enough data for splits by size, and for snapshots of several chunks. Runs with
/// scaled pieces store it more often, and then mostly in values of half a piece.
pub async fn load_filler(context: &RunContext, cluster: &Cluster) -> Result<()> {
    let value_bytes = match context.plan.limits.range_piece_size {
        _ if random::one_in(6) => FILLER_VALUE_BYTES,
        Some(piece_bytes) if random::one_in(2) => piece_bytes / 2,
        _ => return Ok(()),
    };
    let (client, value) = (cluster.client(), Bytes::from(vec![b'.'; value_bytes as usize]));
    sleep(context.plan.fault_time / 4).await;
    for number in 0..FILLER_KEYS {
        let put = async || Ok(client.put(format!("filler/{number:02}"), value.clone()).await?);
        context.eventually("store filler", put).await?;
    }
    journal::reached("administrator: store filler");
    context.faults_end.run_until_cancelled(sleep(context.plan.fault_time / 4)).await;
    let delete = async || Ok(client.delete_range("filler/", "filler0").await?);
    context.eventually("delete the filler", delete).await.map(drop)
}
