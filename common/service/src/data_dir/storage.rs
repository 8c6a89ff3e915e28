//! How the data of a folder is stored: the settings that a folder keeps for life.

use super::identity::Identity;
use super::{DataDirError, IDENTITY_FILE, needs_migration};
use std::path::Path;

/// The engine of a folder that names none.
const DEFAULT_ENGINE: &str = "rocksdb";

/// The settings of a process that decide how its data is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorageFormat {
    /// As in `--engine`. It never changes.
    pub engine: String,
    /// It never changes.
    pub is_encrypted: bool,
}

impl Default for StorageFormat {
    fn default() -> Self {
        Self { engine: DEFAULT_ENGINE.to_owned(), is_encrypted: false }
    }
}

impl StorageFormat {
    /// Checks the folder without locking or changing it. A folder that has no identity, or one that cannot be read,
    /// passes: opening it names the cause. Blocks on the disk.
    pub fn check_folder(&self, path: &Path, kind: &str) -> Result<(), DataDirError> {
        let bytes = std::fs::read(path.join(IDENTITY_FILE)).unwrap_or_default();
        if let Ok(identity) = serde_json::from_slice::<Identity>(&bytes)
            && identity.kind == kind
        {
            self.check(path, &identity)?;
        }
        if needs_migration(path) {
            return Err(DataDirError::NeedsMigration { path: path.to_owned() });
        }
        Ok(())
    }

    pub(super) fn of(identity: &Identity) -> Self {
        let engine = identity.engine.as_deref().unwrap_or(DEFAULT_ENGINE).to_owned();
        Self { engine, is_encrypted: identity.encrypted }
    }

    pub(super) fn new_identity(&self, kind: &str) -> Identity {
        let mut identity = Identity::new(kind);
        identity.engine = (self.engine != DEFAULT_ENGINE).then(|| self.engine.clone());
        identity.encrypted = self.is_encrypted;
        identity
    }

    /// Compares an existing folder with the settings.
    pub(super) fn check(&self, path: &Path, identity: &Identity) -> Result<(), DataDirError> {
        let (path, stored) = (path.to_owned(), Self::of(identity));
        if stored.engine != self.engine {
            let (found, wanted) = (stored.engine, self.engine.clone());
            return Err(DataDirError::OtherEngine { path, found, wanted });
        }
        if stored.is_encrypted != self.is_encrypted {
            return Err(DataDirError::OtherEncryption { path, is_encrypted: stored.is_encrypted });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DataDir;
    use rangedb_types::SupportedLevels;

    fn open(path: &Path, storage: &StorageFormat) -> Result<DataDir, DataDirError> {
        DataDir::open_for(path, "storage-node", storage, SupportedLevels::THIS_RELEASE)
    }

    #[test]
    fn a_folder_keeps_its_engine_and_encryption() {
        let formats = [
            StorageFormat::default(),
            StorageFormat { engine: "btree".into(), ..StorageFormat::default() },
            StorageFormat { engine: "memory".into(), ..StorageFormat::default() },
            StorageFormat { is_encrypted: true, ..StorageFormat::default() },
        ];
        for (index, first) in formats.iter().enumerate() {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path();
            open(path, first).unwrap();
            let identity = std::fs::read_to_string(path.join(IDENTITY_FILE)).unwrap();
            assert_eq!(identity.contains("engine") || identity.contains("encrypted"), index > 0);
            for other in &formats {
                assert_eq!(other.check_folder(path, "storage-node").is_ok(), other == first);
                assert_eq!(open(path, other).is_ok(), other == first);
            }
            assert_eq!(std::fs::read_to_string(path.join(IDENTITY_FILE)).unwrap(), identity);
        }
    }
}
