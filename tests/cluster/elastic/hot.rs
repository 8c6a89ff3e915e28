//! A few keys get nearly all of the load: their range is split, and the parts are led by all nodes.

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_client::Client;
use rangedb_client::proto::RangeStatus;
use rangedb_tests::admin::check_contiguous_ranges;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, admin, full, seed, wait};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

const KEYS: u32 = 10_000;
/// One per cent of the keys.
const HOT: Range<u32> = 5_000..5_100;
/// Share of operations on the hot keys, in per cent.
const HOT_SHARE: u32 = 90;
const CLIENTS: usize = 64;
/// Limit for the distribution of the load.
const LIMIT: Duration = Duration::from_secs(180);
/// The split threshold, as a fraction of the total load.
const SPLIT_SHARE: usize = 8;
/// The accepted share of a node in the hot load, relative to an even share.
const EVEN_FACTOR: f64 = 1.5;

fn key(number: u32) -> Vec<u8> {
    format!("key-{number:06}").into_bytes()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hot_span_is_split_and_led_by_all_nodes() -> Result<()> {
    let cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    admin::set_config(&client, "range_split_requests_per_second", "0").await?;
    let pipeline = client.pipeline();
    for part in (0..KEYS).collect::<Vec<_>>().chunks(CLIENTS) {
        try_join_all(part.iter().map(|number| pipeline.put(key(*number), vec![7; 100]))).await?;
    }
    let load = Load::start(&cluster).await?;
    wait::let_run(Duration::from_secs(1)).await;
    let window = Duration::from_secs(if full() { 10 } else { 2 });
    let before = load.rate(window).await;

    let threshold = (before as usize / SPLIT_SHARE).max(10);
    admin::set_config(&client, "range_split_requests_per_second", &threshold.to_string()).await?;
    let begun = Instant::now();
    let (parts, share) = wait::until("the hot span is spread", LIMIT, async || {
        let ranges = admin::ranges(&client).await?;
        let hot: Vec<_> = ranges.iter().filter(|range| hot_keys(range) > 0).collect();
        let mut led = BTreeMap::<u64, u32>::new();
        for range in &hot {
            *led.entry(range.leader_node_id).or_default() += hot_keys(range);
        }
        let most = led.values().max().copied().unwrap_or_default();
        let share = f64::from(most) / HOT.len() as f64;
        let state = || format!("{} ranges have the hot keys, led by node: {led:?}", hot.len());
        ensure!(led.len() == cluster.nodes.len(), "{}", state());
        ensure!(share * cluster.nodes.len() as f64 <= EVEN_FACTOR, "{}", state());
        Ok((hot.len(), share))
    })
    .await?;
    println!(
        "the hot span is {parts} ranges, led by all nodes, none more than {:.0} % of its keys, after {:?}",
        share * 100.0,
        begun.elapsed()
    );
    // Splits continue until no part has too much load.
    wait::let_run(window * 2).await;
    let after = load.rate(window).await;
    println!("{before:.0} operations a second before, {after:.0} after: {:.2}", after / before);
    load.stop().await?;
    check_contiguous_ranges(&client).await?;
    admin::verify_replicas(&client).await?;
    cluster.finish(PEER_LOST).await
}

/// The number of hot keys in a range. All of them have the same load.
fn hot_keys(range: &RangeStatus) -> u32 {
    let inside = |number: &u32| {
        let key = key(*number);
        key[..] >= range.start[..] && (range.end.is_empty() || key[..] < range.end[..])
    };
    u32::try_from(HOT.filter(inside).count()).unwrap_or(u32::MAX)
}

/// Clients that read and write mostly hot keys.
struct Load {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicUsize>,
    tasks: Vec<JoinHandle<Result<()>>>,
}

impl Load {
    async fn start(cluster: &ProcessCluster) -> Result<Self> {
        let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let seed = seed();
        let mut tasks = Vec::new();
        for gateway in 0..cluster.gateways.len() {
            let client = cluster.client_of(gateway).await?;
            for number in 0..CLIENTS / cluster.gateways.len() {
                let random = StdRng::seed_from_u64(seed ^ (gateway * CLIENTS + number) as u64);
                let (client, stop, done) = (client.clone(), Arc::clone(&stop), Arc::clone(&done));
                tasks.push(tokio::spawn(operate(client, random, stop, done)));
            }
        }
        Ok(Self { stop, done, tasks })
    }

    /// Measures operations per second.
    async fn rate(&self, window: Duration) -> f64 {
        let (begun, before) = (Instant::now(), self.done.load(Ordering::Relaxed));
        wait::let_run(window).await;
        (self.done.load(Ordering::Relaxed) - before) as f64 / begun.elapsed().as_secs_f64()
    }

    async fn stop(self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await??;
        }
        Ok(())
    }
}

async fn operate(
    client: Client,
    mut random: StdRng,
    stop: Arc<AtomicBool>,
    done: Arc<AtomicUsize>,
) -> Result<()> {
    let pipeline = client.pipeline();
    while !stop.load(Ordering::Relaxed) {
        let hot = random.random_range(0..100) < HOT_SHARE;
        let key = key(random.random_range(if hot { HOT } else { 0..KEYS }));
        if random.random_bool(0.5) {
            pipeline.put(key, vec![7; 100]).await?;
        } else {
            ensure!(pipeline.get(key).await?.is_some(), "a key is lost");
        }
        done.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}
