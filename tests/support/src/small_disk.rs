//! Small file systems that tests fill completely.
//!
//! Mounting needs root, or `sudo` without a password. Only `mount` and `umount` get that privilege.

use anyhow::{Context as _, Result, ensure};
use nix::unistd::{getegid, geteuid};
use rangedb_service::disk::{self, Reserve, is_full};
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A file of other data on the disk.
const OTHER_DATA: &str = "other-data";
const PAGE_BYTES: usize = 4 << 10;

/// A mounted file system. Dropping this unmounts it.
pub struct SmallDisk {
    path: PathBuf,
}

impl SmallDisk {
    /// Creates each folder and mounts a file system in memory over it. Returns `None`, after [`skip`](crate::skip),
    /// where mounting is not permitted. Fails there if the test may not be skipped.
    pub fn mount_all<'a>(
        folders: impl IntoIterator<Item = &'a Path>,
        size_bytes: u64,
    ) -> Result<Option<Vec<Self>>> {
        let mut disks = Vec::new();
        for folder in folders {
            std::fs::create_dir_all(folder)?;
            // A server restricts the permissions of its data folder, which only the owner may do.
            let options = format!("size={size_bytes},uid={},gid={}", geteuid(), getegid());
            let mut mount = as_root("mount");
            mount.args(["-t", "tmpfs", "-o", &options, "rangedb-test"]).arg(folder);
            let mounted = mount.output();
            if !mounted.as_ref().is_ok_and(|ended| ended.status.success()) {
                eprintln!("mount: {mounted:?}");
                crate::skip("it mounts a small disk, which needs root or sudo without a password")?;
                return Ok(None);
            }
            disks.push(Self { path: folder.to_owned() });
        }
        Ok(Some(disks))
    }

    pub fn free_bytes(&self) -> Result<u64> {
        Ok(disk::space(&self.path)?.free_bytes)
    }

    /// Fills the disk with other data until `free_bytes` are left. Fails if less is free already.
    pub fn fill_except(&self, free_bytes: u64) -> Result<()> {
        let taken = self.free_bytes()?.checked_sub(free_bytes).context("less is free already")?;
        Reserve::released(self.path.join(OTHER_DATA)).grow_to(taken)?;
        Ok(())
    }

    /// Writes other data until the disk is completely full.
    pub fn fill_to_the_last_byte(&self) -> Result<()> {
        let mut file =
            File::options().create(true).append(true).open(self.path.join(OTHER_DATA))?;
        loop {
            match file.write_all(&[7; PAGE_BYTES]) {
                Ok(()) => {}
                Err(error) if is_full(&error) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Limits the disk to the files that it has, and one of other data.
    pub fn use_up_inodes(&self) -> Result<()> {
        File::create(self.path.join(OTHER_DATA))?;
        let used = nix::sys::statvfs::statvfs(&self.path).map(|it| it.files() - it.files_free())?;
        let option = format!("remount,nr_inodes={used}");
        let status = as_root("mount").args(["-o", &option]).arg(&self.path).status()?;
        ensure!(status.success(), "mount -o {option}: {status}");
        Ok(())
    }

    /// Deletes the other data.
    pub fn delete_other_data(&self) -> Result<()> {
        let path = self.path.join(OTHER_DATA);
        std::fs::remove_file(&path).with_context(|| path.display().to_string())?;
        ensure!(self.free_bytes()? > 0, "the disk is still full");
        Ok(())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Processes that are being killed may still use it.
        let _ = as_root("umount").arg("--lazy").arg(&self.path).status();
    }
}

fn as_root(program: &str) -> Command {
    if geteuid().is_root() {
        return Command::new(program);
    }
    let mut command = Command::new("sudo");
    command.args(["--non-interactive", program]);
    command
}
