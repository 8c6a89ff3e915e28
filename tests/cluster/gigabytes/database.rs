//! A cluster with data of a given size, and the counters of its nodes across their restarts.

use crate::backup::commands::{Administrator, JOB_ERRORS, smallest};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use rangedb_client::{Client, RangeQuery};
use rangedb_tests::logs::{MAJORITY_LOST, UNDER_FAULTS};
use rangedb_tests::processes::{MEMORY_LIMIT_BYTES, SLICE_BYTES_VARIABLE};
use rangedb_tests::{
    ProcessCluster, ServerProcess, Topology, admin, engine, full, http, rounds, usage, wait,
};
use std::fmt;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::ops::Range;
use std::time::{Duration, Instant};

pub const PREFIX: &str = "data/";
pub const VALUE_BYTES: usize = 4 << 10;
/// Of one step, at the full size on a busy machine.
pub const LIMIT: Duration = Duration::from_secs(1200);
/// Pages of metrics and lists of ranges cost too much to be read without a pause.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const SHORT_FORM_MIB: usize = 32;
const DEFAULT_PIECE_BYTES: u64 = 256 << 20;
const PIECES_MIN: u64 = 16;
/// Values are cut from so many random bytes, which is more than any compression looks back.
const POOL_BYTES: usize = (8 << 20) + 1;
const BATCH_KEYS: usize = 128;
const BATCHES_AT_A_TIME: usize = 4;
/// The keys that one call of the last check reads.
const SCAN_KEYS: usize = 16_384;

#[derive(Clone, Copy)]
pub struct Scale {
    pub data_bytes: u64,
    /// Also the size of slices. It is a power of two, like the buckets of the sizes of snapshots.
    pub piece_bytes: u64,
}

impl Scale {
    pub fn given() -> Self {
        let data_bytes = (rounds(SHORT_FORM_MIB).max(SHORT_FORM_MIB) as u64) << 20;
        let piece_bytes = DEFAULT_PIECE_BYTES.min(1 << (data_bytes / PIECES_MIN).ilog2());
        Self { data_bytes, piece_bytes }
    }

    pub const fn tenth(self) -> Self {
        Self { data_bytes: self.data_bytes / 10, ..self }
    }

    pub const fn keys(self) -> usize {
        self.data_bytes as usize / VALUE_BYTES
    }

    pub const fn is_scaled(self) -> bool {
        self.piece_bytes < DEFAULT_PIECE_BYTES
    }

    /// The engine `memory` gets half of the limit for its data. Each value takes a page of 8 KiB there, which costs
    /// 10 KiB of memory, and so small a node warns when it is half full.
    fn node_memory_bytes(self) -> u64 {
        (1 << 30) + if engine() == "memory" { 12 * self.data_bytes } else { 0 }
    }

    fn node_settings(self) -> String {
        let mut settings = format!("memory_limit = \"{}\"\n", self.node_memory_bytes());
        if self.is_scaled() {
            let (buffer, log) = ((self.piece_bytes / 8).max(1 << 20), self.piece_bytes / 16);
            // A move takes some seconds, so that the kills interrupt it.
            let bandwidth = (self.data_bytes / 4).max(1 << 20);
            settings += &format!(
                "write_buffer = \"{buffer}\"\nraft_retain = \"{log}\"\nsnapshots.bandwidth = \"{bandwidth}\"\n"
            );
        }
        settings
    }

    fn prepare_node(self, node: &mut ServerProcess) {
        let capacity = (8 * self.data_bytes).max(16 << 30);
        node.environment.push(("RANGEDB_DISK_CAPACITY".to_owned(), format!("{capacity}B")));
        if self.is_scaled() {
            node.environment.push((SLICE_BYTES_VARIABLE.to_owned(), self.piece_bytes.to_string()));
        }
    }
}

impl fmt::Display for Scale {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} MiB", self.data_bytes >> 20)
    }
}

pub fn key(number: usize) -> Bytes {
    format!("{PREFIX}{number:09}").into()
}

/// As [`wait::until`], for conditions that take long to hold.
pub async fn until<T>(what: &str, mut condition: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let limit = if full() { LIMIT } else { LIMIT / 10 };
    wait::until(what, limit, async || {
        wait::let_run(POLL_INTERVAL).await;
        condition().await
    })
    .await
}

/// Nodes are named by their index in the cluster.
pub struct Database {
    pub scale: Scale,
    pub cluster: ProcessCluster,
    pub client: Client,
    /// The keys below this number exist, and never change their values.
    pub keys: usize,
    pool: Bytes,
    /// The last metrics of each process of a node that has ended.
    last_pages: Vec<(usize, String)>,
}

impl Database {
    pub async fn start(scale: Scale, nodes: usize) -> Result<Self> {
        let topology = Topology { nodes, node_settings: scale.node_settings(), ..smallest() };
        let mut cluster = ProcessCluster::prepare(&topology)?;
        cluster.nodes.iter_mut().for_each(|node| scale.prepare_node(node));
        let cluster = cluster.start_all().await?;
        cluster.wait_until_replicated().await?;
        let client = cluster.client().await?.with_timeout(LIMIT / 10);
        if scale.is_scaled() {
            let size = format!("{}B", scale.piece_bytes);
            admin::set_config(&client, "range_piece_size", &size).await?;
        }
        let pool = tokio::task::spawn_blocking(random_pool).await?;
        Ok(Self { scale, cluster, client, keys: 0, pool, last_pages: Vec::new() })
    }

    pub fn administrator(&self) -> Administrator {
        Administrator::of(&self.cluster.endpoints())
    }

    pub fn value(&self, number: usize) -> Bytes {
        let start = number * VALUE_BYTES % POOL_BYTES;
        self.pool.slice(start..start + VALUE_BYTES)
    }

    pub const fn bytes(&self) -> f64 {
        (self.keys * VALUE_BYTES) as f64
    }

    pub async fn write(&self, numbers: Range<usize>) -> Result<()> {
        let batches = numbers.clone().step_by(BATCH_KEYS).map(|first| {
            let batch = first..numbers.end.min(first + BATCH_KEYS);
            self.client.batch(batch.map(|number| (key(number), Some(self.value(number)))))
        });
        stream::iter(batches).buffer_unordered(BATCHES_AT_A_TIME).try_collect::<Vec<_>>().await?;
        Ok(())
    }

    pub async fn append(&mut self, keys: usize) -> Result<()> {
        self.write(self.keys..self.keys + keys).await?;
        self.keys += keys;
        Ok(())
    }

    /// Appends keys by the command `import`.
    pub async fn import(&mut self, keys: usize) -> Result<()> {
        let path = self.cluster.folder().join("rows.tsv");
        let mut file = BufWriter::new(File::create(&path)?);
        for number in self.keys..self.keys + keys {
            file.write_all(&[&key(number)[..], b"\t", &self.value(number), b"\n"].concat())?;
        }
        file.flush()?;
        let command = format!("import {} --format tsv --encoding binary", path.display());
        let output = self.administrator().cli(&command).await?;
        ensure!(output.code == Some(0), "{output:?}");
        self.keys += keys;
        Ok(std::fs::remove_file(path)?)
    }

    /// Reads every key and its value.
    pub async fn check_data(&self) -> Result<()> {
        for first in (0..self.keys).step_by(SCAN_KEYS) {
            let query = RangeQuery::between(key(first), key(first + SCAN_KEYS));
            let mut entries = self.client.range(query).await?;
            for number in first..self.keys.min(first + SCAN_KEYS) {
                let entry = entries.try_next().await?.context("the last keys are lost")?;
                ensure!(entry.key == key(number), "the key {number} is lost");
                ensure!(entry.value == self.value(number), "the key {number} has another value");
            }
            ensure!(entries.try_next().await?.is_none(), "there are too many keys");
        }
        Ok(())
    }

    /// Waits until one range has only voters, and placement knows its size. Returns how long that took.
    pub async fn wait_for_one_range(&self) -> Result<Duration> {
        let began = Instant::now();
        until("all data is in one range", async || {
            let ranges = admin::ranges(&self.client).await?;
            let [range] = &ranges[..] else { anyhow::bail!("{} ranges: {ranges:?}", ranges.len()) };
            let is_measured = range.size_bytes.is_some_and(|it| it as f64 > self.bytes() / 2.0);
            let has_voters = range.replicas.iter().all(|replica| replica.role == "voter");
            ensure!(is_measured && has_voters && range.leader_node_id != 0, "{range:?}");
            Ok(())
        })
        .await?;
        Ok(began.elapsed())
    }

    pub async fn node_id(&self, node: usize) -> Result<u64> {
        let address = &self.cluster.nodes[node].grpc;
        let listed = admin::nodes(&self.client).await?;
        Ok(listed.iter().find(|it| it.address == *address).context("it is not listed")?.node_id)
    }

    pub async fn node_with_id(&self, node_id: u64) -> Result<usize> {
        let listed = admin::nodes(&self.client).await?;
        let node = listed.iter().find(|it| it.node_id == node_id).context("it is not listed")?;
        self.cluster.nodes.iter().position(|it| it.grpc == node.address).context("it is unknown")
    }

    /// The node that leads the first range.
    pub async fn leader(&self) -> Result<usize> {
        until("the first range has a leader", async || {
            let ranges = admin::ranges(&self.client).await?;
            self.node_with_id(ranges.first().context("no range")?.leader_node_id).await
        })
        .await
    }

    /// The running nodes that do not lead the first range.
    pub async fn followers(&self) -> Result<Vec<usize>> {
        let (leader, nodes) = (self.leader().await?, &self.cluster.nodes);
        Ok((0..nodes.len()).filter(|node| *node != leader && nodes[*node].is_started()).collect())
    }

    pub async fn add_node(&mut self) -> Result<usize> {
        self.scale.prepare_node(self.cluster.add_node()?);
        let node = self.cluster.nodes.len() - 1;
        self.start_node(node).await?;
        Ok(node)
    }

    /// Returns when it serves its metrics, which is before it has caught up.
    pub async fn start_node(&mut self, node: usize) -> Result<()> {
        self.cluster.nodes[node].start()?;
        until("the node runs", async || self.page(node).await.and(self.node_id(node).await))
            .await
            .map(drop)
    }

    pub async fn kill_node(&mut self, node: usize) -> Result<()> {
        self.keep_last_page(node).await?;
        self.cluster.nodes[node].kill()
    }

    pub async fn stop_node(&mut self, node: usize) -> Result<()> {
        self.keep_last_page(node).await?;
        self.cluster.nodes[node].stop().await
    }

    async fn keep_last_page(&mut self, node: usize) -> Result<()> {
        self.check_memory()?;
        let page = self.page(node).await?;
        self.last_pages.push((node, page));
        Ok(())
    }

    pub async fn kill_and_start_gateway(&mut self) -> Result<()> {
        self.check_memory()?;
        let gateway = &mut self.cluster.gateways[0];
        gateway.kill()?;
        gateway.start()?;
        gateway.wait_until_ready().await
    }

    async fn page(&self, node: usize) -> Result<String> {
        wait::until("the node shows its metrics", LIMIT / 10, async || {
            let (status, page) = http::get(&self.cluster.nodes[node].http, "/metrics").await?;
            ensure!(status == 200, "{page}");
            Ok(page)
        })
        .await
    }

    /// A counter of one node, over all its processes.
    pub async fn counter(&self, node: usize, name: &str) -> Result<f64> {
        let is_running = self.cluster.nodes[node].is_started();
        let page = if is_running { self.page(node).await? } else { String::new() };
        let earlier = self.last_pages.iter().filter(|(of, _)| *of == node).map(|(_, page)| page);
        Ok(earlier.chain([&page]).flat_map(|page| http::samples(page, name)).sum())
    }

    /// A counter of all nodes, also of those that have ended.
    pub async fn sum(&self, name: &str) -> Result<f64> {
        let mut sum = 0.0;
        for node in 0..self.cluster.nodes.len() {
            sum += self.counter(node, name).await?;
        }
        Ok(sum)
    }

    /// Fails if a running node or the gateway has ever exceeded its `memory_limit`.
    fn check_memory(&mut self) -> Result<()> {
        let node_limit = self.scale.node_memory_bytes();
        let nodes = self.cluster.nodes.iter_mut().map(|node| (node, node_limit));
        let gateways = self.cluster.gateways.iter_mut().map(|it| (it, MEMORY_LIMIT_BYTES));
        for (server, limit) in nodes.chain(gateways).filter(|(server, _)| server.is_started()) {
            let peak = usage::peak_resident_bytes(server.child()?.id())?;
            ensure!(peak <= limit, "{} took {} of {} MiB", server.name(), peak >> 20, limit >> 20);
        }
        Ok(())
    }

    pub async fn finish(mut self) -> Result<()> {
        self.check_memory()?;
        self.cluster.finish(&[UNDER_FAULTS, MAJORITY_LOST, JOB_ERRORS].concat()).await
    }
}

/// Always the same bytes, none of which has a meaning in a file of tab-separated values.
fn random_pool() -> Bytes {
    let mut pool = vec![0; POOL_BYTES + VALUE_BYTES];
    StdRng::seed_from_u64(0).fill_bytes(&mut pool);
    for byte in pool.iter_mut().filter(|byte| matches!(**byte, 0..=b'"' | b'\\')) {
        *byte |= 0x80;
    }
    pool.into()
}
