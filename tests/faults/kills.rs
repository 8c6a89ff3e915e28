//! Kills each process in turn under constant writes.

use anyhow::{Context as _, Result, ensure};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::processes::ServerProcess;
use rangedb_tests::workload::{Profile, format_times};
use rangedb_tests::{ProcessCluster, Topology, Workload, admin, rounds, seed, speed, wait};
use std::time::{Duration, Instant};

/// Writes must resume within this time after every kill.
const RESUME_LIMIT: Duration = Duration::from_secs(5);
/// Limit of the wait for resumed writes.
const RESUME_WAIT_MAX: Duration = Duration::from_secs(30);
/// Every round begins with a healthy cluster that has served for this long.
const STEADY_TIME: Duration = Duration::from_millis(500);

#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_write_is_lost_when_each_process_is_killed_in_turn() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let workload = Workload::start(&cluster.endpoints(), Profile::new(seed())).await?;
    let mut times = Vec::new();
    for round in 0..rounds(8) {
        wait::let_run(STEADY_TIME).await;
        let process = process_to_kill(&mut cluster, round).await?;
        let name = process.name();
        let killed = Instant::now();
        process.kill()?;
        let resumed = workload
            .wait_until_resumed(killed, RESUME_WAIT_MAX)
            .await
            .with_context(|| name.clone())?;
        eprintln!("round {round}: {name} killed, writes resumed after {:?}", resumed.last);
        times.push((name, resumed.last));
        let server =
            cluster.servers().find(|server| !server.is_started()).context("it was killed")?;
        server.start()?;
        server.wait_until_ready().await?;
    }
    let finished = workload.stop().await?;
    let client = cluster.client().await?;
    let summary = finished.verify(&client).await?;
    cluster.wait_until_replicated().await?;
    ensure!(admin::verify_replicas(&client).await? == 3, "three replicas");
    let durations: Vec<_> = times.iter().map(|(_, time)| *time).collect();
    println!("{summary:?}");
    println!("{}", format_times("writes resumed after a kill", &durations));
    let slow: Vec<_> = times.iter().filter(|(_, time)| *time > RESUME_LIMIT).collect();
    speed::check(slow.is_empty(), format!("resumed later than {RESUME_LIMIT:?}: {slow:?}"))?;
    cluster.finish(PEER_LOST).await
}

/// Selects the process to kill: the leaders of the first range and of placement first, then the others.
async fn process_to_kill(cluster: &mut ProcessCluster, round: usize) -> Result<&mut ServerProcess> {
    let client = cluster.client().await?;
    let range = admin::ranges(&client).await?.into_iter().next().context("there is a range")?;
    let nodes = admin::nodes(&client).await?;
    let leader = nodes.iter().find(|node| node.node_id == range.leader_node_id);
    let leader = leader.map(|node| node.address.clone()).unwrap_or_default();
    let placement = admin::placement_leader(&client).await?;
    let mut servers: Vec<&mut ServerProcess> = cluster.servers().collect();
    servers.sort_by_key(|server| server.grpc != leader && server.grpc != placement);
    let index = round % servers.len();
    Ok(servers.swap_remove(index))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_killed_in_the_middle_of_a_stream_loses_nothing() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let profile =
        Profile { pipeline: true, writers: 32, keys_per_writer: 4, ..Profile::new(seed()) };
    let workload = Workload::start(&cluster.endpoints(), profile).await?;
    let mut times = Vec::new();
    for round in 0..rounds(4) {
        wait::let_run(STEADY_TIME).await;
        let gateway = &mut cluster.gateways[round % 2];
        let killed = Instant::now();
        gateway.kill()?;
        times.push(workload.wait_until_resumed(killed, RESUME_WAIT_MAX).await?.last);
        gateway.start()?;
        gateway.wait_until_ready().await?;
    }
    let finished = workload.stop().await?;
    println!("{:?}", finished.verify(&cluster.client().await?).await?);
    println!("{}", format_times("streams resumed after a gateway was killed", &times));
    speed::at_most("resuming", times.into_iter().max().unwrap_or_default(), RESUME_LIMIT)?;
    cluster.finish(PEER_LOST).await
}
