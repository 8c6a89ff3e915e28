//! The memory limit of a process: a setting, or a share of the available memory, and never more than is available.

use crate::Bytes;
use procfs_core::{FromRead as _, Meminfo, ProcessCGroups};
use rangedb_host::proc_path;
use std::fs;
use std::path::{Path, PathBuf};

/// The smallest permitted limit.
const LIMIT_MIN: u64 = 128 << 20;
/// Assumed if the operating system does not report the size of the memory.
const AVAILABLE_UNKNOWN: u64 = 4 << 30;
const MACHINE_FILE: &str = "/proc/meminfo";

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

/// Returns the `memory_limit` with which a starting process plans: the setting, lowered to what the machine and the
/// control groups allow. Logs a limit that lowers the setting or the default.
pub fn bounded(setting: Option<Bytes>) -> Option<Bytes> {
    let Some(MemoryBound { bytes, file }) = lowest_bound() else { return setting };
    let (allowed, source) = (Bytes(bytes.max(LIMIT_MIN)), file.display());
    match setting {
        Some(memory_limit) if memory_limit.get() > allowed.get() => {
            tracing::warn!(
                %memory_limit,
                %allowed,
                %source,
                "memory_limit is more than the process may use; planning with the lower limit"
            );
            return Some(allowed);
        }
        None if file != Path::new(MACHINE_FILE) => {
            tracing::info!(%allowed, %source, "the default of memory_limit is a share of a control group's limit");
        }
        _ => {}
    }
    setting
}

/// The memory of the machine, or the lowest limit of the process's control groups if that is smaller.
pub fn available() -> u64 {
    lowest_bound().map_or(AVAILABLE_UNKNOWN, |bound| bound.bytes)
}

/// A limit that the operating system puts on the memory of the process, and the file that shows it.
struct MemoryBound {
    bytes: u64,
    file: PathBuf,
}

fn lowest_bound() -> Option<MemoryBound> {
    let machine = proc_path(MACHINE_FILE).and_then(|path| {
        // The parser requires lines that the emulated kernels of some sandboxes lack.
        let of_kernel = || nix::sys::sysinfo::sysinfo().ok().map(|it| it.ram_total());
        let bytes = Meminfo::from_file(path).ok().map(|it| it.mem_total).or_else(of_kernel)?;
        Some(MemoryBound { bytes, file: path.to_owned() })
    });
    let groups = proc_path("/proc/self/cgroup").and_then(|it| ProcessCGroups::from_file(it).ok());
    let of_groups = groups.map(group_files).unwrap_or_default().into_iter().filter_map(|file| {
        let bytes = fs::read_to_string(&file).ok()?.trim().parse().ok()?;
        Some(MemoryBound { bytes, file })
    });
    machine.into_iter().chain(of_groups).filter(|it| it.bytes > 0).min_by_key(|it| it.bytes)
}

/// The files with the memory limits of the process's control groups. The limits of parent groups apply, too. Above
/// `memory.high` the kernel does not end the process, but slows it down until it is of no use.
fn group_files(groups: ProcessCGroups) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for group in groups {
        let (root, limits) = match group.controllers.as_slice() {
            [] => ("/sys/fs/cgroup", &["memory.max", "memory.high"][..]),
            names if names.iter().any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"][..])
            }
            _ => continue,
        };
        for folder in Path::new(group.pathname.trim_start_matches('/')).ancestors() {
            files.extend(limits.iter().map(|limit| Path::new(root).join(folder).join(limit)));
        }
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
    fn a_setting_above_the_available_memory_is_lowered() {
        let lowered = bounded(Some(Bytes(u64::MAX))).map(Bytes::get);
        assert_eq!(lowered, Some(available().max(LIMIT_MIN)));
        assert_eq!(bounded(Some(Bytes(LIMIT_MIN))).map(Bytes::get), Some(LIMIT_MIN));
        assert!(bounded(None).is_none());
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
                "/sys/fs/cgroup/a/b/memory.high",
                "/sys/fs/cgroup/a/memory.max",
                "/sys/fs/cgroup/a/memory.high",
                "/sys/fs/cgroup/memory.max",
                "/sys/fs/cgroup/memory.high",
            ]
        );
    }
}
