//! Settings of `dev`. Those of the components are nested.

use crate::parts::settings::SharedEngine;
use rangedb_service::Bytes;
use rangedb_service::encryption::EncryptionSettings;
use rangedb_service::logging::LogSettings;
use rangedb_service::server::ProcessSettings;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// All settings. `dev` sets the addresses, data folders and log settings of the components itself and ignores values
/// for them.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    pub data_dir: PathBuf,
    /// Overrides `placement.engine` and `storage_node.engine`.
    pub engine: Option<SharedEngine>,
    pub nodes: Option<u32>,
    pub listen: String,
    pub http_listen: String,
    /// Permits addresses that other machines can reach.
    pub insecure: bool,
    /// Maximum resident memory of the process with all components. The default is half of the memory of the machine or
    /// its container.
    pub memory_limit: Option<Bytes>,
    /// If it names keys, it overrides `placement.encryption` and `storage_node.encryption`.
    pub encryption: EncryptionSettings,
    pub log: LogSettings,
    pub placement: rangedb_placement::Settings,
    pub storage_node: rangedb_storage_node::Settings,
    pub gateway: rangedb_gateway::Settings,
}

impl ProcessSettings for Settings {
    fn log(&self) -> &LogSettings {
        &self.log
    }

    fn async_threads(&self) -> usize {
        std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("data"),
            engine: None,
            nodes: None,
            listen: "127.0.0.1:8081".to_owned(),
            http_listen: "127.0.0.1:8080".to_owned(),
            insecure: false,
            memory_limit: None,
            encryption: EncryptionSettings::default(),
            log: LogSettings::default(),
            placement: rangedb_placement::Settings::default(),
            storage_node: rangedb_storage_node::Settings::default(),
            gateway: rangedb_gateway::Settings::default(),
        }
    }
}
