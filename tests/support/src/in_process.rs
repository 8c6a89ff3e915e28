//! A cluster inside this process. The Raft logs of its storage nodes are on simulated disks that can lose power.

use crate::logs::Threshold;
use crate::{admin, encryption, logs, ports, wait};
use anyhow::{Context as _, Result, bail, ensure};
use rangedb_client::Client;
use rangedb_host::SystemClock;
use rangedb_raft_log::fault::{FaultFileSystem, Unsynced};
use rangedb_raft_log::{EngineLog, FatalHook};
use rangedb_service::settings::Bytes;
use rangedb_storage_node::OpenLog;
use rangedb_types::WallClock;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::sync::{Mutex, MutexGuard};

const READY_LIMIT: Duration = Duration::from_secs(60);
/// The disk capacity of a storage node, so that the fill level of the machine's disk does not decide where replicas
/// are placed.
const DISK_CAPACITY: Bytes = Bytes(16 << 30);
/// The folder of the storage engine inside a node's data folder.
const ENGINE_FOLDER: &str = "engine";

/// Clusters run one at a time in a process, because they share its metrics, its log and its processors.
static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

/// A storage node, which may be stopped, and its disk.
pub struct Node {
    settings: rangedb_storage_node::Settings,
    /// The simulated disk of its Raft log.
    pub disk: FaultFileSystem,
    server: Option<rangedb_storage_node::Server>,
}

/// The cluster. Stop it with [`InProcessCluster::finish`].
pub struct InProcessCluster {
    folder: TempDir,
    placement: Vec<rangedb_placement::Server>,
    pub nodes: Vec<Node>,
    gateways: Vec<rangedb_gateway::Server>,
    _turn: MutexGuard<'static, ()>,
}

impl InProcessCluster {
    /// Starts a cluster of three nodes and `gateways` gateways, split at these keys, with merges disabled. Returns
    /// it with a client.
    pub async fn start_split_at(gateways: usize, keys: &[&str]) -> Result<(Self, Client)> {
        let cluster = Self::start(1, 3, gateways).await?;
        cluster.wait_until_replicated().await?;
        let client = cluster.client().await?;
        admin::set_config(&client, "range_merge_size", "0B").await?;
        for key in keys {
            admin::split_at(&client, key.as_bytes()).await?;
        }
        Ok((cluster, client))
    }

    /// Starts the servers and waits until every gateway is ready.
    pub async fn start(placement: usize, nodes: usize, gateways: usize) -> Result<Self> {
        let clock = Arc::new(SystemClock::new()) as Arc<dyn WallClock>;
        Self::start_with(&vec![clock; placement], nodes, gateways).await
    }

    /// As [`Self::start`], with one placement member per clock, which it uses as its wall clock.
    pub async fn start_with(
        clocks: &[Arc<dyn WallClock>],
        nodes: usize,
        gateways: usize,
    ) -> Result<Self> {
        let turn = ONE_AT_A_TIME.lock().await;
        logs::LogCollector::get().clear();
        let folder = tempfile::Builder::new().prefix("rangedb-test-").tempdir()?;
        let mut cluster = Self {
            folder,
            placement: Vec::new(),
            nodes: Vec::new(),
            gateways: Vec::new(),
            _turn: turn,
        };
        let peers = (1..=clocks.len())
            .map(|id| Ok(format!("{id}={}", ports::free_address()?)))
            .collect::<Result<Vec<_>>>()?;
        for ((id, peer), clock) in (1..).zip(&peers).zip(clocks) {
            let (_, address) = peer.split_once('=').context("made above")?;
            let settings = rangedb_placement::Settings {
                id,
                data_dir: cluster.folder.path().join(format!("placement-{id}")),
                listen: address.to_owned(),
                http_listen: "127.0.0.1:0".to_owned(),
                peers: peers.clone(),
                encryption: encryption::settings(cluster.folder.path())?,
                ..Default::default()
            };
            let member =
                rangedb_placement::start_at(settings, Arc::clone(clock), Default::default())
                    .await?;
            cluster.placement.push(member);
        }
        for _ in 0..nodes {
            cluster.add_node().await?;
        }
        for _ in 0..gateways {
            let settings = rangedb_gateway::Settings {
                listen: "127.0.0.1:0".to_owned(),
                http_listen: "127.0.0.1:0".to_owned(),
                placement: cluster.placement_addresses(),
                ..Default::default()
            };
            cluster.gateways.push(rangedb_gateway::start(settings).await?);
        }
        cluster.wait_until_ready().await?;
        Ok(cluster)
    }

    /// Adds and starts a storage node.
    pub async fn add_node(&mut self) -> Result<()> {
        let number = self.nodes.len() + 1;
        let settings = rangedb_storage_node::Settings {
            data_dir: self.folder.path().join(format!("node-{number}")),
            listen: ports::free_address()?,
            http_listen: "127.0.0.1:0".to_owned(),
            placement: self.placement_addresses(),
            disk_capacity: DISK_CAPACITY,
            engine: crate::engine(),
            encryption: encryption::settings(self.folder.path())?,
            ..Default::default()
        };
        let mut node = Node { settings, disk: FaultFileSystem::new(), server: None };
        node.start().await?;
        self.nodes.push(node);
        Ok(())
    }

    fn placement_addresses(&self) -> Vec<String> {
        self.placement.iter().map(|server| server.grpc_address().to_string()).collect()
    }

    /// Waits until every running server is ready.
    pub async fn wait_until_ready(&self) -> Result<()> {
        for gateway in &self.gateways {
            wait::until("the gateway is ready", READY_LIMIT, async || {
                let reason = gateway.not_ready_reason();
                ensure!(reason.is_none(), "{reason:?}");
                Ok(())
            })
            .await?;
        }
        for node in self.nodes.iter().filter_map(|node| node.server.as_ref()) {
            wait::until("the node is ready", READY_LIMIT, async || {
                let reason = node.not_ready_reason();
                ensure!(reason.is_none(), "{reason:?}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Waits until every range has replicas on all nodes (at most three).
    pub async fn wait_until_replicated(&self) -> Result<()> {
        let voters = self.nodes.iter().filter(|node| node.server.is_some()).count().min(3);
        admin::wait_until_replicated(&self.client().await?, voters).await
    }

    /// The addresses of the gateways.
    pub fn endpoints(&self) -> Vec<String> {
        self.gateways.iter().map(|gateway| gateway.grpc_address().to_string()).collect()
    }

    /// The HTTP addresses of the gateways.
    pub fn http_endpoints(&self) -> Vec<String> {
        self.gateways.iter().map(|gateway| gateway.http_address().to_string()).collect()
    }

    /// A client of all gateways.
    pub async fn client(&self) -> Result<Client> {
        Ok(Client::connect(self.endpoints()).await?)
    }

    /// Stops the node at an index.
    pub async fn stop_node(&mut self, index: usize) -> Result<()> {
        let server = self.nodes[index].server.take().context("it does not run")?;
        server.shutdown().await?;
        Ok(())
    }

    /// Starts a stopped node again.
    pub async fn start_node(&mut self, index: usize) -> Result<()> {
        self.nodes[index].start().await
    }

    /// Cuts the power of all nodes at the same moment, and shuts down their servers.
    pub async fn power_off(&mut self) -> Result<()> {
        for node in &self.nodes {
            node.disk.power_off();
        }
        for node in &mut self.nodes {
            // Without a disk the shutdown fails.
            if let Some(server) = node.server.take() {
                let _ = server.shutdown().await;
            }
        }
        Ok(())
    }

    /// Restores the power. `unsynced` decides what happened to unsynced writes. The nodes are not started.
    pub fn power_on(&self, unsynced: Unsynced) -> Result<()> {
        for node in &self.nodes {
            node.disk.power_on(unsynced)?;
        }
        Ok(())
    }

    /// Checks the logs (a WARN or ERROR that contains none of `allowed` fails), then stops all servers, which must
    /// not log an ERROR.
    pub async fn finish(self, allowed: &[&str]) -> Result<()> {
        check_logs(Threshold::Warn, allowed)?;
        for gateway in self.gateways {
            gateway.shutdown().await?;
        }
        for server in self.nodes.into_iter().filter_map(|node| node.server) {
            server.shutdown().await?;
        }
        for member in self.placement {
            member.shutdown().await?;
        }
        check_logs(Threshold::Error, allowed)
    }
}

fn check_logs(threshold: Threshold, allowed: &[&str]) -> Result<()> {
    let unexpected = logs::LogCollector::get().unexpected_lines(threshold, allowed);
    ensure!(unexpected.is_empty(), "unexpected in the logs:\n{}", unexpected.join("\n"));
    Ok(())
}

impl Node {
    /// Its gRPC address.
    pub fn address(&self) -> &str {
        &self.settings.listen
    }

    /// True if it runs and is ready.
    pub fn is_ready(&self) -> bool {
        self.server.as_ref().is_some_and(rangedb_storage_node::Server::is_ready)
    }

    async fn start(&mut self) -> Result<()> {
        if self.server.is_some() {
            bail!("it already runs");
        }
        let disk = self.disk.clone();
        let open: OpenLog = Box::new(move |path, settings, marks| {
            // The process must outlive the disk: the write error stops the node.
            let hook: FatalHook = Arc::new(|_| {});
            Ok(Arc::new(EngineLog::open_with(path, settings, Some(marks), Arc::new(disk), hook)?))
        });
        let server = rangedb_storage_node::start_with(self.settings.clone(), open).await?;
        self.server = Some(server);
        Ok(())
    }

    /// The folder of its storage engine.
    pub fn engine_folder(&self) -> PathBuf {
        self.settings.data_dir.join(ENGINE_FOLDER)
    }
}

/// Copies a folder recursively.
pub fn copy_folder(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_folder(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
