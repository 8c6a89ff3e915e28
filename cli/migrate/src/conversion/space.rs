//! The disk space that a migration needs. A write to a Raft log waits without end while the disk is full, so too little
//! space is refused before the first change.

use crate::MigrateError;
use std::io;
use std::path::Path;

/// For the records of placement, and the manifests and options of the databases.
const MARGIN_BYTES: u64 = 16 << 20;

/// Refuses a folder if `free_bytes` do not suffice for the new copies of its files.
pub(crate) fn check(folder: &Path, free_bytes: u64) -> Result<(), MigrateError> {
    let copied = copied_bytes(folder);
    let copied = copied.map_err(|source| MigrateError::Io { path: folder.to_owned(), source })?;
    let needed_bytes = copied + MARGIN_BYTES;
    if free_bytes < needed_bytes {
        return Err(MigrateError::NoSpace { path: folder.to_owned(), needed_bytes, free_bytes });
    }
    Ok(())
}

/// The size of the Raft logs, of the databases' own logs, which they flush when they are opened, and of the staged
/// snapshots.
fn copied_bytes(folder: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type()?.is_dir() && name != "lost+found" {
            bytes += copied_bytes(&entry.path())?;
        } else if [".raftlog", ".rewrite", ".log", "chunks"].iter().any(|end| name.ends_with(end)) {
            bytes += entry.metadata()?.len();
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_need_space_for_a_copy_and_tables_do_not() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("node-1")).unwrap();
        for (name, mib) in [("1.raftlog", 3), ("2.sst", 100)] {
            let file = std::fs::File::create(folder.path().join("node-1").join(name)).unwrap();
            file.set_len(mib << 20).unwrap();
        }
        check(folder.path(), 19 << 20).unwrap();
        let error = check(folder.path(), 18 << 20).unwrap_err().to_string();
        assert!(error.contains("needs 19 MiB") && error.contains("has 18 MiB"), "{error}");
    }
}
