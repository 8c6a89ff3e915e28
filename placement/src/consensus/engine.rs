//! The engines in which a member can store its database.

use rangedb_service::data_dir::StorageFormat;
use rangedb_service::encryption::EncryptionSettings;
use serde::{Deserialize, Serialize};
use std::fmt;

pub(crate) const NO_ROCKSDB: &str = "this program was built without RocksDB; use --engine btree with a folder of that engine or an empty one, or build it with the feature `rocksdb`";

/// The setting `engine`. The members of a quorum may differ in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
#[value(rename_all = "lower")]
pub enum Engine {
    #[default]
    RocksDb,
    BTree,
}

impl Engine {
    /// The file in the folder of the database by which an existing one is recognised.
    pub(crate) const fn marker_file(self) -> &'static str {
        match self {
            Self::RocksDb => "CURRENT",
            Self::BTree => "tables.btree",
        }
    }

    /// What a data folder records of it, and of its encryption.
    pub(crate) fn format(self, encryption: &EncryptionSettings) -> StorageFormat {
        StorageFormat { engine: self.to_string(), is_encrypted: encryption.is_on() }
    }

    /// False for RocksDB in a program without the feature `rocksdb`.
    pub const fn is_built_in(self) -> bool {
        cfg!(feature = "rocksdb") || matches!(self, Self::BTree)
    }
}

impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RocksDb => "rocksdb",
            Self::BTree => "btree",
        })
    }
}
