//! The setting `engine` of `server` and `dev`. Owns: what it means for placement and for storage nodes.

use serde::{Deserialize, Serialize};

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
