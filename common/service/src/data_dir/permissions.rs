//! File permissions of data folders. Only the owner may read them: they contain all data of the database, and the
//! secret that signs the tokens of transactions.

use std::fs::{DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;

/// Permissions for the owner only.
const DIR_MODE: u32 = 0o700;
pub(super) const FILE_MODE: u32 = 0o600;
/// The permission bits of the group and of other users.
const OTHERS: u32 = 0o077;

/// Creates a folder and its missing parents.
pub(super) fn create(path: &Path) -> io::Result<()> {
    // Unlike `mkdir -p`, this fails for a new folder whose path ends with `/.`, which the components leave out.
    DirBuilder::new().recursive(true).mode(DIR_MODE).create(path.components().as_path())
}

/// Removes all permissions of the group and of other users, also from existing folders. If the folder belongs to
/// another user, such as a volume that a container platform mounts, it stays as it is; the folders inside it are still
/// private.
pub(super) fn restrict(path: &Path) {
    let Ok(metadata) = std::fs::metadata(path) else { return };
    let mode = metadata.permissions().mode();
    if mode & OTHERS == 0 {
        return;
    }
    let (path_text, before) = (path.display(), format!("{:03o}", mode & 0o777));
    match std::fs::set_permissions(path, Permissions::from_mode(mode & DIR_MODE)) {
        Ok(()) => {
            tracing::info!(path = %path_text, before, "restricted the access to a data folder to its owner")
        }
        Err(error) => {
            tracing::info!(path = %path_text, before, %error, "could not restrict the access to a data folder");
        }
    }
}
