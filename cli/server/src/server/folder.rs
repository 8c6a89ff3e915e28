//! The data folder of `server`: one folder for each part that has data, and the server's place in its cluster.

use super::role::Membership;
use crate::error::ServerError;
use rangedb_service::atomic_file::replace_json;
use rangedb_service::data_dir::{DataDirError, IDENTITY_FILE, needs_migration};
use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

pub const PLACEMENT_DIR: &str = "placement";
pub const NODE_DIR: &str = "storage-node";
/// The folder of the last member that this server had before its present one.
pub const FORMER_PLACEMENT_DIR: &str = "placement-removed";
/// Exists until the present member has caught up. Meanwhile the former one may have the only state on this server.
const CATCHING_UP_FILE: &str = "placement-catching-up";
const MEMBERSHIP_FILE: &str = "server.json";
const LOCK_FILE: &str = "server.lock";
/// The file that marks a data folder, for each program.
const MARKS: [(&str, &str); 3] = [
    (LOCK_FILE, "`rangedb-cli server`"),
    ("dev.lock", "`rangedb-cli dev`"),
    (IDENTITY_FILE, "a separate storage node or placement member"),
];

/// A data folder that this process has locked.
pub struct ServerFolder {
    pub path: PathBuf,
    _lock: File,
}

impl ServerFolder {
    pub fn open(path: PathBuf) -> Result<Self, ServerError> {
        // The folder is refused as a whole, before any part changes a file. That of a former member may be older.
        if needs_migration(&path.join(NODE_DIR)) {
            return Err(ServerError::Other(DataDirError::NeedsMigration { path }.to_string()));
        }
        let folder = Self { _lock: lock(&path, LOCK_FILE)?, path };
        super::recovered::complete(&folder)?;
        Ok(folder)
    }

    pub fn has_member_data(&self) -> bool {
        has_member_data(&self.path)
    }

    /// The member whose data the folder has, whether it still has a seat or not.
    pub fn member_id(&self) -> Option<u64> {
        self.member_identity()?.get("node_id")?.as_u64()
    }

    /// As [`Self::member_id`], if that member has recorded a cluster.
    pub fn bound_member_id(&self) -> Option<u64> {
        let identity = self.member_identity().filter(|it| !it["cluster_id"].is_null())?;
        identity.get("node_id")?.as_u64()
    }

    fn member_identity(&self) -> Option<serde_json::Value> {
        let identity = std::fs::read(self.path.join(PLACEMENT_DIR).join(IDENTITY_FILE)).ok()?;
        serde_json::from_slice(&identity).ok()
    }

    /// Makes room for a new member. The last member that has caught up is kept, for a recovery.
    pub fn set_member_data_aside(&self) -> Result<(), ServerError> {
        let (from, to) = (self.path.join(PLACEMENT_DIR), self.path.join(FORMER_PLACEMENT_DIR));
        let mark = self.path.join(CATCHING_UP_FILE);
        let set_aside = || {
            if self.has_member_data() {
                match (to.exists(), mark.exists()) {
                    (true, true) => return std::fs::remove_dir_all(&from),
                    (true, false) => std::fs::remove_dir_all(&to)?,
                    (false, _) => {}
                }
                std::fs::rename(&from, &to)?;
            }
            // The rename is durable before the mark is, which would let the next call delete the wrong folder.
            File::open(&self.path)?.sync_all()?;
            File::create(&mark).and_then(|_| File::open(&self.path)?.sync_all())
        };
        set_aside().map_err(|error| {
            ServerError::Other(format!(
                "cannot rename {} to {}: {error}",
                from.display(),
                to.display()
            ))
        })
    }

    /// Records that the present member has placement's state.
    pub fn mark_member_caught_up(&self) -> std::io::Result<()> {
        match std::fs::remove_file(self.path.join(CATCHING_UP_FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// The newest generation of placement that the storage node has seen.
    pub fn placement_generation(&self) -> u64 {
        rangedb_storage_node::control::recovery::generation::load(&self.path.join(NODE_DIR))
    }

    /// `None` until the server belongs to a cluster.
    pub fn membership(&self) -> Result<Option<Membership>, ServerError> {
        let path = self.path.join(MEMBERSHIP_FILE);
        let read = || -> std::io::Result<_> { Ok(serde_json::from_slice(&std::fs::read(&path)?)?) };
        match read() {
            Ok(membership) => Ok(Some(membership)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(ServerError::Other(format!(
                "cannot read {}: {error}; delete this file and start with --join while the cluster runs",
                path.display()
            ))),
        }
    }

    pub fn store(&self, membership: &Membership) -> Result<(), ServerError> {
        replace_json(&self.path, MEMBERSHIP_FILE, membership).map_err(|error| {
            ServerError::Other(format!(
                "cannot write {MEMBERSHIP_FILE} in {}: {error}",
                self.path.display()
            ))
        })
    }
}

/// True if a server with this folder has belonged to a cluster.
pub fn has_cluster(path: &Path) -> bool {
    path.join(MEMBERSHIP_FILE).exists()
}

pub fn has_member_data(path: &Path) -> bool {
    path.join(PLACEMENT_DIR).join(IDENTITY_FILE).exists()
}

/// True if a server runs with this folder.
pub fn is_in_use(path: &Path) -> bool {
    File::open(path.join(LOCK_FILE))
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Creates a data folder if necessary, and locks the file of this name in it.
/// Refuses the folder of another program.
pub fn lock(path: &Path, name: &str) -> Result<File, ServerError> {
    let refused = |why: &str| {
        ServerError::Other(format!(
            "the data folder {} {why} choose another folder with --data-dir",
            path.display()
        ))
    };
    let is_other = |mark: &str| mark != name && path.join(mark).exists();
    if let Some((_, owner)) =
        MARKS.iter().find(|(mark, _)| is_other(mark) && !path.join(name).exists())
    {
        return Err(refused(&format!("belongs to {owner};")));
    }
    let unusable = |error: std::io::Error| {
        let owner = other_owner(path).filter(|_| error.kind() == ErrorKind::PermissionDenied);
        ServerError::Other(format!(
            "cannot use the data folder {}: {error}; {}choose another one with --data-dir",
            path.display(),
            owner.unwrap_or_default()
        ))
    };
    std::fs::create_dir_all(path).map_err(unusable)?;
    let file = File::create(path.join(name)).map_err(unusable)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        // A shared lock is that of `is_in_use` in another process, which releases it at once.
        Err(TryLockError::WouldBlock) if name == LOCK_FILE && !is_in_use(path) => {
            file.lock().map_err(unusable)?;
            Ok(file)
        }
        Err(TryLockError::WouldBlock) => Err(refused("is in use by another process; stop it or")),
        Err(TryLockError::Error(error)) => Err(unusable(error)),
    }
}

/// The start of an advice, if another user owns the folder, or else the nearest one above it that is visible.
fn other_owner(path: &Path) -> Option<String> {
    let path = std::path::absolute(path).ok()?;
    let (folder, owner) = path.ancestors().find_map(|it| Some((it, it.metadata().ok()?.uid())))?;
    let (folder, user) = (folder.display(), nix::unistd::geteuid().as_raw());
    (owner != user).then(|| {
        format!("this process runs as user {user}, and {folder} belongs to user {owner}: give the data folder to user {user}, or ")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_never_caught_up_does_not_displace_the_former_one() {
        let temporary = tempfile::tempdir().unwrap();
        let folder = ServerFolder::open(temporary.path().to_owned()).unwrap();
        let identity = |name| folder.path.join(name).join(IDENTITY_FILE);
        for (member, has_caught_up, kept) in [("1", true, "1"), ("2", false, "1"), ("3", true, "3")]
        {
            std::fs::create_dir(folder.path.join(PLACEMENT_DIR)).unwrap();
            std::fs::write(identity(PLACEMENT_DIR), member).unwrap();
            if has_caught_up {
                folder.mark_member_caught_up().unwrap();
            }
            folder.set_member_data_aside().unwrap();
            assert_eq!(std::fs::read_to_string(identity(FORMER_PLACEMENT_DIR)).unwrap(), kept);
        }
    }
}
