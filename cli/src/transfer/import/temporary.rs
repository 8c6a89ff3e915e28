//! The temporary files of an import. They have no names, so they end with the process.

use nix::unistd::{AccessFlags, access};
use rangedb_host::SystemRandom;
use rangedb_types::Random as _;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// `TMPDIR`, or else `/var/tmp`, because `/tmp` is often held in memory. A read-only container has only `/dev/shm`.
pub fn folder() -> PathBuf {
    let folder = std::env::var_os("TMPDIR").filter(|folder| !folder.is_empty());
    let defaults = ["/var/tmp", "/dev/shm"];
    let writable = defaults.into_iter().find(|it| access(*it, AccessFlags::W_OK).is_ok());
    folder.map_or_else(|| writable.unwrap_or(defaults[0]).into(), PathBuf::from)
}

/// Also returns the bytes that the file may take. That is half of the free space: the state file or a server may share
/// the disk.
pub fn create(folder: &Path) -> io::Result<(File, u64)> {
    let path = folder.join(format!("rangedb-import-{:016x}", SystemRandom.next_u64()));
    let file =
        OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    std::fs::remove_file(path)?;
    let disk = nix::sys::statvfs::fstatvfs(&file)?;
    let free_bytes = u128::from(disk.blocks_available()) * u128::from(disk.fragment_size());
    Ok((file, u64::try_from(free_bytes / 2).unwrap_or(u64::MAX)))
}

/// A file with the whole input, positioned at its start.
pub fn copy_of(input: impl Read) -> io::Result<File> {
    let (mut file, bytes_max) = create(&folder())?;
    if io::copy(&mut input.take(bytes_max), &mut file)? == bytes_max {
        return Err(io::Error::other("it needs more than half of the free space"));
    }
    file.rewind()?;
    Ok(file)
}
