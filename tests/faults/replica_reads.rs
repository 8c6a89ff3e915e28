//! Reads from followers: their age is limited, and those that must be fresh include every acknowledged write.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use rangedb_client::proto::TransferLeaderRequest;
use rangedb_client::{Client, Consistency, Error, Options, RangeQuery};
use rangedb_tests::admin::split_at;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, admin, http, rounds, seed, speed, wait};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The guarantee of `docs/internals/closed-timestamps.md`.
const CLOSED_AGE_MAX: Duration = Duration::from_secs(3);
/// Allowance for message delays on a busy machine.
const ALLOWANCE: Duration = Duration::from_secs(2);
const RANGES: usize = 12;
/// Time without use after which a range is quiescent.
const QUIESCENT_AFTER: Duration = Duration::from_secs(6);
const ROUNDS: usize = 8;
/// Allowance for the difference between the oracle's time and the clock of this test.
const CLOCK_ALLOWANCE: Duration = Duration::from_secs(1);

fn key(number: usize) -> String {
    format!("key/{number:03}")
}

async fn start() -> Result<(ProcessCluster, Client)> {
    let cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    for number in 0..RANGES {
        client.put(key(number), "first").await?;
    }
    for number in 1..RANGES {
        split_at(&client, key(number).as_bytes()).await?;
    }
    Ok((cluster, client))
}

/// The age of the oldest closed timestamp of all followers, in seconds.
async fn closed_age(cluster: &ProcessCluster) -> Result<f64> {
    let mut oldest: f64 = 0.0;
    for node in &cluster.nodes {
        let unknown = http::metric(&node.http, "rangedb_node_closed_unknown").await?;
        ensure!(unknown == 0.0, "{unknown} replicas of {} have no closed timestamp", node.name());
        oldest = oldest.max(http::metric(&node.http, "rangedb_node_closed_age_seconds").await?);
    }
    Ok(oldest)
}

async fn answered_by_replicas(cluster: &ProcessCluster) -> Result<f64> {
    let mut sum = 0.0;
    for gateway in &cluster.gateways {
        let (_, body) = http::get(&gateway.http, "/metrics").await?;
        let name = "rangedb_gateway_replica_reads_total{answered_by=\"replica\"} ";
        let value = body.lines().find_map(|line| line.strip_prefix(name));
        sum += value.map_or(Ok(0.0), str::parse::<f64>)?;
    }
    Ok(sum)
}

/// Closed timestamps must also advance for ranges that are not used.
#[tokio::test(flavor = "multi_thread")]
async fn every_range_closes_timestamps_also_when_quiescent() -> Result<()> {
    let (cluster, client) = start().await?;
    let limit = CLOSED_AGE_MAX.as_secs_f64();
    wait::until(
        "all replicas have a recent closed timestamp",
        speed::limit(Duration::from_secs(20)),
        async || {
            let age = closed_age(&cluster).await?;
            ensure!(age < limit, "{age} s");
            Ok(())
        },
    )
    .await?;
    wait::let_run(QUIESCENT_AFTER).await;
    // Another client, because a client must see its own writes.
    let other = cluster.client_of(1).await?;
    let age = Consistency::Stale(QUIESCENT_AFTER);
    let before = answered_by_replicas(&cluster).await?;
    let (mut oldest, mut asked) = (0.0_f64, 0.0);
    for round in 0..rounds(ROUNDS) {
        wait::let_run(Duration::from_millis(700)).await;
        oldest = oldest.max(closed_age(&cluster).await?);
        // One active range among quiescent ones.
        client.put(key(0), round.to_string()).await?;
        for number in 1..RANGES {
            let found = other.get_with(key(number), age).await?.context("it is there")?;
            ensure!(&found.value[..] == b"first", "{found:?}");
            asked += 1.0;
        }
    }
    let answered = answered_by_replicas(&cluster).await? - before;
    println!("replicas answered {answered} of {asked} reads");
    let oldest = Duration::from_secs_f64(oldest);
    speed::at_most("the age of a closed timestamp", oldest, CLOSED_AGE_MAX + ALLOWANCE)?;
    ensure!(answered >= asked * 0.9, "leaders answered too many reads: {answered} of {asked}");
    cluster.finish(&[]).await
}

/// One follower and the leader are no majority, so the leader counts the answers.
#[tokio::test(flavor = "multi_thread")]
async fn five_quiescent_voters_close_timestamps() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 5, gateways: 1, ..Topology::default() };
    let cluster = ProcessCluster::start(topology).await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "replication_factor", "5").await?;
    admin::wait_until_replicated(&client, 5).await?;
    client.put(key(0), "first").await?;
    let is_quiescent_and_closed = async || {
        for node in &cluster.nodes {
            let active = http::metric(&node.http, "rangedb_store_active_replicas_count").await?;
            ensure!(active == 0.0, "{active} replicas of {} are active", node.name());
        }
        let age = closed_age(&cluster).await?;
        ensure!(age < CLOSED_AGE_MAX.as_secs_f64(), "{age} s");
        Ok(())
    };
    let limit = speed::limit(Duration::from_secs(30));
    wait::until("the range is quiescent", limit, is_quiescent_and_closed).await?;
    wait::let_run(CLOSED_AGE_MAX + ALLOWANCE).await;
    wait::until("timestamps are still closed", limit, is_quiescent_and_closed).await?;
    cluster.finish(&[]).await
}

/// Paused nodes do not respond; the others serve reads at closed timestamps.
#[tokio::test(flavor = "multi_thread")]
async fn stale_reads_need_no_leader_and_are_no_older_than_asked() -> Result<()> {
    let (mut cluster, client) = start().await?;
    let age = Duration::from_secs(5);
    wait::let_run(age).await;
    let began = Instant::now();
    let read = async |client: &Client| -> Result<u64> {
        let found = client.get_with(key(3), Consistency::Stale(age)).await?;
        let found = found.context("it was written")?;
        Ok(String::from_utf8(found.value.to_vec())?.parse().unwrap_or_default())
    };
    let millis = |at: Instant| u64::try_from((at - began).as_millis()).unwrap_or_default();
    // Each value is the time before it was written.
    let other = cluster.client_of(1).await?;
    let mut acknowledged = Vec::new();
    for _ in 0..rounds(20) {
        let value = millis(Instant::now());
        client.put(key(3), value.to_string()).await?;
        let at = Instant::now();
        acknowledged.push((at, value));
        let found = read(&other).await?;
        let old_enough = acknowledged.iter().rfind(|(then, _)| at - *then > age + CLOCK_ALLOWANCE);
        let oldest = old_enough.map_or(0, |(_, value)| *value);
        ensure!(found >= oldest, "a value of {found} ms, asked at {} ms", millis(at));
        ensure!(read(&client).await? >= found, "the writer reads at least its own writes");
        wait::let_run(Duration::from_millis(500)).await;
    }
    let all = admin::ranges(&client).await?;
    let range = all.iter().find(|range| range.start.as_ref() == key(3).as_bytes());
    let leader = range.context("it was split there")?.leader_node_id;
    let node = admin::nodes(&client).await?.into_iter().find(|node| node.node_id == leader);
    let address = node.context("a node leads it")?.address;
    let before = answered_by_replicas(&cluster).await?;
    let server = cluster.nodes.iter_mut().find(|server| server.grpc == address).context("ours")?;
    server.child()?.signal("-STOP")?;
    let at = Instant::now();
    let found = read(&other).await?;
    let took = at.elapsed();
    server.child()?.signal("-CONT")?;
    ensure!(answered_by_replicas(&cluster).await? > before, "the read waited for a new leader");
    let old_enough = acknowledged.iter().rfind(|(then, _)| at - *then > age + CLOCK_ALLOWANCE);
    ensure!(old_enough.is_none_or(|(_, value)| found >= *value), "a value of {found} ms");
    speed::at_most("a stale read while its leader is paused", took, Duration::from_secs(1))?;
    cluster.finish(PEER_LOST).await
}

/// Follower reads are linearizable: they include every write acknowledged before they began.
#[tokio::test(flavor = "multi_thread")]
async fn follower_reads_see_all_that_was_acknowledged() -> Result<()> {
    let (cluster, client) = start().await?;
    let options = Options { timeout: Duration::from_secs(20), ..Options::default() };
    let writer = Client::connect_with(cluster.endpoints(), options).await?;
    let acknowledged = Arc::new(AtomicU64::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let writing = tokio::spawn(count(writer, Arc::clone(&acknowledged), Arc::clone(&stop)));
    let before = answered_by_replicas(&cluster).await?;
    let mut readers = Vec::new();
    for gateway in 0..2 {
        let client = cluster.client_of(gateway).await?;
        let (acknowledged, stop) = (Arc::clone(&acknowledged), Arc::clone(&stop));
        readers.push(tokio::spawn(read_counters(client, acknowledged, stop)));
    }
    let mut random = StdRng::seed_from_u64(seed());
    for _ in 0..rounds(12) {
        wait::let_run(Duration::from_millis(400)).await;
        transfer(&client, &mut random).await?;
    }
    stop.store(true, Ordering::Relaxed);
    writing.await??;
    let mut rounds_done = 0.0;
    for reader in readers {
        rounds_done += reader.await??;
    }
    let answered = answered_by_replicas(&cluster).await? - before;
    println!("{rounds_done} rounds, {answered} reads answered by replicas");
    ensure!(
        answered > rounds_done / 4.0,
        "replicas answered only {answered} reads in {rounds_done} rounds"
    );
    cluster.finish(PEER_LOST).await
}

/// Increments a counter in two ranges at once, and another one in a single range.
async fn count(client: Client, acknowledged: Arc<AtomicU64>, stop: Arc<AtomicBool>) -> Result<()> {
    for number in 1_u64.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let value = Bytes::from(number.to_string());
        let both = [2, 7].map(|at| (Bytes::from(key(at)), Some(value.clone())));
        client.batch(both).await?;
        client.put(key(5), value).await?;
        acknowledged.store(number, Ordering::SeqCst);
    }
    Ok(())
}

async fn read_counters(
    client: Client,
    acknowledged: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
) -> Result<f64> {
    let mut rounds_done = 0.0;
    let number = |value: &[u8]| -> Result<u64> {
        Ok(std::str::from_utf8(value)?.parse().unwrap_or_default())
    };
    while !stop.load(Ordering::Relaxed) {
        let least = acknowledged.load(Ordering::SeqCst);
        let found = client.get_with(key(5), Consistency::Follower).await?.context("it is there")?;
        let found = number(&found.value)?;
        ensure!(found >= least, "{found} was read, {least} acknowledged before");
        let least = acknowledged.load(Ordering::SeqCst);
        let both = client.batch_get_with([key(2), key(7)], Consistency::Follower).await?;
        let both: Vec<_> = both.into_iter().flatten().collect();
        ensure!(both.len() == 2 && both[0].value == both[1].value, "half a batch: {both:?}");
        ensure!(number(&both[0].value)? >= least, "{both:?}, {least} acknowledged before");
        let query = RangeQuery::prefix("key/").consistency(Consistency::Follower);
        let entries = match client.range(query).await {
            Ok(entries) => futures::TryStreamExt::try_collect::<Vec<_>>(entries).await,
            Err(error) => Err(error),
        };
        match entries {
            Ok(entries) => {
                ensure!(entries.len() == RANGES, "{} entries", entries.len());
                ensure!(entries[2].value == entries[7].value, "half a batch in a range read");
                ensure!(number(&entries[2].value)? >= least, "an old range read");
            }
            Err(Error::Unavailable { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        rounds_done += 1.0;
    }
    Ok(rounds_done)
}

async fn transfer(client: &Client, random: &mut StdRng) -> Result<()> {
    let ranges = admin::ranges(client).await?;
    let range = &ranges[random.random_range(0..ranges.len())];
    let other = range.replicas.iter().find(|r| r.node_id != range.leader_node_id);
    let to_node_id = other.context("no other replica")?.node_id;
    let range_id = range.range_id;
    let request = TransferLeaderRequest { range_id, to_node_id, ..Default::default() };
    // It may be refused while another change is in progress.
    if let Err(refused) = client.admin().transfer_leader(request).await {
        eprintln!("no transfer: {refused}");
    }
    Ok(())
}
