//! What placement reports to administrators.

use super::server::Server;
use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_client::proto::{
    ListNodesRequest, ListPlacementRequest, ListRangesRequest, NodeStatus, PlacementMember,
    RangeStatus,
};

pub async fn ranges(client: &Client) -> Result<Vec<RangeStatus>> {
    let page = client.admin().list_ranges(ListRangesRequest::default()).await?.into_inner();
    assert!(!page.more, "the ranges of a run fit into one page");
    Ok(page.ranges)
}

pub async fn nodes(client: &Client) -> Result<Vec<NodeStatus>> {
    Ok(client.admin().list_nodes(ListNodesRequest {}).await?.into_inner().nodes)
}

pub async fn members(client: &Client) -> Result<Vec<PlacementMember>> {
    Ok(client.admin().list_placement(ListPlacementRequest {}).await?.into_inner().members)
}

pub async fn node_id(client: &Client, server: &Server) -> Result<u64> {
    let node = nodes(client).await?.into_iter().find(|node| node.address == server.address());
    Ok(node.with_context(|| format!("{server} has not registered"))?.node_id)
}

/// Succeeds if every range has at least so many voters.
pub async fn check_voters(client: &Client, count: usize) -> Result<()> {
    let ranges = ranges(client).await?;
    ensure!(!ranges.is_empty(), "there is no range");
    for range in ranges {
        let voters = range.replicas.iter().filter(|replica| replica.role == "voter").count();
        ensure!(voters >= count, "range {} has {voters} voters", range.range_id);
    }
    Ok(())
}
