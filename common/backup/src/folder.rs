//! Creates files in folders that have no hard links, such as SMB and FUSE mounts.
//!
//! A rename replaces its target, so writers of one name exclude each other: each writes a temporary file, removes those
//! of all others, and renames its own if the name is still free. Of two writers at least one finds the temporary file
//! of the other. Either it removes that file, whose rename then fails, or it finds the name taken. Nothing waits, so a
//! writer that has crashed blocks no other.

use crate::envelope::random_bytes;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

/// Writes a file atomically and durably, unless it exists. Writers that meet may all fail.
pub(crate) fn create(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(ErrorKind::InvalidInput.into());
    };
    // `object_store` leaves names that end in `#` and digits out of its lists.
    let prefix = format!("{}#", name.display());
    let temporary = folder.join(format!("{prefix}{}", u128::from_be_bytes(random_bytes())));
    let publish = || {
        let mut file = File::create_new(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        drop(file);
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(&prefix) && entry.path() != temporary
            {
                remove(&entry.path())?;
            }
        }
        if !path.try_exists()? {
            fs::rename(&temporary, path)?;
        }
        File::open(folder)?.sync_all()
    };
    publish().and(remove(&temporary))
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
                (0..1_000).find_map(|_| create(path, &[number]).ok()).unwrap();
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
