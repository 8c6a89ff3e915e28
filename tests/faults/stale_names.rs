//! Names that lead to the wrong process for a while, or to none.

use anyhow::{Context as _, Result, ensure};
use rangedb_tests::child::{self, REFUSAL_LIMIT};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::names::{Name, rotate};
use rangedb_tests::processes::READY_LIMIT;
use rangedb_tests::{ProcessCluster, ServerProcess, Topology, admin, http, wait};
use std::time::Duration;

/// Long enough for every process to connect to every other one.
const STALE_TIME: Duration = Duration::from_secs(3);
/// Longer than a node waits for ranges that have no leader.
const UNREACHABLE_TIME: Duration = Duration::from_secs(26);

/// A cluster whose members, and then nodes, are known only by these names.
async fn start_named(topology: &Topology) -> Result<(ProcessCluster, Vec<Name>)> {
    let (mut cluster, mut names) = (ProcessCluster::prepare(topology)?, Vec::new());
    for server in cluster.placement.iter_mut().chain(&mut cluster.nodes) {
        names.push(Name::of(&server.grpc).await?);
    }
    for server in cluster.servers() {
        for at in 1..server.arguments.len() {
            if ["--peers", "--placement"].contains(&server.arguments[at - 1].as_str()) {
                let rename = |list: String, name: &Name| list.replace(&name.owner, &name.address);
                server.arguments[at] = names.iter().fold(server.arguments[at].clone(), rename);
            }
        }
        if let Some(name) = names.iter().find(|name| name.owner == server.grpc) {
            server.arguments.extend(["--advertise".to_owned(), name.address.clone()]);
        }
    }
    let cluster = cluster.start_all().await?;
    cluster.wait_until_replicated().await?;
    Ok((cluster, names))
}

/// Needs placement, the streams to the nodes and between them, and the gateway's other calls to each node.
async fn expect_service(cluster: &mut ProcessCluster) -> Result<()> {
    cluster.wait_until_ready().await?;
    let client = cluster.client().await?;
    wait::until("a write succeeds", READY_LIMIT, async || Ok(client.put("key", "new").await?))
        .await?;
    wait::until("the replicas are compared", READY_LIMIT, async || {
        admin::verify_replicas(&client).await
    })
    .await?;
    Ok(())
}

async fn restart_with_stale_names(secure: bool, mislead: impl Fn(&[Name])) -> Result<()> {
    let topology = Topology { placement: 3, nodes: 3, gateways: 1, secure, ..Topology::default() };
    let (mut cluster, names) = start_named(&topology).await?;
    cluster.servers().try_for_each(ServerProcess::kill)?;
    mislead(&names);
    cluster.servers().try_for_each(ServerProcess::start)?;
    for server in cluster.servers() {
        let live =
            async || server.http_client.send(&server.http, "GET /health/live", &[], b"").await;
        wait::until("the process listens", READY_LIMIT, live).await?;
    }
    wait::let_run(STALE_TIME).await;
    names.iter().for_each(Name::restore);
    expect_service(&mut cluster).await?;
    cluster
        .finish(
            &[UNDER_FAULTS, &["belongs to another cluster", "leads to another process"]].concat(),
        )
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn processes_with_tls_recover_from_names_that_led_to_others_of_their_kind() -> Result<()> {
    restart_with_stale_names(true, |names| names.chunks(3).for_each(rotate)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn processes_recover_from_names_that_led_to_another_kind() -> Result<()> {
    restart_with_stale_names(false, |names| {
        for (name, other) in names.iter().zip(names.iter().cycle().skip(3)) {
            name.point_at(&other.owner);
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn processes_recover_from_names_that_led_to_a_port_that_hangs() -> Result<()> {
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let address = silent.local_addr()?.to_string();
    restart_with_stale_names(false, |names| names.iter().for_each(|it| it.point_at(&address))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn processes_recover_from_names_that_led_to_another_cluster() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let other = ProcessCluster::start(topology).await?;
    restart_with_stale_names(false, |names| {
        // A node refuses to start if all its addresses of placement belong to another cluster.
        names[0].withdraw();
        names[1..3].iter().for_each(|name| name.point_at(&other.placement[0].grpc));
        names[3..].iter().for_each(|name| name.point_at(&other.nodes[0].grpc));
    })
    .await?;
    other.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_reaches_nodes_whose_names_led_to_each_other() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 3, gateways: 1, ..Topology::default() };
    let (mut cluster, names) = start_named(&topology).await?;
    cluster.gateways[0].stop().await?;
    rotate(&names[1..]);
    cluster.gateways[0].start()?;
    // Doctor asks every node through the gateway.
    let doctor = ["--endpoints", &cluster.gateways[0].grpc, "admin", "doctor"].map(str::to_owned);
    let is_misled = async |expected: bool| {
        let output = child::run("rangedb-cli", &doctor, REFUSAL_LIMIT).await?;
        ensure!(output.stdout.contains("wrong destination") == expected, "{output:?}");
        Ok(())
    };
    wait::until("the wrong nodes answer", READY_LIMIT, async || is_misled(true).await).await?;
    names.iter().for_each(Name::restore);
    wait::until("the right nodes answer", READY_LIMIT, async || is_misled(false).await).await?;
    expect_service(&mut cluster).await?;
    cluster.finish(UNDER_FAULTS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_not_ready_while_its_leaders_cannot_reach_it() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 3, gateways: 1, ..Topology::default() };
    let (mut cluster, names) = start_named(&topology).await?;
    cluster.nodes[2].stop().await?;
    names[3].withdraw();
    cluster.nodes[2].start()?;
    wait::let_run(UNREACHABLE_TIME).await;
    let (status, reason) = http::get(&cluster.nodes[2].http, "/health/ready").await?;
    ensure!(status == 503 && reason.contains("reach this node"), "{status}: {reason}");
    let check =
        format!("--endpoints {} admin upgrade check --stop placement/1", cluster.gateways[0].grpc);
    let check: Vec<_> = check.split(' ').map(str::to_owned).collect();
    let output = child::run("rangedb-cli", &check, REFUSAL_LIMIT).await?;
    ensure!(output.code != Some(0), "{output:?}");
    ensure!(format!("{output:?}").contains(&names[3].address), "{output:?}");
    names[3].restore();
    expect_service(&mut cluster).await?;

    // Without a majority there is no leader to wait for.
    cluster.nodes.iter_mut().try_for_each(ServerProcess::kill)?;
    cluster.nodes[0].start()?;
    cluster.nodes[0].wait_until_ready().await?;
    cluster.nodes[1..].iter_mut().try_for_each(ServerProcess::start)?;
    expect_service(&mut cluster).await?;
    cluster.finish(UNDER_FAULTS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_not_ready_while_no_other_one_can_reach_it() -> Result<()> {
    let topology = Topology { placement: 3, nodes: 1, gateways: 1, ..Topology::default() };
    let (mut cluster, names) = start_named(&topology).await?;
    let leader = admin::placement_leader(&cluster.client().await?).await?;
    let at = names.iter().position(|name| name.address == leader).context("it is a member")?;
    // The former leader needs only one other member to lead again, and that one cannot win without reaching it.
    cluster.placement[(at + 2) % 3].kill()?;
    cluster.placement[at].kill()?;
    names[at].withdraw();
    cluster.placement[at].start()?;
    let http = cluster.placement[at].http.clone();
    let (status, reason) = wait::until("the member leads", READY_LIMIT, async || {
        let (status, reason) = http::get(&http, "/health/ready").await?;
        ensure!(status == 200 || reason.contains("has reached this one"), "{reason}");
        Ok((status, reason))
    })
    .await?;
    ensure!(status == 503, "{reason}");
    names[at].restore();
    cluster.placement[(at + 2) % 3].start()?;
    expect_service(&mut cluster).await?;
    cluster.finish(UNDER_FAULTS).await
}
