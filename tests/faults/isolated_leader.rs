//! A leader that is isolated for longer than its lease, and resumes with the belief that it still leads.
//!
//! The process is paused by a signal. Other nodes cannot reach it, and for the process itself no time passes.

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use rangedb_tests::logs::{MAJORITY_LOST, PEER_LOST, UNDER_FAULTS};
use rangedb_tests::{ProcessCluster, Topology, admin, wait};
use std::time::Duration;
use tokio::time::timeout;

const RESUME_WAIT_MAX: Duration = Duration::from_secs(30);
/// Reads that wait in the connection to the old leader when it resumes.
const READS: usize = 64;
/// A leader that has not answered by then waits for its followers.
const ANSWER_WAIT: Duration = Duration::from_millis(500);
/// Messages that are expected when another process does not respond.
const UNREACHABLE: &[&str] = &["a quorum of placement cannot be reached", "placement member"];

#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_leader_serves_no_stale_read() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    // The second gateway learns of the new leader as late as possible, because it sends no requests meanwhile.
    let (busy, idle) = (cluster.client_of(0).await?, cluster.client_of(1).await?);
    busy.put("k", "old").await?;
    ensure!(idle.get("k").await?.is_some_and(|found| &*found.value == b"old"));
    let leader = admin::ranges(&busy).await?[0].leader_node_id;
    let nodes = admin::nodes(&busy).await?;
    let leader = nodes.iter().find(|node| node.node_id == leader).context("it is a node")?;
    let leader = cluster.nodes.iter_mut().find(|server| server.grpc == leader.address);
    let leader = leader.context("it is one of ours")?;
    let log = leader.log.clone();
    let leader = leader.child()?;
    for round in 0..2 {
        leader.signal("-STOP")?;
        let value = format!("new {round}");
        let put = wait::until("another node leads", RESUME_WAIT_MAX, async || {
            Ok(busy.put("k", value.clone()).await?)
        });
        let version = put.await?;
        let reads = try_join_all((0..READS).map(|_| idle.get("k")));
        let resume = async {
            wait::pause().await;
            leader.signal("-CONT")
        };
        let (found, resumed) = tokio::join!(reads, resume);
        resumed?;
        for found in found? {
            let found = found.context("it was written")?;
            ensure!(found.version == version, "stale: {found:?}, {version:?} was acknowledged");
        }
    }
    cluster.wait_until_replicated().await?;
    ensure!(admin::verify_replicas(&busy).await? == 3, "three replicas");
    // The log names the cause of the elections.
    let log = std::fs::read_to_string(&log)?;
    ensure!(log.contains("the process was paused"), "{log}");
    cluster.finish(&[PEER_LOST, UNREACHABLE].concat()).await
}

/// To the leader, this looks like the end of a pause that its clocks have missed: its lease holds, and no follower answers.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_answers_no_read_by_its_lease_alone() -> Result<()> {
    let topology = Topology { placement: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    client.put("k", "value").await?;
    ensure!(client.get("k").await?.is_some());
    let leader = admin::ranges(&client).await?[0].leader_node_id;
    let nodes = admin::nodes(&client).await?;
    let leader = nodes.iter().find(|node| node.node_id == leader).context("it is a node")?;
    for follower in cluster.nodes.iter_mut().filter(|server| server.grpc != leader.address) {
        follower.kill()?;
    }
    let answer = timeout(ANSWER_WAIT, client.get("k")).await;
    ensure!(!matches!(answer, Ok(Ok(_))), "without a majority, the leader answers {answer:?}");
    cluster.finish(&[UNDER_FAULTS, MAJORITY_LOST].concat()).await
}
