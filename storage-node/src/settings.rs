//! The settings of a storage node.

mod memory;

pub use memory::{MemoryPlan, MemoryPlanError};

use crate::sync_mode::SyncMode;
use rangedb_engine::{EngineError, EngineKind, EngineSettings};
use rangedb_multiraft::snapshot::{SnapshotSettings, SnapshotSettingsError};
use rangedb_multiraft::store::StoreSettings;
use rangedb_multiraft::transport::TransportSettings;
use rangedb_raft_log::{RaftLogSettings, RaftLogSettingsError};
use rangedb_service::encryption::EncryptionSettings;
use rangedb_service::logging::LogSettings;
use rangedb_service::server::ProcessSettings;
use rangedb_service::settings::{Bytes, Period, comma_list};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// By default the logs may keep this part of the disk for unavailable followers.
const RETAIN_PARTS: u64 = 20;
/// The index of the entries that are kept for unavailable followers may take this share of `memory_limit`.
const RETAINED_INDEX_PERCENT: u64 = 4;
/// The index of raft-engine has 48 bytes for each entry, in a vector that grows by doubling.
const INDEX_ENTRY_BYTES: u64 = 96;

/// The runtime settings of the cluster as text, as placement sent them last.
pub type ClusterSettings = Arc<HashMap<String, String>>;

/// Settings of `rangedb-storage-node`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    pub data_dir: PathBuf,
    /// Address of the gRPC server, for gateways and other nodes.
    pub listen: String,
    /// Address of metrics and health.
    pub http_listen: String,
    /// Address at which others reach this node, if it differs from `listen`.
    pub advertise: Option<String>,
    /// Folder with the certificates of this process. Switches on TLS, and callers must prove who they are.
    pub certs_dir: Option<PathBuf>,
    /// Permits addresses that other machines can reach without certificates.
    pub insecure: bool,
    /// Members of placement, `HOST:PORT`.
    #[serde(deserialize_with = "comma_list")]
    pub placement: Vec<String>,
    /// Location of the node: `region=R,zone=Z,rack=K`, each optional. The replicas of a range are placed at different
    /// locations.
    pub locality: String,
    /// A cold node holds data that is rarely used, and compresses it more (`docs/internals/cold-data.md`).
    pub tier: rangedb_types::Tier,
    /// `rocksdb`, `btree` or `memory`.
    pub engine: String,
    /// `always`, or `interval`: plain writes are acknowledged before they are synced (`docs/internals/durability.md`).
    pub sync: SyncMode,
    /// With `sync = "interval"`: how long a write may stay unsynced.
    pub sync_interval: Period,
    /// A file whose content changes whenever the machine may have lost unsynced writes.
    pub boot_id_file: PathBuf,
    /// The node's share of a disk that others use too; 0: the whole disk. The disk's state is computed as if the share
    /// were the whole disk, so new data may be refused when the share is nearly used up
    /// (`docs/internals/disk-states.md`).
    pub disk_capacity: Bytes,
    /// Resident memory of the node. Caches, buffers and queues are shares of it. Default: half of the memory of the
    /// machine or container.
    pub memory_limit: Option<Bytes>,
    /// Resident memory of the whole process, if it runs more than this node. Set by that process, not by users.
    #[serde(skip)]
    pub process_memory_limit: Option<Bytes>,
    /// True within `rangedb-cli dev`, where the whole cluster is one process. Set by that process, not by users.
    #[serde(skip)]
    pub is_dev: bool,
    /// The consecutive dead keys that a scan records as a run. Set by the simulation, not by users.
    #[serde(skip)]
    pub dead_run_keys_min: usize,
    /// The uncompressed bytes of a slice. Set by tests, not by users.
    #[serde(skip)]
    pub slice_bytes: u64,
    /// Memory for the data of the engine `memory`. It counts as the size of the disk, so new data is refused before it is
    /// used up. Default: half of `memory_limit`.
    pub memory_data: Option<Bytes>,
    /// Memory for blocks or pages of data read from disk. Default: a quarter of `memory_limit`.
    pub block_cache: Option<Bytes>,
    /// Memory for writes that are not in files yet: of one column family, and of all together. Default: shares of
    /// `memory_limit`, at most 32 and 256 MiB.
    pub write_buffer: Option<Bytes>,
    pub write_buffer_total: Option<Bytes>,
    /// Threads for flushes and compactions.
    pub background_jobs: u32,
    pub open_files_max: u32,
    /// Threads that read for requests; 0: one per processor, at least 2.
    pub read_threads: usize,
    /// Threads on which queries read their rows; 0: half of `read_threads`, at least 1.
    pub query_threads: usize,
    /// Threads that drive Raft, each with its own fsync.
    pub raft_threads: usize,
    /// The unit of Raft's time. A leader sends heartbeats every two ticks; followers start an election after ten.
    /// Should be the same on all nodes. Above 300ms most linearizable reads need a quorum, because leases last at most
    /// 800ms.
    pub raft_tick: Period,
    /// How much of its log a leader keeps for slow followers in any case.
    pub raft_retain: Bytes,
    pub raft_retain_entries: u64,
    /// How much more the logs of all ranges together may keep for unavailable followers, so that these need no snapshot
    /// later. Default: a twentieth of the disk.
    pub raft_retain_total: Option<Bytes>,
    /// How often the replicas of each range that this node leads are compared; `0s`: never
    /// (`docs/internals/damage.md`).
    pub comparison_interval: Period,
    pub encryption: EncryptionSettings,
    pub raft_log: RaftLogSettings,
    pub snapshots: SnapshotSettings,
    pub transport: TransportSettings,
    /// Threads that serve the network; 0: three quarters of the processors.
    pub async_threads: usize,
    pub log: LogSettings,
}

impl Default for Settings {
    fn default() -> Self {
        let engine = EngineSettings::default();
        let store = StoreSettings::default();
        Self {
            data_dir: PathBuf::from("data/storage-node"),
            listen: "127.0.0.1:8181".to_owned(),
            http_listen: "127.0.0.1:8180".to_owned(),
            advertise: None,
            certs_dir: None,
            insecure: false,
            placement: vec!["127.0.0.1:8281".to_owned()],
            locality: String::new(),
            tier: rangedb_types::Tier::Hot,
            engine: EngineKind::default().to_string(),
            sync: SyncMode::Always,
            sync_interval: Period(Duration::from_millis(100)),
            boot_id_file: PathBuf::from("/proc/sys/kernel/random/boot_id"),
            disk_capacity: Bytes(0),
            memory_limit: None,
            process_memory_limit: None,
            is_dev: false,
            dead_run_keys_min: store.dead_run_keys_min,
            slice_bytes: rangedb_mvcc::slices::SLICE_BYTES,
            memory_data: None,
            block_cache: None,
            write_buffer: None,
            write_buffer_total: None,
            background_jobs: engine.background_jobs,
            open_files_max: engine.open_files_max,
            read_threads: 0,
            query_threads: 0,
            raft_threads: store.raft_threads,
            raft_tick: Period(store.replica.tick),
            raft_retain: Bytes(store.replica.log_budget.retain_bytes),
            raft_retain_entries: store.replica.log_budget.retain_entries,
            raft_retain_total: None,
            comparison_interval: Period(Duration::from_secs(24 * 3600)),
            encryption: EncryptionSettings::default(),
            raft_log: RaftLogSettings::default(),
            snapshots: SnapshotSettings::default(),
            transport: TransportSettings::default(),
            async_threads: 0,
            log: LogSettings::default(),
        }
    }
}

/// Invalid settings. Each message is one line that says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSettings {
    #[error("no address of placement; give --placement HOST:PORT,…")]
    NoPlacement,
    #[error("--placement: {0}")]
    Placement(rangedb_service::grpc::InvalidAddress),
    #[error("--advertise: {0}")]
    Advertise(rangedb_service::grpc::InvalidAddress),
    #[error(
        "others cannot connect to {0}; set the address of this node with --advertise HOST:PORT"
    )]
    Unreachable(SocketAddr),
    #[error(
        "--locality: `{0}` is not KEY=VALUE with region, zone or rack, each once; write for example region=eu,zone=eu-1,rack=7"
    )]
    Locality(String),
    #[error("--engine: {0}")]
    Engine(String),
    #[error("{0}")]
    RaftLog(#[from] RaftLogSettingsError),
    #[error("{0}")]
    Snapshots(#[from] SnapshotSettingsError),
    #[error("{0}")]
    Memory(#[from] MemoryPlanError),
    #[error("setting `{name}` must be {bounds}")]
    Bounds { name: &'static str, bounds: &'static str },
}

/// The parts of a locality; empty if not set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Locality {
    pub region: String,
    pub zone: String,
    pub rack: String,
}

impl ProcessSettings for Settings {
    fn log(&self) -> &LogSettings {
        &self.log
    }

    fn async_threads(&self) -> usize {
        self.async_threads
    }
}

impl Settings {
    /// Checks what the types do not guarantee. An error names the first invalid setting, and what to write instead.
    pub fn check(&self) -> Result<(), InvalidSettings> {
        if self.placement.is_empty() {
            return Err(InvalidSettings::NoPlacement);
        }
        for address in &self.placement {
            rangedb_service::grpc::endpoint(address).map_err(InvalidSettings::Placement)?;
        }
        if let Some(address) = &self.advertise {
            rangedb_service::grpc::endpoint(address).map_err(InvalidSettings::Advertise)?;
        }
        self.locality()?;
        self.engine_kind()?;
        self.raft_log.check()?;
        self.snapshots.check()?;
        let memory = self.memory()?;
        let bounds = [
            ("raft_threads", (1..=64).contains(&self.raft_threads), "from 1 to 64"),
            ("read_threads", self.read_threads <= 256, "at most 256"),
            ("query_threads", self.query_threads <= 256, "at most 256"),
            ("background_jobs", (1..=64).contains(&self.background_jobs), "from 1 to 64"),
            ("open_files_max", self.open_files_max >= 64, "at least 64"),
            ("memory_data", self.memory_data.is_none_or(|it| it.0 >= 16 << 20), "at least 16MiB"),
            ("write_buffer", memory.write_buffer >= 1 << 20, "at least 1MiB"),
            (
                "write_buffer_total",
                memory.write_buffer_total >= memory.write_buffer,
                "at least as large as write_buffer",
            ),
            (
                "raft_tick",
                (Duration::from_millis(5)..=Duration::from_secs(10)).contains(&self.raft_tick.0),
                "from 5ms to 10s",
            ),
            (
                "sync_interval",
                (Duration::from_millis(1)..=Duration::from_secs(1)).contains(&self.sync_interval.0),
                "from 1ms to 1s",
            ),
            ("raft_retain_entries", self.raft_retain_entries > 0, "at least 1"),
            (
                "comparison_interval",
                self.comparison_interval.0.is_zero() || self.comparison_interval.0.as_secs() >= 1,
                "at least 1s, or 0s for no comparisons",
            ),
        ];
        match bounds.iter().find(|(_, holds, _)| !holds) {
            Some((name, _, bounds)) => Err(InvalidSettings::Bounds { name, bounds }),
            None => Ok(()),
        }
    }

    pub fn locality(&self) -> Result<Locality, InvalidSettings> {
        let mut locality = Locality::default();
        for part in self.locality.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let refused = || InvalidSettings::Locality(part.to_owned());
            let (key, value) = part.split_once('=').ok_or_else(refused)?;
            let slot = match key.trim() {
                "region" => &mut locality.region,
                "zone" => &mut locality.zone,
                "rack" => &mut locality.rack,
                _ => return Err(refused()),
            };
            if !slot.is_empty() || value.trim().is_empty() {
                return Err(refused());
            }
            value.trim().clone_into(slot);
        }
        Ok(locality)
    }

    pub fn engine_kind(&self) -> Result<EngineKind, InvalidSettings> {
        let refused = |error: &dyn std::error::Error| InvalidSettings::Engine(error.to_string());
        let kind = self.engine.parse::<EngineKind>().map_err(|error| refused(&error))?;
        if kind.is_available() { Ok(kind) } else { Err(refused(&EngineError::NotAvailable(kind))) }
    }

    /// The address at which others reach this node, which listens on `listening`.
    pub fn advertised(&self, listening: SocketAddr) -> Result<String, InvalidSettings> {
        match &self.advertise {
            Some(address) => Ok(address.clone()),
            None if listening.ip().is_unspecified() => Err(InvalidSettings::Unreachable(listening)),
            None => Ok(listening.to_string()),
        }
    }

    /// The memory shares of the parts.
    pub(crate) fn memory(&self) -> Result<MemoryPlan, InvalidSettings> {
        Ok(MemoryPlan::new(self, self.engine_kind()?)?)
    }

    pub(crate) fn engine_settings(&self, memory: &MemoryPlan) -> EngineSettings {
        EngineSettings {
            block_cache_bytes: memory.block_cache,
            write_buffer_bytes: memory.write_buffer,
            write_buffer_total_bytes: memory.write_buffer_total,
            background_jobs: self.background_jobs,
            open_files_max: self.open_files_max,
            is_cold: !self.tier.is_hot(),
            ..EngineSettings::default()
        }
    }

    pub(crate) fn store_settings(&self, memory: &MemoryPlan) -> StoreSettings {
        let mut settings = StoreSettings {
            raft_threads: self.raft_threads,
            dead_run_keys_min: self.dead_run_keys_min,
            fence_bytes: memory.fences as usize,
            apply_queue_bytes: memory.apply_queue,
            log_purge_bytes: self.raft_log.purge_threshold.0,
            inbox_bytes: memory.inbox / self.raft_threads as u64,
            ..Default::default()
        };
        settings.retain_total_bytes = self.retain_total_bytes();
        settings.retain_total_entries =
            memory.limit.percent(RETAINED_INDEX_PERCENT) / INDEX_ENTRY_BYTES;
        settings.replica.tick = self.raft_tick.0;
        settings.replica.sync_interval = self.deferred_sync_interval();
        settings.replica.log_budget.retain_bytes = self.raft_retain.0;
        settings.replica.log_budget.retain_entries = self.raft_retain_entries;
        settings
    }

    /// How long acknowledged writes may stay unsynced; `None`: not at all.
    pub(crate) fn deferred_sync_interval(&self) -> Option<Duration> {
        (self.sync == SyncMode::Interval).then_some(self.sync_interval.0)
    }

    fn retain_total_bytes(&self) -> u64 {
        let disk = match self.disk_capacity.0 {
            0 => rangedb_host::disk_space(&self.data_dir).unwrap_or_default().size_bytes,
            capacity => capacity,
        };
        self.raft_retain_total.map_or(disk / RETAIN_PARTS, |bytes| bytes.0)
    }

    pub(crate) fn query_threads(&self) -> usize {
        match self.query_threads {
            0 => (self.read_threads() / 2).max(1),
            threads => threads,
        }
    }

    pub(crate) fn read_threads(&self) -> usize {
        match self.read_threads {
            0 => rangedb_host::processors().max(2),
            threads => threads,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid_and_wrong_values_are_named() {
        let good = Settings::default();
        assert_eq!(good.check(), Ok(()));
        let refused = |bad: Settings, word: &str| {
            let message = bad.check().expect_err("refused").to_string();
            assert!(message.contains(word) && !message.contains('\n'), "{message}");
        };
        refused(Settings { placement: Vec::new(), ..good.clone() }, "--placement");
        refused(Settings { placement: vec!["nowhere".into()], ..good.clone() }, "--placement");
        refused(Settings { engine: "redb".into(), ..good.clone() }, "rocksdb");
        refused(Settings { locality: "planet=mars".into(), ..good.clone() }, "region");
        let sync_interval = Period(Duration::from_millis(1001));
        refused(Settings { sync_interval, ..good.clone() }, "sync_interval");
        refused(Settings { raft_threads: 0, ..good.clone() }, "raft_threads");
        refused(Settings { write_buffer: Some(Bytes(1)), ..good.clone() }, "write_buffer");
        let anywhere: SocketAddr = "0.0.0.0:1".parse().unwrap();
        assert!(good.advertised(anywhere).unwrap_err().to_string().contains("--advertise"));
    }

    #[test]
    fn localities_are_parsed() {
        let settings = Settings { locality: "region=eu, rack=7".into(), ..Settings::default() };
        let locality = settings.locality().unwrap();
        assert_eq!((&*locality.region, &*locality.zone, &*locality.rack), ("eu", "", "7"));
        for text in ["region", "region=", "region=a,region=b", "zone:1"] {
            let settings = Settings { locality: text.into(), ..Settings::default() };
            assert!(settings.locality().is_err(), "{text}");
        }
    }
}
