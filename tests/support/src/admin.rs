//! Administrative calls to a cluster, as an administrator makes them.

use crate::wait;
use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rangedb_client::Client;
use rangedb_client::proto::{
    GetRangeRequest, ListNodesRequest, ListRangesRequest, NodeStatus, RangeStatus,
    SetConfigRequest, SplitRangeRequest, TransferLeaderRequest, VerifyRangeRequest,
    split_range_request::At,
};
use std::time::Duration;
use tonic::{Code, Request};

/// Limit from the last node's start until every range has its replicas, on a busy machine.
pub const REPLICATION_LIMIT: Duration = Duration::from_secs(90);
/// Limit for the comparison of all replicas of a range.
pub const VERIFY_LIMIT: Duration = Duration::from_secs(60);
/// Limit for one comparison, which may wait for a replica that is being removed.
const VERIFY_ATTEMPT: Duration = Duration::from_secs(15);
const VERIFIED_AT_A_TIME: usize = 16;

/// Lists all ranges.
pub async fn ranges(client: &Client) -> Result<Vec<RangeStatus>> {
    let mut ranges = Vec::new();
    let mut request = ListRangesRequest::default();
    loop {
        let page = client.admin().list_ranges(request.clone()).await?.into_inner();
        ranges.extend(page.ranges);
        if !page.more {
            return Ok(ranges);
        }
        ensure!(page.next_start > request.start, "a page that does not advance");
        request.start = page.next_start;
    }
}

/// Lists all storage nodes.
pub async fn nodes(client: &Client) -> Result<Vec<NodeStatus>> {
    Ok(client.admin().list_nodes(ListNodesRequest {}).await?.into_inner().nodes)
}

/// Waits until every range has exactly `voters` voters and no other replicas.
pub async fn wait_until_replicated(client: &Client, voters: usize) -> Result<()> {
    wait::until(&format!("every range has {voters} voters"), REPLICATION_LIMIT, async || {
        let ranges = ranges(client).await?;
        ensure!(!ranges.is_empty(), "there is no range");
        for range in ranges {
            let roles: Vec<_> = range.replicas.iter().map(|replica| &*replica.role).collect();
            ensure!(roles == vec!["voter"; voters], "range {}: {roles:?}", range.range_id);
            ensure!(range.leader_node_id != 0, "range {} has no leader", range.range_id);
        }
        Ok(())
    })
    .await
}

/// Waits until all replicas of every range respond, and checks that they have the same checksum. Returns the number
/// of replicas compared. Fails at once if replicas differ.
pub async fn verify_replicas(client: &Client) -> Result<usize> {
    stream::iter(ranges(client).await?)
        .map(|range| async move { verify_range_replicas(client, &range).await })
        .buffer_unordered(VERIFIED_AT_A_TIME)
        .try_fold(0, |sum, compared| async move { Ok(sum + compared) })
        .await
}

async fn verify_range_replicas(client: &Client, range: &RangeStatus) -> Result<usize> {
    let response = wait::until("every replica responds", VERIFY_LIMIT, async || {
        // The range may be moved, or merged into another one, in the meantime.
        let request = GetRangeRequest { range_id: range.range_id, ..Default::default() };
        let now = match client.admin().get_range(request).await {
            Err(status) if status.code() == Code::NotFound => return Ok(None),
            response => response?.into_inner().range.context("no range in the response")?,
        };
        let mut request = Request::new(VerifyRangeRequest { range_id: range.range_id });
        request.set_timeout(VERIFY_ATTEMPT);
        let response = client.admin().verify_range(request).await?.into_inner();
        let failed = response.replicas.iter().find(|replica| !replica.error.is_empty());
        ensure!(failed.is_none(), "{failed:?}");
        ensure!(response.replicas.len() == now.replicas.len(), "{response:?}");
        Ok(Some(response))
    })
    .await?;
    let Some(response) = response else { return Ok(0) };
    ensure!(response.consistent, "replicas differ: {response:?}");
    let first = response.replicas.first().context("a range has replicas")?;
    ensure!(
        response.replicas.iter().all(|replica| replica.checksum == first.checksum),
        "replicas differ: {response:?}"
    );
    Ok(response.replicas.len())
}

/// Changes a runtime setting.
pub async fn set_config(client: &Client, name: &str, value: &str) -> Result<()> {
    let request =
        SetConfigRequest { name: name.to_owned(), value: value.to_owned(), expected_version: 0 };
    client.admin().set_config(request).await?;
    Ok(())
}

/// Returns the address of placement's leader.
pub async fn placement_leader(client: &Client) -> Result<String> {
    wait::until("placement has a leader", VERIFY_LIMIT, async || {
        let request = rangedb_client::proto::ListPlacementRequest {};
        let members = client.admin().list_placement(request).await?.into_inner().members;
        let leader = members.into_iter().find(|member| member.role == "leader");
        Ok(leader.context("no leader")?.address)
    })
    .await
}

/// Splits the range that contains a key at that key.
pub async fn split_at(client: &Client, key: &[u8]) -> Result<()> {
    wait::until("the range is split", VERIFY_LIMIT, async || {
        let at = Some(At::AtKey(key.to_vec().into()));
        let request = SplitRangeRequest { at, ..Default::default() };
        // An earlier split may still be in progress.
        let _refused = client.admin().split_range(request).await;
        let ranges = ranges(client).await?;
        ensure!(ranges.iter().any(|range| range.start == key), "{} ranges", ranges.len());
        Ok(())
    })
    .await
}

/// Requests a leadership transfer of the first range to another of its nodes, and returns that node.
pub async fn request_leader_transfer_of_first_range(client: &Client) -> Result<u64> {
    wait::until("a leadership transfer of the first range starts", VERIFY_LIMIT, async || {
        let range = ranges(client).await?.into_iter().next().context("no range")?;
        ensure!(range.leader_node_id != 0, "it has no leader");
        let other = range.replicas.iter().find(|replica| replica.node_id != range.leader_node_id);
        let to_node_id = other.context("no other replica")?.node_id;
        let request =
            TransferLeaderRequest { range_id: range.range_id, to_node_id, dry_run: false };
        // A replica that has not caught up cannot lead.
        client.admin().transfer_leader(request).await?;
        Ok(to_node_id)
    })
    .await
}

/// Transfers leadership of the first range to another of its nodes.
pub async fn transfer_leader_of_first_range(client: &Client) -> Result<()> {
    let node_id = request_leader_transfer_of_first_range(client).await?;
    wait::until("another node leads the first range", VERIFY_LIMIT, async || {
        let range = ranges(client).await?.into_iter().next().context("no range")?;
        ensure!(range.leader_node_id == node_id, "node {} leads it", range.leader_node_id);
        Ok(())
    })
    .await
}

/// Waits until the ranges cover all keys without gap or overlap.
pub async fn check_contiguous_ranges(client: &Client) -> Result<()> {
    wait::until("the ranges cover all keys without gap or overlap", VERIFY_LIMIT, async || {
        let ranges = ranges(client).await?;
        let (first, last) = (ranges.first().context("none")?, ranges.last().context("none")?);
        ensure!(
            first.start.is_empty() && last.end.is_empty(),
            "the first or last keys are not covered: {ranges:?}"
        );
        let joined = ranges.windows(2).all(|pair| pair[0].end == pair[1].start);
        ensure!(joined, "a gap or an overlap: {ranges:?}");
        Ok(())
    })
    .await
}
