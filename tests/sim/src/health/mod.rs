//! The last checker: after the faults and the workloads, every cluster must become healthy and idle without help.

pub mod doctor;
pub mod merges;
mod replicas;

use crate::cluster::{Cluster, admin};
use crate::context::RunContext;
use crate::journal::announce;
use anyhow::{Context as _, Result, bail, ensure};
use futures::future::{join_all, try_join_all};
use rangedb_client::Client;
use rangedb_diagnosis::ClusterFacts;
use rangedb_proto::v1::backups_client::BackupsClient;
use rangedb_proto::v1::{
    GetBackupStatusRequest, GetRangeRequest, ListIndexesRequest, RangeStatus, backup_job,
    range_job_status,
};
use std::time::Duration;
use tokio::time::timeout;

const COMPARISON_LIMIT: Duration = Duration::from_secs(5);

pub async fn check(context: &RunContext) -> Result<()> {
    for cluster in &context.clusters {
        let (client, goal) = (cluster.client(), format!("cluster {} is healthy", cluster.name));
        context.eventually(&goal, async || check_cluster(cluster, &client).await).await?;
        announce(goal);
    }
    Ok(())
}

/// Compares the replicas that answer now, before garbage collection can remove a difference between them.
pub async fn look_for_differences(context: &RunContext) {
    let clusters = context.clusters.iter().map(async |cluster| {
        let client = cluster.client();
        let ranges = admin::ranges(&client).await.unwrap_or_default();
        join_all(ranges.iter().map(|range| replicas::compare(&client, range))).await;
    });
    let _unanswered = timeout(COMPARISON_LIMIT, join_all(clusters)).await;
}

/// All checks must pass in one attempt. The cheap ones come first.
async fn check_cluster(cluster: &Cluster, client: &Client) -> Result<()> {
    let facts = doctor::ask_placement(client).await?;
    check_nodes(&facts)?;
    check_ranges(&facts)?;
    replicas::check_no_intents(cluster)?;
    check_range_jobs(client, &facts).await?;
    check_backups_and_indexes(client).await?;
    try_join_all(facts.ranges.iter().map(|range| replicas::compare(client, range))).await?;
    doctor::check(cluster, client, facts).await
}

/// This also means that every drain has ended.
fn check_nodes(facts: &ClusterFacts) -> Result<()> {
    for node in &facts.status.nodes {
        ensure!(node.state == "up", "node {} is {}: {node:?}", node.node_id, node.state);
        ensure!(node.disk == "normal", "the disk of node {} is {}", node.node_id, node.disk);
    }
    Ok(())
}

fn check_ranges(facts: &ClusterFacts) -> Result<()> {
    let factor = facts.settings.iter().find(|setting| setting.name == "replication_factor");
    let factor: usize = factor.context("placement has no replication factor")?.value.parse()?;
    let mut covered_to: &[u8] = b"";
    for range in &facts.ranges {
        let RangeStatus { replicas, leader_node_id: leader, .. } = range;
        ensure!(range.start == covered_to, "a gap or an overlap precedes {range:?}");
        let are_voters = replicas.iter().all(|replica| replica.role == "voter");
        ensure!(are_voters && replicas.len() == factor, "not just {factor} voters: {range:?}");
        ensure!(replicas.iter().any(|it| it.node_id == *leader), "no leader: {range:?}");
        covered_to = &range.end;
    }
    let is_covered = !facts.ranges.is_empty() && covered_to.is_empty();
    ensure!(is_covered, "no range begins at `{}`", covered_to.escape_ascii());
    Ok(())
}

async fn check_range_jobs(client: &Client, facts: &ClusterFacts) -> Result<()> {
    if let Some(operator) = facts.status.operators.first() {
        bail!("placement still changes a range: {operator:?}");
    }
    let check = async |&RangeStatus { range_id, .. }: &RangeStatus| {
        let request = GetRangeRequest { range_id, ..Default::default() };
        let job = client.admin().get_range(request).await?.into_inner().job.unwrap_or_default();
        ensure!(job.state() != range_job_status::State::Running, "range {range_id} has {job:?}");
        Ok(())
    };
    try_join_all(facts.ranges.iter().map(check)).await.map(drop)
}

async fn check_backups_and_indexes(client: &Client) -> Result<()> {
    let mut backups = BackupsClient::new(client.channel());
    for job in backups.get_backup_status(GetBackupStatusRequest {}).await?.into_inner().jobs {
        ensure!(job.state() != backup_job::State::Running, "a job still runs: {job:?}");
    }
    for index in client.admin().list_indexes(ListIndexesRequest {}).await?.into_inner().indexes {
        ensure!(index.ready, "an index is not built: {index:?}");
    }
    Ok(())
}
