//! Many idle ranges need few resources, and serve at once when they are used.

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, stream};
use rangedb_client::Client;
use rangedb_client::proto::{RangeStatus, SplitRangeRequest, split_range_request::At};
use rangedb_tests::admin::split_at;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, admin, http, rounds, speed, usage, wait};
use std::time::{Duration, Instant};

/// The number of ranges in continuous integration; a full run has 10,000.
const RANGES: usize = 200;
/// Concurrent split requests.
const CONCURRENT_SPLITS: usize = 64;
const LIMIT: Duration = Duration::from_secs(600);
const ACTIVE_REPLICAS: &str = "rangedb_store_active_replicas_count";
const REPLICAS: &str = "rangedb_store_replicas_count";

fn key(number: usize) -> Vec<u8> {
    format!("key-{number:06}").into_bytes()
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_ranges_quiesce_and_wake() -> Result<()> {
    // The gauges must count the replicas of both threads.
    let topology = Topology { node_settings: "raft_threads = 2".to_owned(), ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    let wanted = rounds(RANGES);
    wait_until_quiescent(&cluster, 1).await?;
    let window = if wanted > RANGES { Duration::from_secs(30) } else { Duration::from_secs(2) };
    let empty = ResourceUsage::of(&mut cluster, window).await?;
    let begun = Instant::now();
    split_into(&client, wanted).await?;
    println!("{wanted} ranges after {:?}", begun.elapsed());
    for number in (0..wanted).step_by(wanted.div_ceil(100)) {
        client.put(key(number), b"value".to_vec()).await?;
    }
    let begun = Instant::now();
    wait_until_quiescent(&cluster, wanted).await?;
    println!("all quiescent after {:?}", begun.elapsed());
    let idle = ResourceUsage::of(&mut cluster, window).await?;
    println!("nodes {} with one range, {} with {wanted}", empty.nodes, idle.nodes);
    println!("placement {} and {}", empty.placement, idle.placement);
    println!("gateways {} and {}", empty.gateways, idle.gateways);
    let replicas = 3 * wanted as u64;
    let more = idle.nodes.bytes.saturating_sub(empty.nodes.bytes) / replicas;
    println!("{:.1} KiB of the nodes' memory a replica", more as f64 / 1024.0);

    // The node that leads them is killed: every requested range gets a new leader, however many are quiescent.
    let begun = Instant::now();
    cluster.nodes[0].kill()?;
    let mut worst = Duration::ZERO;
    for number in (0..wanted).step_by(wanted.div_ceil(100)) {
        let asked = Instant::now();
        let value = client.get(key(number)).await?;
        let found = value.as_ref().map(|value| &*value.value);
        ensure!(found == Some(b"value".as_slice()), "key {number} has {value:?}");
        client.put(key(number), b"later".to_vec()).await?;
        worst = worst.max(asked.elapsed());
    }
    println!("read and written within {:?}, the slowest took {worst:?}", begun.elapsed());
    cluster.nodes[0].start()?;
    cluster.nodes[0].wait_until_ready().await?;
    wait_until_quiescent(&cluster, wanted).await?;
    println!("all quiescent again {:?} after the node was killed", begun.elapsed());
    admin::verify_replicas(&client).await?;
    cluster.finish(PEER_LOST).await
}

/// The resources used by the processes of one kind.
struct Usage {
    bytes: u64,
    cores: f64,
}

impl std::fmt::Display for Usage {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{:.4} cores and {} MiB", self.cores, self.bytes >> 20)
    }
}

struct ResourceUsage {
    placement: Usage,
    nodes: Usage,
    gateways: Usage,
}

impl ResourceUsage {
    async fn of(cluster: &mut ProcessCluster, window: Duration) -> Result<Self> {
        let mut ids = [Vec::new(), Vec::new(), Vec::new()];
        for (ids, servers) in
            ids.iter_mut().zip([&mut cluster.placement, &mut cluster.nodes, &mut cluster.gateways])
        {
            for server in servers {
                ids.push(server.child()?.id());
            }
        }
        let time = |ids: &[u32]| -> Result<Duration> {
            ids.iter().map(|id| usage::processor_time(*id)).sum()
        };
        let before = [time(&ids[0])?, time(&ids[1])?, time(&ids[2])?];
        wait::let_run(window).await;
        let usage = |kind: usize| -> Result<Usage> {
            let spent = time(&ids[kind])?.saturating_sub(before[kind]);
            let bytes = ids[kind].iter().map(|id| usage::resident_bytes(*id)).sum::<Result<_>>()?;
            Ok(Usage { bytes, cores: spent.as_secs_f64() / window.as_secs_f64() })
        };
        Ok(Self { placement: usage(0)?, nodes: usage(1)?, gateways: usage(2)? })
    }
}

/// Splits every range in its middle, all at the same time, until there are `wanted` ranges.
async fn split_into(client: &Client, wanted: usize) -> Result<()> {
    wait::until("the ranges are split", LIMIT, async || {
        let ranges = admin::ranges(client).await?;
        let middles: Vec<_> = ranges.iter().filter_map(|range| middle(range, wanted)).collect();
        stream::iter(middles)
            .for_each_concurrent(CONCURRENT_SPLITS, |(range_id, at)| async move {
                let at = Some(At::AtKey(at.into()));
                let request = SplitRangeRequest { range_id, at, ..Default::default() };
                // A range that is transferring leadership is split in a later attempt.
                let _refused = client.admin().split_range(request).await;
            })
            .await;
        ensure!(ranges.len() >= wanted, "{} ranges of {wanted}", ranges.len());
        Ok(())
    })
    .await
}

/// The range, and the middle of the split keys inside it.
fn middle(range: &RangeStatus, wanted: usize) -> Option<(u64, Vec<u8>)> {
    // The bounds are keys of this test, or open.
    let number = |key: &[u8]| std::str::from_utf8(key).ok()?.strip_prefix("key-")?.parse().ok();
    let (start, end) = (number(&range.start).unwrap_or(0), number(&range.end).unwrap_or(wanted));
    let at = start + end.saturating_sub(start) / 2;
    (at > start).then(|| (range.range_id, key(at)))
}

/// The numbers of all replicas and of the active ones, on all nodes.
async fn replicas_and_active(cluster: &ProcessCluster) -> Result<(f64, f64)> {
    let (mut replicas, mut active) = (0.0, 0.0);
    for node in &cluster.nodes {
        replicas += http::metric(&node.http, REPLICAS).await.context("a node")?;
        active += http::metric(&node.http, ACTIVE_REPLICAS).await.context("a node")?;
    }
    Ok((replicas, active))
}

/// Waits until the nodes have all replicas, and all are quiescent.
async fn wait_until_quiescent(cluster: &ProcessCluster, ranges: usize) -> Result<()> {
    wait::until("all replicas are quiescent", LIMIT, async || {
        let (replicas, active) = replicas_and_active(cluster).await?;
        let all = 3 * ranges;
        ensure!(replicas >= all as f64, "{replicas} replicas of {all}");
        ensure!(active == 0.0, "{active} of {replicas} are active");
        Ok(())
    })
    .await
}

/// The number of ranges that are written to.
const ACTIVE: usize = 10;
const CONCURRENT_PUTS: usize = 64;
/// Limit for placement to finish moving leaders.
const BALANCED_LIMIT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread")]
async fn idle_ranges_do_not_slow_those_in_use() -> Result<()> {
    let idle = rounds(RANGES);
    let (turns, turn) = if speed::is_checked() { (10, 5) } else { (2, 1) };
    let without_idle = active(0).await?;
    let with_idle = active(idle).await?;
    let clusters = [&without_idle, &with_idle];
    let mut rates = [Vec::new(), Vec::new()];
    for number in 0..2 * turns {
        let which = number % 2;
        let client = clusters[which].client().await?;
        rates[which].push(puts(&client, Duration::from_secs(turn)).await?);
    }
    let medians = rates.map(|mut rates| {
        println!("{rates:.0?} puts/s");
        rates.sort_by(f64::total_cmp);
        rates[rates.len() / 2]
    });
    let [without, with] = medians;
    let ratio = with / without;
    println!("{without:.0} puts/s alone, {with:.0} beside {idle} idle ranges: {ratio:.3}");
    speed::check(ratio >= 0.9, format!("idle ranges cost {:.0} %", (1.0 - ratio) * 100.0))?;
    // They cost little because they stay quiescent. Placement may wake a few, to move their leaders.
    let client = with_idle.client().await?;
    wait::until("only the ranges in use are active", BALANCED_LIMIT, async || {
        let (written, counts) = tokio::join!(puts(&client, Duration::from_secs(2)), async {
            wait::let_run(Duration::from_secs(1)).await;
            replicas_and_active(&with_idle).await
        });
        let (_rate, (replicas, active)) = (written?, counts?);
        ensure!(active > 0.0 && active <= 3.0 * ACTIVE as f64, "{active} of {replicas} are active");
        Ok(())
    })
    .await?;
    without_idle.finish(PEER_LOST).await?;
    with_idle.finish(PEER_LOST).await
}

/// Starts a cluster with the active ranges and `idle` others.
async fn active(idle: usize) -> Result<ProcessCluster> {
    let cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    admin::set_config(&client, "range_split_requests_per_second", "0").await?;
    for number in 1..ACTIVE {
        split_at(&client, &active_key(number, 0)).await?;
    }
    if idle > 0 {
        split_into(&client, idle + ACTIVE).await?;
    }
    wait::until("the active ranges are there", LIMIT, async || {
        let ranges = admin::ranges(&client).await?.len();
        ensure!(ranges >= ACTIVE + idle, "{ranges} ranges");
        Ok(())
    })
    .await?;
    wait_until_quiescent(&cluster, idle + ACTIVE).await?;
    Ok(cluster)
}

fn active_key(range: usize, key: usize) -> Vec<u8> {
    format!("active-{range}-{key:04}").into_bytes()
}

/// Measures puts of 100 bytes per second.
async fn puts(client: &Client, time: Duration) -> Result<f64> {
    let pipeline = client.pipeline();
    let begun = Instant::now();
    let counts = (0..CONCURRENT_PUTS).map(async |writer| {
        let mut count = 0_usize;
        while begun.elapsed() < time {
            let key = active_key((writer + count) % ACTIVE, writer * 10 + count % 10);
            pipeline.put(key, vec![7; 100]).await?;
            count += 1;
        }
        anyhow::Ok(count)
    });
    let total: usize = futures::future::try_join_all(counts).await?.into_iter().sum();
    Ok(total as f64 / begun.elapsed().as_secs_f64())
}
