//! The data folder of a process.
//!
//! Its lock (`LOCK`) and identity file (`RANGEDB`) are checked before anything else is opened.
//!
//! Invariants:
//! * Only one process at a time uses a folder.
//! * The kind, the store id and the engine never change, nor do the cluster id and the node id once they are set.
//! * The identity file is synced and replaced atomically, so that a crash leaves the old or the new one.
//! * Other users of the machine cannot read the folder.

mod error;
mod files;
mod identity;
mod permissions;
mod storage;

pub use error::DataDirError;
pub use files::FolderFiles;
pub use identity::{HALF_MIGRATED, needs_migration};
pub use storage::StorageFormat;

use crate::encryption::{FolderKeys, Keyring, SuppliedKeys};
use identity::Identity;
use parking_lot::Mutex;
use rangedb_types::{ClusterId, ClusterLevels, FeatureGate, NodeId, SupportedLevels};
use std::fs::{File, OpenOptions, TryLockError};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The process that holds the lock of this file owns the folder. The content has no meaning.
pub const LOCK_FILE: &str = "LOCK";
/// Contains the identity of the folder.
pub const IDENTITY_FILE: &str = "RANGEDB";

/// An open data folder. Dropping it releases the lock.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    /// Never locked while the disk is written, because tasks read it.
    identity: Mutex<Identity>,
    /// Held while the identity is changed.
    changing: std::sync::Mutex<()>,
    levels: FeatureGate,
    /// Holds the lock. The operating system releases it when the process ends, in whatever way.
    lock: Arc<File>,
    keys: Option<Arc<FolderKeys>>,
}

impl DataDir {
    /// Opens the folder, and creates it if necessary. `kind` is "placement" or "storage-node".
    pub fn open(path: impl AsRef<Path>, kind: &str) -> Result<Self, DataDirError> {
        Self::open_with(path.as_ref(), kind, None, SupportedLevels::THIS_RELEASE)
    }

    /// Opens the folder of a server that stores its data in this way. A new folder records it.
    pub fn open_for(
        path: impl AsRef<Path>,
        kind: &str,
        storage: &StorageFormat,
        supported: SupportedLevels,
    ) -> Result<Self, DataDirError> {
        Self::open_with(path.as_ref(), kind, Some(storage), supported)
    }

    fn open_with(
        path: &Path,
        kind: &str,
        storage: Option<&StorageFormat>,
        supported: SupportedLevels,
    ) -> Result<Self, DataDirError> {
        let path = path.to_owned();
        permissions::create(&path).map_err(|error| DataDirError::from_io(&path, error))?;
        // Checked before the lock file is created, so that a folder that is refused is not changed.
        if !path.join(IDENTITY_FILE).exists() && identity::has_content(&path, &[])? {
            return Err(DataDirError::Foreign { path });
        }
        if needs_migration(&path) {
            return Err(DataDirError::NeedsMigration { path });
        }
        let lock = lock(&path)?;
        permissions::restrict(&path);
        let identity = identity::read(&path, kind, supported)?
            .unwrap_or_else(|| storage.cloned().unwrap_or_default().new_identity(kind));
        storage.map_or(Ok(()), |storage| storage.check(&path, &identity))?;
        // The identity is written at every start, even if it is unchanged: a full or read-only disk is then detected
        // before the process serves requests.
        identity::write(&path, &identity)?;
        if !identity.encrypted {
            crate::recent_log::persist_in(&path, None);
        }
        let levels = FeatureGate::new(supported, identity.levels);
        let (identity, changing) = (Mutex::new(identity), std::sync::Mutex::default());
        Ok(Self { path, identity, changing, levels, lock: Arc::new(lock), keys: None })
    }

    /// Unwraps the data keys of an encrypted folder, or makes those of a new one. An encrypted folder cannot be used
    /// without this step. Blocks on the disk.
    pub fn unlock(mut self, supplied: Option<SuppliedKeys>) -> Result<Self, DataDirError> {
        let is_encrypted = self.identity.lock().encrypted;
        if is_encrypted != supplied.is_some() {
            return Err(DataDirError::OtherEncryption { path: self.path, is_encrypted });
        }
        if let Some(supplied) = supplied {
            // A first start may have been interrupted between the identity and the data keys.
            let is_empty = !identity::has_content(&self.path, &[IDENTITY_FILE, "KEYS.next"])?;
            let keys = FolderKeys::open(&self.path, &self.lock, supplied, is_empty)?;
            keys.update_key_check();
            crate::recent_log::persist_in(&self.path, Some(keys.keyring()));
            self.keys = Some(Arc::new(keys));
        }
        Ok(self)
    }

    /// `None` if the folder is not encrypted.
    ///
    /// # Panics
    /// The folder is encrypted, and was not [unlocked](Self::unlock).
    pub fn keys(&self) -> Option<&Arc<FolderKeys>> {
        assert_eq!(self.keys.is_some(), self.identity.lock().encrypted, "the folder is unlocked");
        self.keys.as_ref()
    }

    /// What encrypts the folder's data; as [`Self::keys`].
    pub fn keyring(&self) -> Option<&Keyring> {
        self.keys().map(|keys| keys.keyring())
    }

    /// The small files that may contain keys of users.
    pub fn files(&self) -> FolderFiles {
        FolderFiles::new(&self.path, self.keyring())
    }

    /// The path of the folder.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The path of a file or folder in it.
    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Creates a folder in it, if necessary, that only the owner can access. Blocks on the disk.
    pub fn private_dir(&self, name: &str) -> Result<PathBuf, DataDirError> {
        let path = self.path.join(name);
        permissions::create(&path).map_err(|error| DataDirError::from_io(&path, error))?;
        permissions::restrict(&path);
        Ok(path)
    }

    /// The random 128-bit id of this store. It was chosen when the folder was created and never changes.
    pub fn store_id(&self) -> u128 {
        self.identity.lock().store_id
    }

    /// The engine and the encryption that the folder has recorded.
    pub fn storage(&self) -> StorageFormat {
        StorageFormat::of(&self.identity.lock())
    }

    /// The feature levels of the cluster that are stored in this folder. The gate follows later changes.
    pub const fn levels(&self) -> &FeatureGate {
        &self.levels
    }

    /// Stores the cluster's feature levels durably, and only then raises [`Self::levels`]. Levels never decrease.
    /// Blocks on the disk.
    pub fn persist_levels(&self, levels: ClusterLevels) -> Result<(), DataDirError> {
        let refused = |source| DataDirError::Level { path: self.path.clone(), source };
        self.levels.supported().check(levels.target).map_err(refused)?;
        self.change(|identity| {
            identity.levels = identity.levels.at_least(levels);
            Ok(())
        })?;
        self.levels.raise(levels);
        Ok(())
    }

    /// The cluster that the folder belongs to, if it has joined one.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.identity.lock().cluster_id
    }

    /// Binds the folder durably to a cluster. Idempotent.
    pub fn set_cluster_id(&self, id: ClusterId) -> Result<(), DataDirError> {
        self.change(|identity| match *identity.cluster_id.get_or_insert(id) {
            found if found == id => Ok(()),
            found => Err(DataDirError::OtherCluster { path: self.path.clone(), found, wanted: id }),
        })
    }

    /// The node that the folder belongs to, once placement has assigned an id.
    pub fn node_id(&self) -> Option<NodeId> {
        self.identity.lock().node_id.map(NodeId)
    }

    /// Binds the folder durably to a node. Idempotent.
    pub fn set_node_id(&self, id: NodeId) -> Result<(), DataDirError> {
        let wanted = id.get();
        self.change(|identity| match *identity.node_id.get_or_insert(wanted) {
            found if found == wanted => Ok(()),
            found => Err(DataDirError::OtherNode { path: self.path.clone(), found, wanted }),
        })
    }

    /// Changes the identity, first on disk, then in memory. Blocks on the disk.
    fn change(
        &self,
        edit: impl FnOnce(&mut Identity) -> Result<(), DataDirError>,
    ) -> Result<(), DataDirError> {
        let _one_at_a_time =
            self.changing.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let current = self.identity.lock().clone();
        let mut next = current.clone();
        edit(&mut next)?;
        if next != current {
            identity::write(&self.path, &next)?;
            *self.identity.lock() = next;
        }
        Ok(())
    }
}

fn lock(path: &Path) -> Result<File, DataDirError> {
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(permissions::FILE_MODE)
        .open(path.join(LOCK_FILE))
        .map_err(|error| DataDirError::from_io(path, error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(DataDirError::InUse { path: path.to_owned() }),
        Err(TryLockError::Error(error)) => Err(DataDirError::from_io(path, error)),
    }
}

#[cfg(test)]
mod tests;
