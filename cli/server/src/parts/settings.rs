//! The flags and settings that `server` and `dev` pass on to their parts.

use crate::error::ServerError;
use rangedb_service::encryption::{EncryptionSettings, SuppliedKeys};
use serde::{Deserialize, Serialize};
use std::path::Path;

/// The engine of all parts of a process.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
#[value(rename_all = "lower")]
pub enum SharedEngine {
    RocksDb,
    BTree,
    Memory,
}

impl SharedEngine {
    /// Overrides the settings of the parts. Placement's state is in memory with either of its engines.
    pub fn apply(
        self,
        placement: &mut rangedb_placement::Settings,
        node: &mut rangedb_storage_node::Settings,
    ) {
        let (of_placement, of_node) = match self {
            Self::RocksDb => (rangedb_placement::Engine::RocksDb, "rocksdb"),
            Self::BTree => (rangedb_placement::Engine::BTree, "btree"),
            Self::Memory => (rangedb_placement::Engine::BTree, "memory"),
        };
        (placement.engine, node.engine) = (of_placement, of_node.to_owned());
    }
}

/// Overrides the settings of the parts, if encryption is on. The master keys are read once here, so that a process
/// without them ends before it creates a folder or meets other servers.
pub fn share_encryption(
    shared: &EncryptionSettings,
    data_dir: &Path,
    parts: [&mut EncryptionSettings; 2],
) -> Result<(), ServerError> {
    let keys =
        SuppliedKeys::read(shared, data_dir).map_err(|it| ServerError::Other(it.to_string()))?;
    if keys.is_some() {
        parts.into_iter().for_each(|part| part.clone_from(shared));
    }
    Ok(())
}

// The flags that are settings under `gateway`.
#[derive(Debug, clap::Args, Serialize)]
pub struct GatewayArguments {
    /// Let pages from these origins use REST, for example http://localhost:5173 [default: none]
    #[arg(long, value_name = "ORIGIN,…", value_delimiter = ',')]
    cors_origins: Vec<String>,

    /// Let browsers use these host names without TLS [default: only localhost and IP addresses]
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    http_hosts: Vec<String>,

    #[command(flatten)]
    #[serde(flatten)]
    etcd: rangedb_gateway::EtcdArgs,
}
