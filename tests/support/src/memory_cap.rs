//! A cap on the memory of a process that the kernel enforces, as in a container: a control group of version 1 or 2.

use anyhow::{Context as _, Result};
use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = "/sys/fs/cgroup";

/// The kernel kills the process if it exceeds the cap. Drop this after the process has ended, which removes the group.
pub struct MemoryCap {
    group: PathBuf,
}

impl MemoryCap {
    /// Caps a process that has just started; what it has allocated so far does not count. Returns `None`, after
    /// [`skip`](crate::skip), where no group can be made. Fails there if the test may not be skipped.
    pub fn apply(process_id: u32, bytes: u64) -> Result<Option<Self>> {
        match Self::create(process_id, bytes) {
            Ok(cap) => Ok(Some(cap)),
            Err(error) => {
                crate::skip(&format!("the kernel does not cap the server's memory: {error:#}"))?;
                Ok(None)
            }
        }
    }

    fn create(process_id: u32, bytes: u64) -> Result<Self> {
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let own = |start| Some(groups.lines().find_map(|line| line.split_once(start))?.1);
        // The limit of swap is on the sum with memory in version 1, and on swap alone in version 2.
        let (parent, limit, (swap_limit, swap_bytes)) = match own(":memory:/") {
            Some(own) => (
                Path::new(ROOT).join("memory").join(own),
                "memory.limit_in_bytes",
                ("memory.memsw.limit_in_bytes", bytes),
            ),
            None => {
                // A group with processes cannot limit its children, so this is usually the parent of the test's group.
                let own = Path::new(ROOT).join(own("0::/").context("there are no control groups")?);
                let parent = own.ancestors().find(|group| limits_children(group));
                let parent = parent.context("no group has the memory controller")?;
                (parent.to_owned(), "memory.max", ("memory.swap.max", 0))
            }
        };
        let group = parent.join(format!("rangedb-test-{process_id}"));
        fs::create_dir(&group).with_context(|| group.display().to_string())?;
        let cap = Self { group };
        cap.write(limit, bytes)?;
        if cap.group.join(swap_limit).exists() {
            cap.write(swap_limit, swap_bytes)?;
        }
        cap.write("cgroup.procs", process_id.into())?;
        Ok(cap)
    }

    fn write(&self, file: &str, number: u64) -> Result<()> {
        fs::write(self.group.join(file), number.to_string()).with_context(|| file.to_owned())
    }
}

fn limits_children(group: &Path) -> bool {
    fs::read_to_string(group.join("cgroup.subtree_control")).is_ok_and(|it| it.contains("memory"))
}

impl Drop for MemoryCap {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.group) {
            eprintln!("could not remove {}: {error}", self.group.display());
        }
    }
}
