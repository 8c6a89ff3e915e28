//! Upgrades: processes of two releases side by side, the rollback, the end of an upgrade, and a release that writes
//! formats unknown to the previous one. The next release is `rangedb-next`.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_client::proto::{FinaliseUpgradeRequest, GetUpgradeRequest, UpgradeStatus};
use rangedb_tests::child::{Output, run};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::workload::Profile;
use rangedb_tests::{ProcessCluster, ServerProcess, Topology, Workload, admin, http, seed, wait};
use rangedb_types::SupportedLevels;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
/// The newest feature levels of this release and of the next one.
const THIS: u32 = SupportedLevels::THIS_RELEASE.max.get() as u32;
const NEXT: u32 = THIS + 1;
/// Messages that are expected when a process reads an unknown format, and when others lose their connection to it.
const HALTED: &[&str] = &[
    "a replica stopped applying its log",
    "this placement member must stop",
    "log cannot be applied",
    "storage node stays unreachable",
    "no longer ready to serve",
    "cannot send raft messages",
    r#""target":"openraft"#,
    "rangedb-placement: ",
];

/// Messages that are expected of a process older than its cluster.
const REFUSED: &[&str] = &[
    "is needed, and this release supports",
    "no longer ready to serve",
    "storage node stays unreachable",
    "refused a gateway",
    "refused a storage node",
];

fn topology(placement: usize, nodes: usize, gateways: usize) -> Topology {
    Topology { placement, nodes, gateways, ..Topology::default() }
}

async fn status(client: &Client) -> Result<UpgradeStatus> {
    Ok(client.admin().get_upgrade(GetUpgradeRequest {}).await?.into_inner())
}

async fn cli(cluster: &ProcessCluster, arguments: &[&str]) -> Result<Output> {
    let endpoints = ["--endpoints".to_owned(), cluster.endpoints().join(",")];
    let arguments: Vec<String> =
        arguments.iter().map(|word| (*word).to_owned()).chain(endpoints).collect();
    run("rangedb-cli", &arguments, LIMIT).await
}

/// Restarts the processes with other programs one after the other, as described in docs/internals/feature-levels.md.
async fn rolling_restart(
    cluster: &mut ProcessCluster,
    client: &Client,
    is_next: bool,
) -> Result<()> {
    // The leader is last. Otherwise its successor may be next, and writes would wait for several elections.
    let leader = admin::placement_leader(client).await?;
    let mut members: Vec<_> = cluster.placement.iter_mut().collect();
    members.sort_by_key(|member| member.grpc == leader);
    for member in members {
        member.restart_as(is_next).await?;
    }
    for node in &mut cluster.nodes {
        node.restart_as(is_next).await?;
        // The next node may stop once this one has caught up; their data is compared as well.
        admin::verify_replicas(client).await?;
    }
    for gateway in &mut cluster.gateways {
        gateway.restart_as(is_next).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_and_a_rollback_fail_no_operation() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    let workload = Workload::start(&cluster.endpoints(), Profile::new(seed())).await?;
    rolling_restart(&mut cluster, &client, true).await?;
    let upgraded = status(&client).await?;
    ensure!((upgraded.active_level, upgraded.newest_level) == (THIS, NEXT), "{upgraded:?}");
    rolling_restart(&mut cluster, &client, false).await?;
    let back = status(&client).await?;
    ensure!((back.active_level, back.newest_level) == (THIS, THIS), "{back:?}");
    let (reads, refused) = workload.reads();
    let summary = workload.stop().await?.verify(&client).await?;
    println!("{summary:?}, {reads} reads");
    ensure!(summary.refused == 0 && summary.answered == summary.acknowledged, "{summary:?}");
    ensure!(refused == 0, "{refused} reads were refused");
    cluster.finish(PEER_LOST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_is_finalised_only_when_every_process_supports_it() -> Result<()> {
    let mut cluster = ProcessCluster::start(topology(1, 1, 1)).await?;
    let client = cluster.client().await?;
    let founded = status(&client).await?;
    ensure!((founded.active_level, founded.target_level) == (THIS, THIS), "{founded:?}");
    cluster.placement[0].restart_as(true).await?;
    cluster.gateways[0].restart_as(true).await?;
    client.put("before", "v").await?;

    wait::until("the node is connected again", LIMIT, async || {
        let status = status(&client).await?;
        ensure!(status.processes.iter().all(|process| process.persisted_level == THIS));
        Ok(())
    })
    .await?;
    let check = cli(&cluster, &["admin", "upgrade", "check"]).await?;
    ensure!(check.code == Some(1) && check.stdout.contains("BLOCKERS"), "{check:?}");
    let refused = cli(&cluster, &["admin", "upgrade", "finalise"]).await?;
    let node = format!("node 1 at {}", cluster.nodes[0].grpc);
    ensure!(refused.code == Some(1) && refused.stderr.contains(&node), "{refused:?}");
    ensure!(refused.stderr.contains("replace it"), "{refused:?}");

    cluster.nodes[0].restart_as(true).await?;
    wait::until("nothing prevents the end of the upgrade", LIMIT, async || {
        let status = status(&client).await?;
        ensure!(status.blockers.is_empty(), "{status:?}");
        Ok(())
    })
    .await?;
    let done = cli(&cluster, &["admin", "upgrade", "finalise"]).await?;
    ensure!(
        done.code == Some(0) && done.stdout.contains(&format!("feature level {NEXT}")),
        "{done:?}"
    );
    let status = status(&client).await?;
    ensure!((status.active_level, status.target_level) == (NEXT, NEXT), "{status:?}");
    ensure!(status.processes.iter().all(|process| process.persisted_level == NEXT), "{status:?}");
    client.put("after", "v").await?;
    // Repeating it is harmless.
    client.admin().finalise_upgrade(FinaliseUpgradeRequest {}).await?;

    for server in
        cluster.gateways.iter_mut().chain(&mut cluster.nodes).chain(&mut cluster.placement)
    {
        check_downgrade_is_refused(server).await?;
    }
    cluster.wait_until_ready().await?;
    client.get("before").await?.context("it was acknowledged")?;
    client.get("after").await?.context("it was acknowledged")?;
    cluster.finish(&[REFUSED, PEER_LOST].concat()).await
}

/// The previous release exits at once with a remedy; the next release continues with the same data.
async fn check_downgrade_is_refused(server: &mut ServerProcess) -> Result<()> {
    server.stop().await?;
    server.is_next = false;
    server.start()?;
    server.wait_for_failure(LIMIT).await?;
    let log = std::fs::read_to_string(&server.log)?;
    let last = log.lines().next_back().context("it logs the reason")?;
    ensure!(last.contains(&format!("feature level {NEXT} is needed")), "{last}");
    ensure!(last.contains("start a RangeDB release that supports"), "{last}");
    server.is_next = true;
    server.start()
}

/// Simulates a fault of the next release: it writes with a level that is not active.
async fn write_too_early(servers: &mut [ServerProcess]) -> Result<()> {
    servers.iter_mut().try_for_each(|server| server.child()?.signal("-USR1"))
}

async fn leader(cluster: &ProcessCluster, client: &Client) -> Result<usize> {
    wait::until("the first range has a leader", LIMIT, async || {
        let range = admin::ranges(client).await?.into_iter().next().context("no range")?;
        let nodes = admin::nodes(client).await?;
        let node = nodes.iter().find(|node| node.node_id == range.leader_node_id);
        let address = &node.context("it has no leader")?.address;
        cluster.nodes.iter().position(|node| node.grpc == *address).context("no such node")
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_does_not_know_a_command_stops_and_the_others_continue() -> Result<()> {
    let mut cluster = ProcessCluster::prepare(&topology(1, 3, 1))?;
    let old = 2;
    cluster.nodes[..old].iter_mut().for_each(|node| node.is_next = true);
    let mut cluster = cluster.start_all().await?;
    // Only now, or it would found the cluster at the next level.
    cluster.placement[0].restart_as(true).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    while leader(&cluster, &client).await? == old {
        admin::transfer_leader_of_first_range(&client).await?;
    }
    client.put("before", "v").await?;
    write_too_early(&mut cluster.nodes[..old]).await?;
    wait::until("the old node's replica stops", LIMIT, async || {
        client.put("after", "v").await?;
        let halted = http::metric(&cluster.nodes[old].http, "rangedb_store_halted_replicas_count");
        ensure!(halted.await? == 1.0);
        Ok(())
    })
    .await?;
    wait::until("the status reports it", LIMIT, async || {
        let status = status(&client).await?;
        let halted = status.processes.iter().find(|process| !process.halted.is_empty());
        let halted = halted.with_context(|| format!("{status:?}"))?;
        ensure!(halted.address == cluster.nodes[old].grpc, "{halted:?}");
        ensure!(halted.halted[0].contains(&format!("level {NEXT} is needed")), "{halted:?}");
        Ok(())
    })
    .await?;

    // The stopped replica keeps its vote and its log, so it and one of the others are a majority.
    let killed = leader(&cluster, &client).await?;
    cluster.nodes[killed].kill()?;
    for number in 0..20 {
        client.put(format!("without/{number}"), "v").await?;
    }
    cluster.nodes[killed].start()?;
    cluster.nodes[killed].wait_until_ready().await?;

    cluster.nodes[old].restart_as(true).await?;
    let compared = admin::verify_replicas(&client).await?;
    ensure!(compared == 3, "{compared} replicas were compared");
    let allowed: Vec<_> = HALTED.iter().chain(PEER_LOST).copied().collect();
    cluster.finish(&allowed).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_placement_member_that_does_not_know_a_command_exits_and_the_others_continue()
-> Result<()> {
    let mut cluster = ProcessCluster::prepare(&topology(3, 1, 1))?;
    let old = 2;
    cluster.placement[..old].iter_mut().for_each(|member| member.is_next = true);
    let mut cluster = cluster.start_all().await?;
    let client = cluster.client().await?;
    let founded = status(&client).await?;
    ensure!(founded.target_level == THIS, "the oldest member decides: {founded:?}");
    while admin::placement_leader(&client).await? == cluster.placement[old].grpc {
        cluster.placement[old].restart_as(false).await?;
    }
    write_too_early(&mut cluster.placement[..old]).await?;
    admin::set_config(&client, "gc_retention", "11m").await?;
    cluster.placement[old].wait_for_failure(LIMIT).await?;
    let log = std::fs::read_to_string(&cluster.placement[old].log)?;
    ensure!(
        log.lines().next_back().is_some_and(|last| last.contains("cannot be applied")),
        "{log}"
    );
    admin::set_config(&client, "gc_retention", "12m").await?;

    cluster.placement[old].is_next = true;
    cluster.placement[old].start()?;
    cluster.placement[old].wait_until_ready().await?;
    // Now the others need it.
    let leader = admin::placement_leader(&client).await?;
    let leader = cluster.placement.iter_mut().find(|member| member.grpc == leader);
    leader.context("no such member")?.kill()?;
    wait::until("placement works", LIMIT, async || {
        admin::set_config(&client, "gc_retention", "13m").await
    })
    .await?;
    let allowed: Vec<_> = HALTED.iter().chain(PEER_LOST).copied().collect();
    cluster.finish(&allowed).await
}
