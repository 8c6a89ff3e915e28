//! How the data of a folder is stored: which settings a folder keeps for life, and which need format 2.

use super::identity::Identity;
use super::{DataDirError, IDENTITY_FILE};
use rangedb_types::FeatureLevel;
use std::path::Path;

/// The newest format of a data folder. Releases of feature level 1 refuse it.
pub const FORMAT_VERSION: u32 = 2;
/// The engine of a folder that names none.
const DEFAULT_ENGINE: &str = "rocksdb";

/// The settings of a process that decide how its data is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorageFormat {
    /// As in `--engine`. It never changes.
    pub engine: String,
    /// It never changes.
    pub is_encrypted: bool,
    /// The Raft log is not synced before every acknowledgement. It may change at any start, but the format stays 2.
    pub has_interval_sync: bool,
}

impl Default for StorageFormat {
    fn default() -> Self {
        Self { engine: DEFAULT_ENGINE.to_owned(), is_encrypted: false, has_interval_sync: false }
    }
}

impl StorageFormat {
    /// Checks the folder without locking or changing it. A folder that has no identity, or one that cannot be read,
    /// passes: opening it names the cause. Blocks on the disk.
    pub fn check_folder(&self, path: &Path, kind: &str) -> Result<(), DataDirError> {
        let bytes = std::fs::read(path.join(IDENTITY_FILE)).unwrap_or_default();
        match serde_json::from_slice::<Identity>(&bytes) {
            Ok(mut identity) if identity.kind == kind => self.apply(path, &mut identity),
            _ => Ok(()),
        }
    }

    pub(super) fn of(identity: &Identity) -> Self {
        let engine = identity.engine.as_deref().unwrap_or(DEFAULT_ENGINE).to_owned();
        Self { engine, is_encrypted: identity.encrypted, has_interval_sync: false }
    }

    pub(super) fn new_identity(&self, kind: &str) -> Identity {
        let mut identity = Identity::new(kind, self.format_version());
        identity.engine = (self.engine != DEFAULT_ENGINE).then(|| self.engine.clone());
        identity.encrypted = self.is_encrypted;
        identity
    }

    /// Compares an existing folder with the settings, and raises its format if they need it.
    pub(super) fn apply(&self, path: &Path, identity: &mut Identity) -> Result<(), DataDirError> {
        let (path, stored) = (path.to_owned(), Self::of(identity));
        if stored.engine != self.engine {
            let (found, wanted) = (stored.engine, self.engine.clone());
            return Err(DataDirError::OtherEngine { path, found, wanted });
        }
        if stored.is_encrypted != self.is_encrypted {
            return Err(DataDirError::OtherEncryption { path, is_encrypted: stored.is_encrypted });
        }
        if identity.format_version < self.format_version() {
            // Such a cluster can still go back to a release that would refuse the folder.
            if identity.cluster_id.is_some() && identity.levels.active < FeatureLevel::SECOND {
                return Err(DataDirError::NeedsSecondLevel { path });
            }
            identity.format_version = self.format_version();
        }
        Ok(())
    }

    fn format_version(&self) -> u32 {
        if *self == Self::default() { 1 } else { FORMAT_VERSION }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DataDir;
    use rangedb_types::{ClusterLevels, SupportedLevels};

    fn open(path: &Path, storage: &StorageFormat) -> Result<DataDir, DataDirError> {
        DataDir::open_for(path, "storage-node", storage, SupportedLevels::THIS_RELEASE)
    }

    #[test]
    fn a_folder_keeps_its_engine_and_encryption_and_only_the_defaults_have_format_1() {
        let formats = [
            StorageFormat::default(),
            StorageFormat { engine: "btree".into(), ..StorageFormat::default() },
            StorageFormat { engine: "memory".into(), ..StorageFormat::default() },
            StorageFormat { is_encrypted: true, ..StorageFormat::default() },
        ];
        for (index, first) in formats.iter().enumerate() {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path();
            assert_eq!(open(path, first).unwrap().needs_second_level(), index > 0);
            let identity = std::fs::read_to_string(path.join(IDENTITY_FILE)).unwrap();
            assert_eq!(identity.contains("engine") || identity.contains("encrypted"), index > 0);
            assert_eq!(DataDir::open(path, "storage-node", 1).is_ok(), index == 0);
            for other in &formats {
                assert_eq!(other.check_folder(path, "storage-node").is_ok(), other == first);
                assert_eq!(open(path, other).is_ok(), other == first);
            }
            assert_eq!(std::fs::read_to_string(path.join(IDENTITY_FILE)).unwrap(), identity);
        }
    }

    #[test]
    fn interval_sync_raises_the_format_only_at_the_second_level() {
        let folder = tempfile::tempdir().unwrap();
        let (path, always) = (folder.path(), StorageFormat::default());
        let interval = StorageFormat { has_interval_sync: true, ..StorageFormat::default() };
        let cluster_id = format!("{:032x}", 7).parse().unwrap();
        open(path, &always).unwrap().set_cluster_id(cluster_id).unwrap();
        assert!(matches!(open(path, &interval), Err(DataDirError::NeedsSecondLevel { .. })));
        let levels = ClusterLevels { target: FeatureLevel::SECOND, active: FeatureLevel::SECOND };
        open(path, &always).unwrap().persist_levels(levels).unwrap();
        assert_eq!(open(path, &always).unwrap().format_version(), 1);
        assert_eq!(open(path, &interval).unwrap().format_version(), 2);
        assert_eq!(open(path, &always).unwrap().format_version(), 2);
    }
}
