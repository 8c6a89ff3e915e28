//! Limits on a process that the kernel enforces, as in a container: a control group of version 1 or 2.

use anyhow::{Context as _, Result};
use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = "/sys/fs/cgroup";
const PROCESSES: &str = "cgroup.procs";
/// The period in which a new group is granted its quota.
const PERIOD_MICROS: u64 = 100_000;

/// The group of one process. Dropping this lifts the limit, and removes the group.
///
/// Where no group can be made, the constructors return `None` after [`skip`](crate::skip), or fail if the test may not
/// be skipped.
pub struct ControlGroup {
    group: PathBuf,
    /// The group of the test, to which the process returns.
    home: PathBuf,
    is_version_1: bool,
}

impl ControlGroup {
    /// The kernel kills the process if it exceeds the cap. What it has allocated so far does not count.
    pub fn cap_memory(process_id: u32, bytes: u64) -> Result<Option<Self>> {
        Self::apply("memory", process_id, |it| {
            // The limit of swap is on the sum with memory in version 1, and on swap alone in version 2.
            let (limit, swap_limit, swap_bytes) = if it.is_version_1 {
                ("memory.limit_in_bytes", "memory.memsw.limit_in_bytes", bytes)
            } else {
                ("memory.max", "memory.swap.max", 0)
            };
            it.write(limit, bytes)?;
            if it.group.join(swap_limit).exists() {
                it.write(swap_limit, swap_bytes)?;
            }
            Ok(())
        })
    }

    /// Gives the process a quota of so many percent of one processor.
    pub fn cap_processor(process_id: u32, percent: u64) -> Result<Option<Self>> {
        Self::apply("cpu", process_id, |it| {
            let quota = if it.is_version_1 { "cpu.cfs_quota_us" } else { "cpu.max" };
            it.write(quota, PERIOD_MICROS * percent / 100)
        })
    }

    fn apply(
        controller: &str,
        process_id: u32,
        set_limit: impl FnOnce(&Self) -> Result<()>,
    ) -> Result<Option<Self>> {
        let applied = Self::create(controller, process_id).and_then(|group| {
            set_limit(&group)?;
            group.write(PROCESSES, process_id.into())?;
            Ok(group)
        });
        if let Err(error) = &applied {
            crate::skip(&format!("the kernel does not cap the server's {controller}: {error:#}"))?;
        }
        Ok(applied.ok())
    }

    fn create(controller: &str, process_id: u32) -> Result<Self> {
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let own = |name: &str| {
            groups.lines().find_map(|line| {
                let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
                controllers.split(',').any(|it| it == name).then_some(path)
            })
        };
        let is_version_1 = own(controller).is_some();
        let home = match own(controller) {
            Some(path) => Path::new(ROOT).join(controller).join(path),
            None => Path::new(ROOT).join(own("").context("there are no control groups")?),
        };
        // In version 2 a group with processes cannot limit its children, so this is usually the parent of `home`.
        let parent = home.ancestors().find(|it| is_version_1 || limits_children(it, controller));
        let parent = parent.context("no group has the controller")?;
        let group = parent.join(format!("rangedb-test-{process_id}"));
        fs::create_dir(&group).with_context(|| group.display().to_string())?;
        Ok(Self { group, home, is_version_1 })
    }

    fn write(&self, file: &str, number: u64) -> Result<()> {
        fs::write(self.group.join(file), number.to_string()).with_context(|| file.to_owned())
    }

    fn remove(&self) -> std::io::Result<()> {
        for process_id in fs::read_to_string(self.group.join(PROCESSES))?.lines() {
            fs::write(self.home.join(PROCESSES), process_id)?;
        }
        fs::remove_dir(&self.group)
    }
}

fn limits_children(group: &Path, controller: &str) -> bool {
    fs::read_to_string(group.join("cgroup.subtree_control"))
        .is_ok_and(|text| text.split_whitespace().any(|it| it == controller))
}

impl Drop for ControlGroup {
    fn drop(&mut self) {
        if let Err(error) = self.remove() {
            eprintln!("could not remove {}: {error}", self.group.display());
        }
    }
}
