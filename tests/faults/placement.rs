//! The placement leader is killed, and then all of placement.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::{Options, RetryAdvice};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::workload::{Profile, format_times};
use rangedb_tests::{ProcessCluster, Topology, Workload, admin, rounds, seed, speed, wait};
use std::time::{Duration, Instant};

const RESUME_LIMIT: Duration = Duration::from_secs(5);
/// Limit after the restart of all placement members, including their election.
const RETURN_LIMIT: Duration = Duration::from_secs(10);
const RESUME_WAIT_MAX: Duration = Duration::from_secs(30);
const STEADY_TIME: Duration = Duration::from_secs(1);
/// Limit of a read while placement is down.
const READ_LIMIT: Duration = Duration::from_millis(1000);

#[tokio::test(flavor = "multi_thread")]
async fn timestamps_never_go_back_when_the_placement_leader_is_killed() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    client.put("known", "v").await?;
    let workload = Workload::start(&cluster.endpoints(), Profile::new(seed())).await?;
    let mut times = Vec::new();
    let mut reads = Vec::new();
    for _ in 0..rounds(3) {
        wait::let_run(STEADY_TIME).await;
        let leader = admin::placement_leader(&client).await?;
        let member = cluster.placement.iter_mut().find(|member| member.grpc == leader);
        let member = member.with_context(|| leader.clone())?;
        let killed = Instant::now();
        member.kill()?;
        for _ in 0..20 {
            let begun = Instant::now();
            client.get("known").await?.context("reads of known ranges continue")?;
            reads.push(begun.elapsed());
        }
        times.push(workload.wait_until_resumed(killed, RESUME_WAIT_MAX).await?.last);
        member.start()?;
        member.wait_until_ready().await?;
    }
    let finished = workload.stop().await?;
    // The check includes versions against real time.
    println!("{:?}", finished.verify(&client).await?);
    println!("{}", format_times("writes resumed after placement's leader was killed", &times));
    println!("{}", format_times("reads meanwhile", &reads));
    speed::at_most("resuming", times.into_iter().max().unwrap_or_default(), RESUME_LIMIT)?;
    speed::at_most("a read", reads.into_iter().max().unwrap_or_default(), READ_LIMIT)?;
    cluster.finish(PEER_LOST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_continue_and_writes_wait_while_all_of_placement_is_down() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    let version = client.put("known", "v").await?;
    let workload = Workload::start(&cluster.endpoints(), Profile::new(seed())).await?;
    wait::let_run(STEADY_TIME).await;
    for member in &mut cluster.placement {
        member.kill()?;
    }
    let mut reads = Vec::new();
    for _ in 0..50 {
        let begun = Instant::now();
        let found = client.get("known").await?.context("linearizable reads continue")?;
        ensure!(found.version == version);
        reads.push(begun.elapsed());
    }
    let options = Options { timeout: Duration::from_secs(2), ..Options::default() };
    let impatient_client =
        rangedb_client::Client::connect_with(cluster.endpoints(), options).await?;
    // On a busy machine the node's refusal may come after the deadline, and then the outcome is unknown.
    let mut attempts = 0;
    let (error, took) = loop {
        let begun = Instant::now();
        // The write holds the latch of its key all the time.
        let mut write = std::pin::pin!(impatient_client.put("known", "w"));
        let refused = loop {
            let read_begun = Instant::now();
            tokio::select! {
                refused = &mut write => break refused,
                found = client.get("known") => ensure!(found?.context("a value")?.version == version),
            }
            reads.push(read_begun.elapsed());
        };
        let Err(error) = refused else { anyhow::bail!("a write without a timestamp") };
        attempts += 1;
        if error.retry_advice() != RetryAdvice::OutcomeUnknown || attempts == 3 {
            break (error, begun.elapsed());
        }
    };
    ensure!(error.retry_advice() == RetryAdvice::Safe, "nothing was applied: {error}");
    ensure!(took >= Duration::from_millis(1500), "refused before its deadline: {took:?}");
    speed::at_most("a write with a timeout of 2 s", took, Duration::from_millis(3500))?;

    let returned = Instant::now();
    for member in &mut cluster.placement {
        member.start()?;
    }
    for member in &mut cluster.placement {
        member.wait_until_ready().await?;
    }
    let ready = Instant::now();
    let resumed = workload.wait_until_resumed(returned, RESUME_WAIT_MAX).await?.last;
    println!("{}", format_times("reads while placement was down", &reads));
    println!(
        "writes resumed {resumed:?} after the start of placement, which was ready after {:?}",
        ready - returned
    );
    speed::at_most("resuming", resumed, RETURN_LIMIT)?;
    speed::at_most("a read", reads.into_iter().max().unwrap_or_default(), READ_LIMIT)?;
    let finished = workload.stop().await?;
    println!("{:?}", finished.verify(&client).await?);
    cluster.finish(PEER_LOST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_restart_while_placement_is_down_find_each_other() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    let version = client.put("known", "v").await?;
    for member in &mut cluster.placement {
        member.kill()?;
    }
    // The third node has no quorum alone: the restarted nodes must find it, or each other.
    for node in &mut cluster.nodes[..2] {
        node.kill()?;
    }
    for node in &mut cluster.nodes[..2] {
        node.start()?;
    }
    let begun = Instant::now();
    let found = wait::until("reads resume", RESUME_WAIT_MAX, async || {
        client.get("known").await?.context("it was acknowledged")
    });
    ensure!(found.await?.version == version);
    println!("reads resumed after {:?}", begun.elapsed());
    for member in &mut cluster.placement {
        member.start()?;
    }
    cluster.wait_until_ready().await?;
    client.put("known", "w").await?;
    cluster.finish(PEER_LOST).await
}
