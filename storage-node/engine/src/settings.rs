//! The kinds of engines and their settings.

use rangedb_encryption::Keyring;

/// The kind of an engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase", parse_err_ty = UnknownEngine, parse_err_fn = unknown_engine)]
pub enum EngineKind {
    #[default]
    RocksDb,
    BTree,
    Memory,
}

impl EngineKind {
    pub const ALL: [Self; 3] = [Self::RocksDb, Self::BTree, Self::Memory];

    /// False for RocksDB in a program that was built without it.
    pub const fn is_available(self) -> bool {
        cfg!(feature = "rocksdb") || !matches!(self, Self::RocksDb)
    }
}

/// An unknown engine name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown engine `{0}`; choose rocksdb, btree or memory")]
pub struct UnknownEngine(String);

fn unknown_engine(name: &str) -> UnknownEngine {
    UnknownEngine(name.to_owned())
}

/// The settings of an engine. Only `keyring` changes the format on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineSettings {
    /// The size of the caches. RocksDB: a quarter for the newest versions of keys, the rest for blocks, indexes and
    /// filters. The memory engine keeps all its data in it. The other numbers apply only to RocksDB.
    pub block_cache_bytes: u64,
    /// The size at which the in-memory table of one family is flushed.
    pub write_buffer_bytes: u64,
    /// The total size of the in-memory tables of all families.
    pub write_buffer_total_bytes: u64,
    /// The number of threads for flushes and compactions.
    pub background_jobs: u32,
    /// The maximum number of open files.
    pub open_files_max: u32,
    /// RocksDB saves space at the cost of slower reads and compactions.
    pub is_cold: bool,
    /// Encrypts the files. An engine must always be opened with the data keys that it was created with.
    pub keyring: Option<Keyring>,
}

#[cfg(feature = "rocksdb")]
impl EngineSettings {
    pub(crate) const fn version_cache_bytes(&self) -> u64 {
        self.block_cache_bytes / 4
    }
}

impl Default for EngineSettings {
    fn default() -> Self {
        Self {
            block_cache_bytes: 256 << 20,
            write_buffer_bytes: 32 << 20,
            write_buffer_total_bytes: 256 << 20,
            background_jobs: 2,
            open_files_max: 1024,
            is_cold: false,
            keyring: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        for kind in EngineKind::ALL {
            assert_eq!(kind.to_string().parse(), Ok(kind));
        }
        assert!("redb".parse::<EngineKind>().is_err());
    }
}
