//! A rolling upgrade straight from c098985, 49b7c6a0 or 0.2.0 is refused. `rangedb-next`, limited to the feature levels
//! of an earlier release, stands for that release.

use anyhow::{Context as _, Result, ensure};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, ServerProcess, Topology};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const ADVICE: &str = "or stop all of them and then start the new version";
const NODE_ADVICE: &str = "upgrade placement first, or finalise an upgrade to 0.3.0";
const EXPECTED: &[&str] =
    &[ADVICE, NODE_ADVICE, "no longer ready to serve", "an even number of placement"];

/// The releases by their newest feature level.
#[derive(Clone, Copy)]
enum Release {
    FirstLevel = 1,
    SecondLevel = 2,
    ThirdLevel = 3,
    Previous = 4,
    This,
}

/// The processes with which a cluster began.
struct Old {
    release: Release,
    addresses: Vec<String>,
}

fn choose(server: &mut ServerProcess, release: Release) {
    server.is_next = !matches!(release, Release::This);
    server.environment = vec![("RANGEDB_TEST_LEVEL_MAX".to_owned(), (release as u8).to_string())];
}

async fn restart(server: &mut ServerProcess, release: Release) -> Result<()> {
    if server.is_started() {
        server.stop().await?;
    }
    choose(server, release);
    server.start()
}

/// The server ends with a line that names one of the old processes, its release, and the next one.
async fn expect_refusal(server: &mut ServerProcess, old: &Old) -> Result<()> {
    server.wait_for_failure(LIMIT).await?;
    let log = std::fs::read_to_string(&server.log)?;
    let last = log.lines().next_back().context("it logs the reason")?;
    let (name, next) = match old.release {
        Release::FirstLevel => ("c098985", "49b7c6a0"),
        Release::SecondLevel => ("49b7c6a0", "0.2.0"),
        _ => ("0.2.0", "0.3.0"),
    };
    let names = |address| last.contains(&format!("{address} runs the release {name}"));
    let advises = last.contains(&format!("to the release {next} first")) && last.contains(ADVICE);
    ensure!(old.addresses.iter().any(names) && advises, "{last}");
    Ok(())
}

async fn start_skipped(release: Release, placement: usize) -> Result<(ProcessCluster, Old)> {
    let topology = Topology { placement, nodes: 1, gateways: 1, ..Topology::default() };
    start_old(release, &topology).await
}

async fn start_old(release: Release, topology: &Topology) -> Result<(ProcessCluster, Old)> {
    let mut cluster = ProcessCluster::prepare(topology)?;
    cluster.servers().for_each(|server| choose(server, release));
    let addresses = cluster.servers().map(|server| server.grpc.clone()).collect();
    let cluster = cluster.start_all().await?;
    cluster.client().await?.put("key", "value").await?;
    Ok((cluster, Old { release, addresses }))
}

async fn finish(mut cluster: ProcessCluster) -> Result<()> {
    cluster.wait_until_ready().await?;
    let found = cluster.client().await?.with_timeout(LIMIT).get("key").await?;
    ensure!(found.is_some_and(|found| found.value == "value"));
    cluster.finish(&[PEER_LOST, EXPECTED].concat()).await
}

/// Each kind of process of this release is refused. Then all processes get the release `next`.
async fn refuse_and_upgrade(cluster: &mut ProcessCluster, old: &Old, next: Release) -> Result<()> {
    for server in [&mut cluster.gateways[0], &mut cluster.nodes[0], &mut cluster.placement[0]] {
        restart(server, Release::This).await?;
        expect_refusal(server, old).await?;
        restart(server, next).await?;
    }
    for member in &mut cluster.placement[1..] {
        restart(member, next).await?;
    }
    cluster.wait_until_ready().await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_process_starts_beside_c098985() -> Result<()> {
    let (mut cluster, old) = start_skipped(Release::FirstLevel, 3).await?;
    refuse_and_upgrade(&mut cluster, &old, Release::SecondLevel).await?;
    finish(cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_process_starts_beside_49b7c6a0() -> Result<()> {
    let (mut cluster, old) = start_skipped(Release::SecondLevel, 3).await?;
    refuse_and_upgrade(&mut cluster, &old, Release::ThirdLevel).await?;
    finish(cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_process_starts_beside_e2105349_until_all_have_the_previous_release() -> Result<()> {
    let (mut cluster, old) = start_skipped(Release::ThirdLevel, 3).await?;
    refuse_and_upgrade(&mut cluster, &old, Release::Previous).await?;
    // The cluster is still at the third level.
    for server in [&mut cluster.placement[0], &mut cluster.nodes[0], &mut cluster.gateways[0]] {
        restart(server, Release::This).await?;
        server.wait_until_ready().await?;
    }
    finish(cluster).await
}

/// Each kind of process has a certificate for that kind only.
async fn start_certified(release: Release) -> Result<ProcessCluster> {
    let topology =
        Topology { placement: 1, nodes: 1, gateways: 1, secure: true, ..Topology::default() };
    Ok(start_old(release, &topology).await?.0)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_for_nodes_only_does_not_pass_the_check_of_releases() -> Result<()> {
    let mut cluster = start_certified(Release::ThirdLevel).await?;
    cluster.add_node()?;
    for node in cluster.nodes.iter_mut().rev() {
        restart(node, Release::This).await?;
        node.wait_for_failure(LIMIT).await?;
        let log = std::fs::read_to_string(&node.log)?;
        ensure!(log.lines().next_back().is_some_and(|last| last.contains(NODE_ADVICE)), "{log}");
    }
    cluster.gateways[0].stop().await?;
    for server in cluster.servers() {
        restart(server, Release::This).await?;
    }
    finish(cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_for_nodes_only_starts_beside_the_finalised_previous_release() -> Result<()> {
    let mut cluster = start_certified(Release::Previous).await?;
    cluster.add_node()?;
    for node in &mut cluster.nodes {
        restart(node, Release::This).await?;
    }
    finish(cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_c098985_is_restarted_at_once_and_then_refuses_that_release() -> Result<()> {
    restart_at_once(Release::FirstLevel).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_49b7c6a0_is_restarted_at_once_and_then_refuses_that_release() -> Result<()> {
    restart_at_once(Release::SecondLevel).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_e2105349_is_restarted_at_once_and_then_refuses_that_release() -> Result<()> {
    restart_at_once(Release::ThirdLevel).await
}

async fn restart_at_once(skipped: Release) -> Result<()> {
    let (mut cluster, old) = start_skipped(skipped, 1).await?;
    restart(&mut cluster.placement[0], Release::This).await?;
    expect_refusal(&mut cluster.placement[0], &old).await?;

    cluster.gateways[0].stop().await?;
    cluster.nodes[0].stop().await?;
    for server in cluster.servers() {
        restart(server, Release::This).await?;
    }
    cluster.wait_until_ready().await?;

    // A stray old program ends, and the cluster does not.
    for server in [&mut cluster.gateways[0], &mut cluster.nodes[0]] {
        restart(server, skipped).await?;
        expect_refusal(server, &old).await?;
        restart(server, Release::This).await?;
    }
    finish(cluster).await
}
