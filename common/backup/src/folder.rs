//! Writes files in folders, atomically, durably, and readable only by their owner.
//!
//! SMB and FUSE mounts may have no hard links, and a rename replaces its target. There, writers of one name exclude each
//! other: each writes a temporary file, removes those of all others, and renames its own if the name is still free. Of two
//! writers at least one finds the temporary file of the other. Either it removes that file, whose rename then fails, or it
//! finds the name taken. Nothing waits, so a writer that has crashed blocks no other.

use crate::envelope::random_bytes;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// The deletion of its last file removes a folder, so a writer may have to create it again.
const FOLDER_ATTEMPTS_MAX: usize = 3;

/// Gives the temporary file, its first argument, the name.
pub(crate) type Publish = fn(&Path, &Path) -> io::Result<()>;

/// The mode of new folders below that of a cluster. If its group may write that one, gateways of several users share it.
pub(crate) fn mode_below(cluster_folder: &Path) -> u32 {
    let is_shared = cluster_folder.metadata().is_ok_and(|it| it.mode() & 0o020 != 0);
    if is_shared { 0o770 } else { 0o700 }
}

/// Writes a file, and creates its folders with `mode`. Folders that exist keep theirs.
pub(crate) fn write(path: &Path, bytes: &[u8], mode: u32, publish: Publish) -> io::Result<()> {
    let folder = path.parent().ok_or(ErrorKind::InvalidInput)?;
    let number = u128::from_be_bytes(random_bytes());
    let temporary = PathBuf::from(format!("{}{number}", temporary_prefix(path)));
    let write = || {
        let mut file = create_file(folder, &temporary, mode)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        drop(file);
        publish(&temporary, path)?;
        File::open(folder)?.sync_all()
    };
    write().and(remove(&temporary))
}

/// `object_store` leaves names that end in `#` and digits out of its lists.
fn temporary_prefix(path: &Path) -> String {
    format!("{}#", path.display())
}

fn create_file(folder: &Path, path: &Path, mode: u32) -> io::Result<File> {
    let open = || File::options().write(true).create_new(true).mode(mode & 0o666).open(path);
    let mut opened = open();
    for _ in 0..FOLDER_ATTEMPTS_MAX {
        if opened.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            opened = create_folders(folder, mode).and_then(|()| open());
        }
    }
    opened
}

fn create_folders(folder: &Path, mode: u32) -> io::Result<()> {
    let Some(parent) = folder.parent().filter(|_| !folder.is_dir()) else { return Ok(()) };
    create_folders(parent, mode)?;
    match DirBuilder::new().mode(mode).create(folder) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => File::open(parent)?.sync_all(),
    }
}

pub(crate) fn replace(temporary: &Path, path: &Path) -> io::Result<()> {
    fs::rename(temporary, path)
}

/// A file that exists stays as it is.
pub(crate) fn create(temporary: &Path, path: &Path) -> io::Result<()> {
    match fs::hard_link(temporary, path) {
        // File systems without hard links report that by many different errors.
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            create_without_link(temporary, path)
        }
        _ => Ok(()),
    }
}

/// Writers that meet may all fail.
fn create_without_link(temporary: &Path, path: &Path) -> io::Result<()> {
    let prefix = temporary_prefix(path);
    for entry in fs::read_dir(path.parent().ok_or(ErrorKind::InvalidInput)?)? {
        let other = entry?.path();
        if other.to_string_lossy().starts_with(&prefix) && other != temporary {
            remove(&other)?;
        }
    }
    if path.try_exists()? { Ok(()) } else { fs::rename(temporary, path) }
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_created_file_is_never_replaced() {
        for _ in 0..20 {
            let folder = tempfile::tempdir().unwrap();
            let path = &folder.path().join("PLAN");
            fs::write(folder.path().join("PLAN#1"), "of a writer that has crashed").unwrap();
            let write = |number| {
                let attempt = |_| write(path, &[number], 0o700, create_without_link).ok();
                (0..1_000).find_map(attempt).unwrap();
                fs::read(path).unwrap()
            };
            let read = std::thread::scope(|scope| {
                let writers = [1, 2, 3].map(|number| scope.spawn(move || write(number)));
                writers.map(|writer| writer.join().unwrap())
            });
            assert!(read.iter().all(|bytes| *bytes == write(4)), "{read:?}");
            assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
        }
    }
}
