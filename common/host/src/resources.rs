//! What the host reports about its disks, processors and processes.

use crate::host::current;
use rangedb_types::DiskSpace;
use std::io;
use std::num::NonZero;
use std::path::Path;

const SIMULATED_PROCESSORS: usize = 2;

/// The size and free space of the file system that a folder is on. Blocks reserved for the superuser do not count.
/// Without free inodes the free space is 0.
pub fn disk_space(folder: &Path) -> io::Result<DiskSpace> {
    if let Some(host) = current() {
        return Ok(host.disk_space());
    }
    let found = rustix::fs::statvfs(folder)?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    let free = if found.f_files > 0 && found.f_favail == 0 { 0 } else { found.f_bavail };
    let taken = found.f_blocks.saturating_sub(found.f_bfree);
    Ok(DiskSpace {
        size_bytes: bytes(taken.saturating_add(found.f_bavail)),
        free_bytes: bytes(free),
    })
}

pub fn processors() -> usize {
    match current() {
        None => std::thread::available_parallelism().map_or(1, NonZero::get),
        Some(_) => SIMULATED_PROCESSORS,
    }
}

/// A path in `/proc`. A simulated host has none, like systems other than Linux.
pub fn proc_path(path: &'static str) -> Option<&'static Path> {
    current().is_none().then(|| Path::new(path))
}
