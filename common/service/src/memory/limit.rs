//! The memory limit of a process: a setting, or a share of the available memory.

use crate::Bytes;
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
    let read = |path| fs::read_to_string(rangedb_host::proc_path(path)?).ok();
    let machine = read("/proc/meminfo").and_then(|text| total(&text));
    let groups = read("/proc/self/cgroup").unwrap_or_default();
    let limits = group_files(&groups);
    let container =
        limits.iter().filter_map(|file| fs::read_to_string(file).ok()?.trim().parse::<u64>().ok());
    machine
        .into_iter()
        .chain(container)
        .filter(|bytes| *bytes > 0)
        .min()
        .unwrap_or(AVAILABLE_UNKNOWN)
}

/// Parses the first line of /proc/meminfo.
fn total(meminfo: &str) -> Option<u64> {
    let kib = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    kib.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1 << 10)
}

/// The files with the memory limits of the process's control groups. The limits of parent groups apply, too.
fn group_files(groups: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':');
        let (Some(_), Some(controllers), Some(path)) = (parts.next(), parts.next(), parts.next())
        else {
            continue;
        };
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        let path = Path::new(path.trim_start_matches('/'));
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
    fn the_machines_memory_is_read() {
        assert_eq!(total("MemTotal:       24567 kB\nMemFree: 1 kB\n"), Some(24_567 << 10));
        assert_eq!(total("nothing"), None);
    }

    #[test]
    fn the_limits_of_parent_groups_apply() {
        let files = group_files("4:cpu:/x\n3:memory:/old\n0::/a/b\n");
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
