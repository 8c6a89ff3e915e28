//! Changes of ranges by admin calls.

use super::Fault;
use crate::{admin, wait};
use anyhow::{Context as _, Result, bail, ensure};
use rangedb_client::Client;
use rangedb_client::proto::{
    MergeRangeRequest, MoveReplicaRequest, NodeStatus, RangeStatus, SplitRangeRequest,
    TransferLeaderRequest, split_range_request::At,
};
use std::time::Duration;
use tokio::time::timeout;

/// Attempts, each with another range and gateway: a range may have a pending change, a gateway may be down.
const ATTEMPTS_MAX: usize = 12;
/// Short at first, because a gateway may be frozen. It doubles, because a busy cluster makes the change but answers late.
const FIRST_TIMEOUT: Duration = Duration::from_millis(500);
const LONGEST_TIMEOUT: Duration = Duration::from_secs(4);

/// Requests a change of the range that contains the key of this index, or of another one if that is refused. Each of
/// `clients` uses one gateway.
pub async fn change(
    clients: &[Client],
    fault: Fault,
    number: usize,
    keys: &[String],
) -> Result<()> {
    let (mut refused, mut limit) = (None, FIRST_TIMEOUT);
    for attempt in 0..ATTEMPTS_MAX {
        let client = &clients[(number.wrapping_add(attempt)) % clients.len()];
        let key = &keys[number.wrapping_add(attempt * 7) % keys.len()];
        match timeout(limit, change_one(client, fault, key)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => refused = Some(error),
            Err(_) => {
                refused = Some(anyhow::anyhow!("a gateway did not answer"));
                limit = LONGEST_TIMEOUT.min(limit * 2);
            }
        }
        wait::pause().await;
    }
    Err(refused.context("nothing was tried")?)
}

async fn change_one(client: &Client, fault: Fault, key: &str) -> Result<()> {
    let ranges = admin::ranges(client).await?;
    let contains = |range: &&RangeStatus| {
        range.start <= *key.as_bytes() && (range.end.is_empty() || *key.as_bytes() < *range.end)
    };
    let range = ranges.iter().find(contains).context("no range contains the key")?;
    let (range_id, mut admin) = (range.range_id, client.admin());
    match fault {
        Fault::Split => {
            ensure!(range.start != *key.as_bytes(), "a range begins there");
            let at = Some(At::AtKey(key.to_owned().into()));
            admin.split_range(SplitRangeRequest { at, ..Default::default() }).await?;
        }
        Fault::Merge => {
            ensure!(!range.end.is_empty(), "it has no right neighbour");
            admin.merge_range(MergeRangeRequest { range_id, ..Default::default() }).await?;
        }
        Fault::TransferLeader => {
            let other = range.replicas.iter().find(|at| at.node_id != range.leader_node_id);
            let to_node_id = other.context("no other replica")?.node_id;
            let request = TransferLeaderRequest { range_id, to_node_id, ..Default::default() };
            admin.transfer_leader(request).await?;
        }
        Fault::Move => {
            let nodes = admin::nodes(client).await?;
            let free = |node: &&NodeStatus| {
                range.replicas.iter().all(|replica| replica.node_id != node.node_id)
            };
            let request = MoveReplicaRequest {
                range_id,
                from_node_id: range.replicas.first().context("no replica")?.node_id,
                to_node_id: nodes.iter().find(free).context("every node has one")?.node_id,
                ..Default::default()
            };
            admin.move_replica(request).await?;
        }
        _ => bail!("{fault:?} is no change of ranges"),
    }
    Ok(())
}
