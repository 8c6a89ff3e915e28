//! A cluster under load whose files the tests of damage change, and the checks that these tests share.

use crate::damage_search::{decrypt_engine_file, decrypt_log_file};
use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_client::proto::{ClusterStatusRequest, RangeStatus, TransferLeaderRequest};
use rangedb_client::{Client, Consistency, Options};
use rangedb_engine::{Durability, Engine, EngineKind, EngineSettings, Family, WriteBatch};
use rangedb_mvcc::key::encode_key;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::workload::Profile;
use rangedb_tests::{ProcessCluster, Topology, Workload, admin, encryption, http, seed, wait};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

pub const LIMIT: Duration = Duration::from_secs(90);
pub const VALUE_BYTES: usize = 16 << 10;
const DETECTED: &str = "rangedb_node_damage_detected_total";
const INSTALLED: &str = "rangedb_snapshot_installed_total";
const EXPECTED: &[&str] = &["damaged", "corrupt data", r#""target":"raft_engine"#];

/// A key that is written once, with a random value: it is stored uncompressed, and can be found in files.
#[derive(Clone)]
pub struct Sample {
    pub key: String,
    pub value: Vec<u8>,
}

pub struct DamageCluster {
    pub cluster: ProcessCluster,
    pub client: Client,
    pub random: StdRng,
    /// By the position of the node.
    pub node_ids: Vec<u64>,
    /// Encrypted entries are bound to them.
    replica_ids: Vec<u64>,
    samples: Vec<Sample>,
    workload: Workload,
}

impl DamageCluster {
    pub async fn start(nodes: usize, settings: &str, splits: &[&str]) -> Result<Self> {
        let node_settings = settings.to_owned();
        let topology =
            Topology { placement: 1, nodes, gateways: 1, node_settings, ..Topology::default() };
        let cluster = ProcessCluster::start(topology).await?;
        cluster.wait_until_replicated().await?;
        let options = Options { timeout: LIMIT, ..Options::default() };
        let client = Client::connect_as(cluster.endpoints(), &Default::default(), options).await?;
        admin::set_config(&client, "range_merge_size", "0B").await?;
        for key in splits {
            admin::split_at(&client, key.as_bytes()).await?;
        }
        let listed = admin::nodes(&client).await?;
        let id_of =
            |address: &str| listed.iter().find(|it| it.address == address).map(|it| it.node_id);
        let node_ids: Option<_> = cluster.nodes.iter().map(|node| id_of(&node.grpc)).collect();
        let (node_ids, seed) = (node_ids.context("a node is not listed")?, seed());
        let replicas = admin::ranges(&client).await?.into_iter().flat_map(|range| range.replicas);
        let replica_ids = replicas.map(|replica| replica.replica_id).collect();
        let profile = Profile { writers: 1, readers: 1, ..Profile::new(seed) };
        let workload = Workload::start(&cluster.endpoints(), profile).await?;
        let random = StdRng::seed_from_u64(seed);
        Ok(Self { cluster, client, random, node_ids, replica_ids, samples: Vec::new(), workload })
    }

    /// Writes new samples, and returns the first.
    pub async fn write(&mut self, prefix: &str, count: usize) -> Result<Sample> {
        let first = self.samples.len();
        for number in first..first + count {
            let mut value = vec![0; VALUE_BYTES];
            self.random.fill(&mut value[..]);
            self.samples.push(Sample { key: format!("{prefix}/{number:05}"), value });
        }
        for part in self.samples[first..].chunks(8) {
            try_join_all(part.iter().map(|it| self.client.put(it.key.clone(), it.value.clone())))
                .await?;
        }
        Ok(self.samples[first].clone())
    }

    pub async fn check_read(&self, sample: &Sample, consistency: Consistency) -> Result<()> {
        let found = self.client.get_with(sample.key.clone(), consistency).await?;
        ensure!(
            found.is_some_and(|it| it.value == sample.value),
            "{} is wrong or missing",
            sample.key
        );
        Ok(())
    }

    /// Stops a node after it has applied all samples.
    pub async fn stop(&mut self, at: usize) -> Result<()> {
        admin::verify_replicas(&self.client).await?;
        self.cluster.nodes[at].stop().await
    }

    pub fn folder(&self, at: usize, name: &str) -> PathBuf {
        self.cluster.nodes[at].data_dir.join(name)
    }

    /// Opens the engine of a stopped node, which moves the writes of its log into table files of level 0.
    pub fn open_engine(&self, at: usize) -> Result<Arc<dyn Engine>> {
        let path = self.folder(at, "engine");
        let keyring = encryption::keyring(&self.cluster.nodes[at].data_dir)?;
        let settings = EngineSettings { keyring, ..EngineSettings::default() };
        Ok(rangedb_engine::open(EngineKind::RocksDb, &path, &settings)?)
    }

    /// The newest file with this extension that holds a sample, and a random offset inside its value.
    pub fn locate(
        &mut self,
        at: usize,
        extension: &str,
        sample: &Sample,
    ) -> Result<(PathBuf, u64)> {
        let folder = self.folder(at, if extension == "raftlog" { "raft-log" } else { "engine" });
        let keyring = encryption::keyring(&self.cluster.nodes[at].data_dir)?;
        let start = self.random.random_range(0..sample.value.len() - 32);
        for file in files(&folder)?
            .into_iter()
            .rev()
            .filter(|it| it.extension().is_some_and(|it| it == extension))
        {
            let bytes = match (fs::read(&file)?, &keyring) {
                (bytes, None) => bytes,
                (bytes, Some(keyring)) if extension == "raftlog" => {
                    decrypt_log_file(bytes, keyring, &self.replica_ids, VALUE_BYTES)
                }
                (bytes, Some(keyring)) => decrypt_engine_file(bytes, keyring),
            };
            // The end of a block of the engine's log may divide one of the two pieces.
            let find =
                |piece: &[u8]| bytes.windows(16).position(|it| it[0] == piece[0] && it == piece);
            if let Some(offset) = sample.value[start..start + 32].chunks(16).find_map(find) {
                return Ok((file, offset as u64));
            }
        }
        anyhow::bail!("no {extension} file of node {at} holds {}", sample.key)
    }

    pub fn flip(&mut self, path: &Path, offset: u64) -> Result<()> {
        let (file, mut byte) = (File::options().read(true).write(true).open(path)?, [0]);
        file.read_exact_at(&mut byte, offset)?;
        byte[0] ^= 1 << self.random.random_range(0..8_u32);
        Ok(file.write_all_at(&byte, offset)?)
    }

    /// Gives a sample another value on a stopped node, with valid checksums, as a fault of its memory would.
    pub fn replace_value(&self, at: usize, sample: &Sample) -> Result<()> {
        let (engine, mut batch) = (self.open_engine(at)?, WriteBatch::new());
        let snapshot = engine.snapshot();
        let mut values =
            snapshot.iterator(Family::Data, &encode_key(sample.key.as_bytes()), &[])?;
        ensure!(values.seek_to_first()?, "the sample is not stored");
        let mut value = values.value().to_vec();
        value[VALUE_BYTES / 2 + at] ^= 1;
        batch.put(Family::Data, values.key(), &value);
        Ok(engine.write(&batch, Durability::Synced)?)
    }

    /// Flips a bit on a stopped node, which must then refuse to start while the others go on. Afterwards the node runs
    /// with the files from before the flip.
    pub async fn flip_and_expect_refusal(
        &mut self,
        at: usize,
        file: &Path,
        offset: u64,
    ) -> Result<String> {
        let (folder, saved) =
            (file.parent().context("a folder")?, self.cluster.folder().join("saved"));
        fs::create_dir(&saved)?;
        for file in files(folder)?.iter().filter(|file| !file.ends_with("SPARE")) {
            fs::copy(file, saved.join(file.file_name().context("a name")?))?;
        }
        fs::set_permissions(&saved, fs::metadata(folder)?.permissions())?;
        self.flip(file, offset)?;
        let node = &mut self.cluster.nodes[at];
        let line = rangedb_tests::child::expect_refusal(node.kind.program(), &node.arguments).await;
        let line = line.with_context(|| format!("{} at {offset}", file.display()))?;
        ensure!(
            line.contains("damaged") && line.contains("keep this folder"),
            "what is to be done? {line}"
        );
        self.workload.wait_until_resumed(Instant::now(), LIMIT).await?;
        fs::remove_dir_all(folder)?;
        fs::rename(saved, folder)?;
        node.start()?;
        node.wait_until_ready().await?;
        Ok(line)
    }

    pub async fn range_of(&self, key: &str) -> Result<RangeStatus> {
        let mut ranges = admin::ranges(&self.client).await?.into_iter();
        ranges.rfind(|range| range.start <= key.as_bytes()).context("no range")
    }

    /// Requests that a node leads the range of a key; true if it does already.
    pub async fn request_leadership(&self, at: usize, key: &str) -> Result<bool> {
        let (range, to_node_id) = (self.range_of(key).await?, self.node_ids[at]);
        if range.leader_node_id != to_node_id {
            let request =
                TransferLeaderRequest { range_id: range.range_id, to_node_id, dry_run: false };
            // The replica may not have caught up, or an earlier request may be in progress.
            let _refused = self.client.admin().transfer_leader(request).await;
        }
        Ok(range.leader_node_id == to_node_id)
    }

    /// The node's count of detections; waits while it restarts.
    pub async fn detected(&self, at: usize) -> Result<f64> {
        let address = &self.cluster.nodes[at].http;
        wait::until("the node responds", LIMIT, async || http::metric(address, DETECTED).await)
            .await
    }

    /// True if the node has installed a snapshot since its last start.
    pub async fn has_installed(&self, at: usize) -> bool {
        http::metric(&self.cluster.nodes[at].http, INSTALLED).await.is_ok_and(|count| count > 0.0)
    }

    /// Waits until the status of the cluster has a sentence about the node that begins with `words`.
    pub async fn wait_for_report(&self, at: usize, words: &str) -> Result<()> {
        let expected = format!("node {}: {words}", self.node_ids[at]);
        wait::until(&format!("the status says `{expected}`"), LIMIT, async || {
            let status = self.client.admin().cluster_status(ClusterStatusRequest {}).await?;
            let damage = status.into_inner().damage;
            ensure!(damage.iter().any(|it| it.starts_with(&expected)), "{damage:?}");
            Ok(())
        })
        .await
    }

    /// Reads a sample from followers until a node is ready with a snapshot. Every read must be right.
    pub async fn read_until_repaired(&self, at: usize, sample: &Sample) -> Result<()> {
        let node = &self.cluster.nodes[at];
        wait::until("the node is repaired", LIMIT, async || {
            let read = self.check_read(sample, Consistency::Follower).await;
            if read.is_ok() {
                ensure!(self.has_installed(at).await, "it has installed no snapshot");
                node.http_client.check_ready(&node.http).await?;
            }
            Ok(read)
        })
        .await?
    }

    /// Checks that all replicas are equal and hold all samples.
    pub async fn check_all(&self) -> Result<()> {
        admin::verify_replicas(&self.client).await?;
        for part in self.samples.chunks(8) {
            try_join_all(part.iter().map(|it| self.check_read(it, Consistency::Linearizable)))
                .await?;
        }
        Ok(())
    }

    /// Checks the workload and the logs.
    pub async fn finish(self) -> Result<()> {
        self.workload.wait_until_resumed(Instant::now(), LIMIT).await?;
        self.workload.stop().await?.verify(&self.client).await?;
        self.cluster.finish(&[UNDER_FAULTS, EXPECTED].concat()).await
    }
}

/// The entries of a folder, in the order of their names.
pub fn files(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut files: Vec<_> = fs::read_dir(folder)?.flatten().map(|entry| entry.path()).collect();
    files.sort();
    Ok(files)
}
