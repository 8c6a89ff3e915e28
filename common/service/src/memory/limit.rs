//! The memory limit of a process: a setting, or a share of the available memory.

use crate::Bytes;
use procfs_core::{FromRead as _, Meminfo, ProcessCGroups};
use rangedb_host::proc_path;
use std::fs;
use std::path::{Path, PathBuf};

/// The smallest permitted limit.
const LIMIT_MIN: u64 = 128 << 20;
/// Assumed if the operating system does not report the size of the memory.
const AVAILABLE_UNKNOWN: u64 = 4 << 30;

/// The maximum resident memory of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryLimit(u64);

/// `memory_limit` is too small.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("memory_limit is {0}; set it to at least 128MiB")]
pub struct TooSmall(Bytes);

impl MemoryLimit {
    /// Returns `setting`, or by default the available memory divided by `parts`. Refuses a setting that is too small.
    pub fn resolve(setting: Option<Bytes>, parts: u64) -> Result<Self, TooSmall> {
        match setting {
            Some(bytes) if bytes.get() < LIMIT_MIN => Err(TooSmall(bytes)),
            Some(bytes) => Ok(Self(bytes.get())),
            None => Ok(Self((available() / parts.max(1)).max(LIMIT_MIN))),
        }
    }

    pub const fn bytes(self) -> u64 {
        self.0
    }

    /// This percentage of the limit.
    pub const fn percent(self, percentage: u64) -> u64 {
        self.0 / 100 * percentage
    }
}

/// The memory of the machine, or the limit of the container if that is smaller.
pub fn available() -> u64 {
    let machine = proc_path("/proc/meminfo").and_then(|path| {
        // The parser requires lines that the emulated kernels of some sandboxes lack.
        let of_kernel = || nix::sys::sysinfo::sysinfo().ok().map(|it| it.ram_total());
        Meminfo::from_file(path).ok().map(|it| it.mem_total).or_else(of_kernel)
    });
    let groups = proc_path("/proc/self/cgroup").and_then(|it| ProcessCGroups::from_file(it).ok());
    let limits = groups.map(group_files).unwrap_or_default();
    let container =
        limits.iter().filter_map(|file| fs::read_to_string(file).ok()?.trim().parse::<u64>().ok());
    machine
        .into_iter()
        .chain(container)
        .filter(|bytes| *bytes > 0)
        .min()
        .unwrap_or(AVAILABLE_UNKNOWN)
}

/// The files with the memory limits of the process's control groups. The limits of parent groups apply, too.
fn group_files(groups: ProcessCGroups) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for group in groups {
        let (root, file) = match group.controllers.as_slice() {
            [] => ("/sys/fs/cgroup", "memory.max"),
            names if names.iter().any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        let path = Path::new(group.pathname.trim_start_matches('/'));
        files.extend(path.ancestors().map(|group| Path::new(root).join(group).join(file)));
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_set_or_a_share() {
        assert_eq!(MemoryLimit::resolve(Some(Bytes(1 << 30)), 4).unwrap().bytes(), 1 << 30);
        let refused = MemoryLimit::resolve(Some(Bytes(1 << 20)), 4).unwrap_err();
        assert!(refused.to_string().contains("1MiB"), "{refused}");
        let share = MemoryLimit::resolve(None, 4).unwrap().bytes();
        assert!(share >= LIMIT_MIN && share <= available().max(LIMIT_MIN));
    }

    #[test]
    fn the_limits_of_parent_groups_apply() {
        let groups = ProcessCGroups::from_read(&b"4:cpu:/x\n3:memory:/old\n0::/a/b\n"[..]);
        let files = group_files(groups.unwrap());
        let shown: Vec<_> = files.iter().map(|file| file.to_str().unwrap()).collect();
        assert_eq!(
            shown,
            [
                "/sys/fs/cgroup/memory/old/memory.limit_in_bytes",
                "/sys/fs/cgroup/memory/memory.limit_in_bytes",
                "/sys/fs/cgroup/a/b/memory.max",
                "/sys/fs/cgroup/a/memory.max",
                "/sys/fs/cgroup/memory.max",
            ]
        );
    }
}
