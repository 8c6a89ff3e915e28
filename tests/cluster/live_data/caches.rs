//! A key space with a byte limit that evicts the least recently used keys, under a skewed load that writes several times
//! its size.
//!
//! An exact LRU cache of the same size is simulated beside it, with the same accesses in the same order.

use super::limits::set;
use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_client::proto::{Eviction, Keyspace, ListKeyspacesRequest, RangeRequest};
use rangedb_client::{Client, Pipeline};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, admin, http, seconds, seed, speed, usage, wait};
use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const PREFIX: &str = "cache/";
const RANGES: u64 = 4;
const CLIENTS: usize = 16;
/// All keys together are this many times larger than the cache.
const KEYS_FACTOR: u64 = 4;
/// The accepted difference to the hit rate of the exact LRU.
const HIT_RATE_DIFFERENCE_MAX: f64 = 0.05;
/// Writes wait while compactions are behind, which takes as long as the disk needs.
const WRITE_LIMIT: Duration = Duration::from_secs(60);
/// The default timeout of clients.
const SLOWEST_PUT_MAX: Duration = Duration::from_secs(5);
/// Pause between two samples of the cache's size.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(300);
/// Pause between two samples of the data folders: shorter than a compaction.
const FOLDER_INTERVAL: Duration = Duration::from_millis(25);
/// Files without data that a node creates at its start, for the case of a full disk.
const RESERVE_FILES: [&str; 2] = ["RESERVE", "raft-log/SPARE"];
/// Scatters the popular keys over all ranges: a prime that does not divide the number of keys.
const SCATTER: u64 = 1_000_003;

/// The sizes of a run.
#[derive(Clone, Copy, Debug)]
struct Sizes {
    bytes_max: u64,
    written_bytes: u64,
    value_bytes: u64,
}

impl Sizes {
    /// The full size if `RANGEDB_TEST_SECONDS` is set, otherwise one that fits continuous integration.
    fn of_run() -> Self {
        if seconds(0).is_zero() {
            Self { bytes_max: 8 << 20, written_bytes: 40 << 20, value_bytes: 4 << 10 }
        } else {
            Self { bytes_max: 256 << 20, written_bytes: 5 << 30, value_bytes: 64 << 10 }
        }
    }

    fn keys(self) -> u64 {
        KEYS_FACTOR * self.bytes_max / self.entry_bytes()
    }

    /// All keys have the same length.
    fn entry_bytes(self) -> u64 {
        key(0).len() as u64 + self.value_bytes
    }
}

fn key(number: u64) -> String {
    format!("{PREFIX}{number:08}")
}

/// An exact LRU cache of equal entries.
struct ExactLru {
    entries_max: usize,
    /// The time of the last access of each key, and the reverse.
    accessed: HashMap<u64, u64>,
    order: BTreeMap<u64, u64>,
    now: u64,
}

impl ExactLru {
    fn new(entries_max: usize) -> Self {
        Self { entries_max, accessed: HashMap::new(), order: BTreeMap::new(), now: 0 }
    }

    /// Reads a key, and adds it if it is missing. True if it was there.
    fn access(&mut self, key: u64) -> bool {
        self.now += 1;
        let before = self.accessed.insert(key, self.now);
        if let Some(before) = before {
            self.order.remove(&before);
        }
        self.order.insert(self.now, key);
        if self.order.len() > self.entries_max
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.accessed.remove(&oldest);
        }
        before.is_some()
    }
}

/// What all clients have done.
struct Load {
    sizes: Sizes,
    exact: ExactLru,
    written_bytes: u64,
    /// Accesses after the cache was full for the first time, and those that found the key.
    accesses: u64,
    hits: u64,
    exact_hits: u64,
    slowest_put: Duration,
}

impl Load {
    fn is_warm(&self) -> bool {
        self.written_bytes > 2 * self.sizes.bytes_max
    }
}

/// The largest sizes that were measured.
#[derive(Clone, Copy, Debug, Default)]
struct Peak {
    samples: u64,
    live_bytes: u64,
    reported_live_bytes: u64,
    /// As it is listed, and on any one node.
    disk_bytes: u64,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cache_stays_within_its_limit_and_keeps_what_is_used() -> Result<()> {
    let sizes = Sizes::of_run();
    let cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    for range in 0..RANGES {
        admin::split_at(&client, key(range * sizes.keys() / RANGES).as_bytes()).await?;
    }
    let (prefix, eviction) = (PREFIX.into(), Eviction::Lru.into());
    let bytes_max = sizes.bytes_max;
    set(&client, Keyspace { prefix, bytes_max, eviction, ttl_default_ms: 0, history_ms: 0 })
        .await?;

    let entries_max = usize::try_from(sizes.bytes_max / sizes.entry_bytes())?;
    let load = Arc::new(Mutex::new(Load {
        sizes,
        exact: ExactLru::new(entries_max),
        written_bytes: 0,
        accesses: 0,
        hits: 0,
        exact_hits: 0,
        slowest_put: Duration::ZERO,
    }));
    let (seed, stop) = (seed(), CancellationToken::new());
    let (begun, nodes) = (Instant::now(), cluster.nodes.iter());
    let (nodes, folders): (_, Vec<_>) =
        nodes.map(|node| (node.http.clone(), node.data_dir.clone())).unzip();
    let stopped = stop.clone();
    let measuring = tokio::task::spawn_blocking(move || largest_folder_bytes(&folders, &stopped));
    let sampling = tokio::spawn(sample(client.clone(), nodes, sizes, stop.clone()));
    let stop = stop.drop_guard();
    let mut clients = Vec::new();
    for number in 0..CLIENTS {
        let own = cluster.client_of(number % cluster.gateways.len()).await?;
        let pipeline = own.with_timeout(WRITE_LIMIT).pipeline();
        let random = SmallRng::seed_from_u64(seed ^ number as u64);
        clients.push(tokio::spawn(operate(pipeline, random, Arc::clone(&load))));
    }
    for client in clients {
        client.await??;
    }
    drop(stop);
    let (peak, folder_bytes) = (sampling.await??, measuring.await??);

    let rate = |hits: u64, accesses: u64| hits as f64 / accesses.max(1) as f64;
    let (found, exact, accesses) = {
        let load = load.lock();
        (rate(load.hits, load.accesses), rate(load.exact_hits, load.accesses), load.accesses)
    };
    println!("{sizes:?}: hit rate {found:.3}, of an exact LRU {exact:.3}, {accesses} accesses");
    println!("{peak:?}, largest folder {folder_bytes} bytes, in {:?}", begun.elapsed());
    speed::at_most("the slowest put", load.lock().slowest_put, SLOWEST_PUT_MAX)?;
    ensure!(peak.samples > 3 && accesses > 1_000, "too few for a result");
    ensure!(exact > 0.2 && exact < 0.98, "the load says nothing about eviction: {exact:.3}");
    ensure!(found >= exact - HIT_RATE_DIFFERENCE_MAX, "hit rate {found:.3}, possible {exact:.3}");
    let live_bytes = peak.live_bytes.max(peak.reported_live_bytes);
    let allowed_bytes = bytes_max + bytes_max / 10;
    ensure!(live_bytes <= allowed_bytes, "{live_bytes} live bytes, {bytes_max} allowed");
    ensure!(peak.live_bytes > sizes.bytes_max / 2, "the cache was never full: {peak:?}");
    // A small cache has more spare space than the short run writes.
    if !seconds(0).is_zero() {
        ensure!(peak.disk_bytes <= 2 * bytes_max, "more than twice the limit on disk: {peak:?}");
        ensure!(folder_bytes <= 2 * bytes_max, "a node had {folder_bytes} bytes on disk");
    }
    admin::verify_replicas(&client).await?;
    cluster.finish(PEER_LOST).await
}

/// Reads keys, a few of them most of the time, and writes those that are missing.
async fn operate(pipeline: Pipeline, mut random: SmallRng, load: Arc<Mutex<Load>>) -> Result<()> {
    loop {
        let (number, value_bytes, is_measured, was_in_exact) = {
            let mut load = load.lock();
            if load.written_bytes >= load.sizes.written_bytes {
                return Ok(());
            }
            let keys = load.sizes.keys();
            // The density grows towards zero.
            let rank = (random.random::<f64>().powi(3) * keys as f64) as u64;
            let number = rank * SCATTER % keys;
            let was_in_exact = load.exact.access(number);
            (number, load.sizes.value_bytes, load.is_warm(), was_in_exact)
        };
        let is_hit = pipeline.get(key(number)).await?.is_some();
        let read_at = Instant::now();
        if !is_hit {
            // Random, because the engine would compress anything else to almost nothing.
            let mut value = vec![0_u8; usize::try_from(value_bytes)?];
            random.fill(&mut value[..]);
            pipeline.put(key(number), value).await?;
        }
        let mut load = load.lock();
        if !is_hit {
            load.written_bytes += load.sizes.entry_bytes();
            load.slowest_put = load.slowest_put.max(read_at.elapsed());
        }
        if is_measured {
            load.accesses += 1;
            load.hits += u64::from(is_hit);
            load.exact_hits += u64::from(was_in_exact);
        }
    }
}

/// Measures the size of the cache again and again. `nodes` are HTTP addresses.
async fn sample(
    client: Client,
    nodes: Vec<String>,
    sizes: Sizes,
    stop: CancellationToken,
) -> Result<Peak> {
    let mut peak = Peak::default();
    while !stop.is_cancelled() {
        // All entries have the same size.
        let (start, end) = (PREFIX.into(), "cache0".into());
        let request = RangeRequest { start, end, count_only: true, ..RangeRequest::default() };
        let mut answers = client.key_value().range(request).await?.into_inner();
        let count = answers.message().await?.context("a count")?.count;
        peak.live_bytes = peak.live_bytes.max(count * sizes.entry_bytes());
        let listed = client.admin().list_keyspaces(ListKeyspacesRequest {}).await?.into_inner();
        let status = listed.keyspaces.first().context("the key space")?;
        peak.reported_live_bytes = peak.reported_live_bytes.max(status.live_bytes);
        peak.disk_bytes = peak.disk_bytes.max(status.disk_bytes);
        for address in &nodes {
            let bytes = http::metric(address, "rangedb_node_cache_disk_bytes").await?;
            peak.disk_bytes = peak.disk_bytes.max(bytes as u64);
        }
        peak.samples += 1;
        wait::let_run(SAMPLE_INTERVAL).await;
    }
    Ok(peak)
}

/// The largest size of any of these data folders until `stop`, with all logs and the output of running compactions.
/// Blocks.
fn largest_folder_bytes(folders: &[PathBuf], stop: &CancellationToken) -> Result<u64> {
    let (runtime, mut largest) = (tokio::runtime::Handle::current(), 0);
    while !stop.is_cancelled() {
        for folder in folders {
            let reserves = RESERVE_FILES.iter().filter_map(|it| folder.join(it).metadata().ok());
            let reserved_bytes: u64 = reserves.map(|file| file.len()).sum();
            largest = largest.max(usage::written_bytes(folder)?.saturating_sub(reserved_bytes));
        }
        runtime.block_on(wait::let_run(FOLDER_INTERVAL));
    }
    Ok(largest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exact_cache_forgets_the_least_recently_used() {
        let mut exact = ExactLru::new(2);
        let found: Vec<bool> = [1, 2, 1, 3, 1, 2].map(|key| exact.access(key)).into();
        assert_eq!(found, [false, false, true, false, true, false]);
    }
}
