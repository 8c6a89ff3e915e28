//! The settings of a placement member.

use crate::consensus::Tuning;
use crate::consensus::engine::{Engine, NO_ROCKSDB};
use rangedb_service::data_dir::StorageFormat;
use rangedb_service::encryption::EncryptionSettings;
use rangedb_service::logging::LogSettings;
use rangedb_service::server::ProcessSettings;
use rangedb_service::settings::comma_list;
use rangedb_service::{Bytes, MemoryLimit, Period};
use rangedb_types::PlacementId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Settings of `rangedb-placement`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// This member's id; every member has its own.
    pub id: u64,
    pub data_dir: PathBuf,
    /// The engine of the database. A data folder keeps the one with which it was created.
    pub engine: Engine,
    /// The gRPC address for the other members, nodes and gateways.
    pub listen: String,
    /// The address of metrics and health.
    pub http_listen: String,
    /// All members of the quorum as `ID=HOST:PORT`, this one included. Empty: a single member.
    #[serde(deserialize_with = "comma_list")]
    pub peers: Vec<String>,
    /// The address at which others reach this member, if it differs from `listen`.
    pub advertise: Option<String>,
    /// The region of this member, named as in the `locality` of storage nodes. Only `leader_region` uses it.
    pub region: String,
    /// Folder with the certificates of this process. Switches on TLS, and callers must prove who they are.
    pub certs_dir: Option<PathBuf>,
    /// Permits addresses that other machines can reach without certificates.
    pub insecure: bool,
    /// With TLS, a cluster without users and API keys gets an administrator of this name, who needs a client certificate.
    pub first_admin: Option<String>,
    pub heartbeat_interval: Period,
    pub election_timeout_min: Period,
    pub election_timeout_max: Period,
    /// The limit for the resident memory of the process. The default is an eighth of the memory of the machine or
    /// container.
    pub memory_limit: Option<Bytes>,
    /// Threads that serve the network; 0 means three quarters of the processors.
    pub async_threads: usize,
    pub encryption: EncryptionSettings,
    pub log: LogSettings,
    /// Not a setting of files or flags.
    #[serde(skip)]
    pub deployment: Deployment,
    /// A snapshot is built after this many log entries, and twice as many are kept. Not a setting of files or flags.
    #[serde(skip)]
    pub entries_per_snapshot: Option<u64>,
}

/// How a cluster was set up. Except in a `Cluster`, ranges need no more replicas than there are nodes while
/// `replication_factor` has its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Deployment {
    #[default]
    Cluster,
    /// `rangedb-cli server` with the only member of placement.
    SingleServer,
    /// `rangedb-cli dev`: the whole cluster is one process, and its data folders are only ever copied together.
    Dev,
}

impl Default for Settings {
    fn default() -> Self {
        let tuning = Tuning::default();
        Self {
            id: 1,
            data_dir: PathBuf::from("data/placement"),
            engine: Engine::default(),
            listen: "127.0.0.1:8281".to_owned(),
            http_listen: "127.0.0.1:8280".to_owned(),
            peers: Vec::new(),
            advertise: None,
            region: String::new(),
            certs_dir: None,
            insecure: false,
            first_admin: None,
            heartbeat_interval: Period(tuning.heartbeat),
            election_timeout_min: Period(tuning.election_timeout_min),
            election_timeout_max: Period(tuning.election_timeout_max),
            memory_limit: None,
            async_threads: 0,
            encryption: EncryptionSettings::default(),
            log: LogSettings::default(),
            deployment: Deployment::Cluster,
            entries_per_snapshot: None,
        }
    }
}

/// Settings that contradict each other, in one line that says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSettings {
    #[error("--id must be at least 1")]
    NoId,
    #[error("{}", NO_ROCKSDB)]
    NoRocksDb,
    #[error("`{0}` in --peers is not ID=HOST:PORT; write for example 1=127.0.0.1:8281,2=…,3=…")]
    Peer(String),
    #[error("--peers names member {0} twice; every member has its own id")]
    PeerTwice(PlacementId),
    #[error(
        "others cannot connect to {0}; set the address of this member with --advertise HOST:PORT"
    )]
    Unreachable(String),
    #[error("first_admin: `{0}` is not a name; use 1 to 64 letters, digits and . _ - @")]
    FirstAdmin(String),
    #[error("--advertise: {0}")]
    Advertise(#[from] rangedb_service::grpc::InvalidAddress),
    #[error(transparent)]
    Memory(#[from] rangedb_service::memory::TooSmall),
}

/// Without `memory_limit`, a member uses the machine's memory divided by this number.
const MACHINE_PARTS: u64 = 8;

impl ProcessSettings for Settings {
    fn log(&self) -> &LogSettings {
        &self.log
    }

    fn async_threads(&self) -> usize {
        self.async_threads
    }
}

impl Settings {
    pub(crate) fn memory_limit(&self) -> Result<MemoryLimit, InvalidSettings> {
        Ok(MemoryLimit::resolve(self.memory_limit, MACHINE_PARTS)?)
    }

    pub(crate) fn member_id(&self) -> Result<PlacementId, InvalidSettings> {
        if self.id == 0 { Err(InvalidSettings::NoId) } else { Ok(PlacementId(self.id)) }
    }

    pub(crate) fn first_admin(&self) -> Result<Option<String>, InvalidSettings> {
        match self.first_admin.clone() {
            Some(name) if !rangedb_auth::is_valid_name(&name) => {
                Err(InvalidSettings::FirstAdmin(name))
            }
            name => Ok(name),
        }
    }

    pub(crate) fn storage_format(&self) -> Result<StorageFormat, InvalidSettings> {
        if !self.engine.is_built_in() {
            return Err(InvalidSettings::NoRocksDb);
        }
        Ok(self.engine.format(&self.encryption))
    }

    pub(crate) fn tuning(&self) -> Tuning {
        let (default, entries) = (Tuning::default(), self.entries_per_snapshot);
        Tuning {
            heartbeat: Duration::from(self.heartbeat_interval),
            election_timeout_min: Duration::from(self.election_timeout_min),
            election_timeout_max: Duration::from(self.election_timeout_max),
            entries_per_snapshot: entries.unwrap_or(default.entries_per_snapshot),
            entries_kept: entries.map_or(default.entries_kept, |entries| 2 * entries),
        }
    }

    /// The members in `--peers`.
    pub(crate) fn peer_map(&self) -> Result<BTreeMap<PlacementId, String>, InvalidSettings> {
        let mut peers = BTreeMap::new();
        for peer in &self.peers {
            let parts = peer.split_once('=');
            let id = parts.and_then(|(id, _)| id.trim().parse::<u64>().ok()).filter(|id| *id > 0);
            let (Some(id), Some((_, address))) = (id, parts) else {
                return Err(InvalidSettings::Peer(peer.clone()));
            };
            if rangedb_service::grpc::endpoint(address.trim()).is_err() {
                return Err(InvalidSettings::Peer(peer.clone()));
            }
            if peers.insert(PlacementId(id), address.trim().to_owned()).is_some() {
                return Err(InvalidSettings::PeerTwice(PlacementId(id)));
            }
        }
        Ok(peers)
    }

    /// The address at which others reach this member; `listening` is the one it listens on.
    pub(crate) fn advertised(
        &self,
        own_in_peers: Option<&String>,
        listening: SocketAddr,
    ) -> Result<String, InvalidSettings> {
        if let Some(address) = &self.advertise {
            rangedb_service::grpc::endpoint(address)?;
            return Ok(address.clone());
        }
        match own_in_peers {
            Some(address) => Ok(address.clone()),
            None if listening.ip().is_unspecified() => {
                Err(InvalidSettings::Unreachable(listening.to_string()))
            }
            None => Ok(listening.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_peers(peers: &[&str]) -> Settings {
        Settings {
            peers: peers.iter().map(|peer| (*peer).to_owned()).collect(),
            ..Settings::default()
        }
    }

    #[test]
    fn peers_are_ids_and_addresses() {
        let peers = with_peers(&["1=127.0.0.1:8281", "2=other:8281"]).peer_map().unwrap();
        assert_eq!(peers[&PlacementId(2)], "other:8281");
        for bad in ["127.0.0.1:8281", "0=a:1", "x=a:1", "1=", "1=a", "1=a:b"] {
            let error = with_peers(&[bad]).peer_map().unwrap_err();
            assert!(error.to_string().contains(bad), "{error}");
        }
        let twice = with_peers(&["1=a:1", "1=b:1"]).peer_map();
        assert_eq!(twice, Err(InvalidSettings::PeerTwice(PlacementId(1))));
    }

    #[test]
    fn the_advertised_address_is_one_that_others_can_reach() {
        let settings = Settings::default();
        let listening = "127.0.0.1:999".parse().unwrap();
        assert_eq!(settings.advertised(None, listening).unwrap(), "127.0.0.1:999");
        assert_eq!(settings.advertised(Some(&"p:1".to_owned()), listening).unwrap(), "p:1");
        let everywhere = "0.0.0.0:999".parse().unwrap();
        let error = settings.advertised(None, everywhere).unwrap_err();
        assert!(error.to_string().contains("--advertise"));
        let settings = Settings { advertise: Some("public:1".to_owned()), ..settings };
        assert_eq!(settings.advertised(None, everywhere).unwrap(), "public:1");
    }
}
