//! The backups and change logs of an archive. The catalog decides which of them are needed to restore a point in time,
//! and which may be deleted.

use crate::archive::Archive;
use crate::error::{Error, Result};
use crate::layout;
use crate::log::ChangeLog;
use crate::records::{Checkpoint, Manifest};
use object_store::PutMode;
use rangedb_types::Timestamp;
use std::collections::BTreeMap;

/// Maximum number of incremental backups on one full backup. The next one keeps a file of each in memory.
pub const INCREMENTALS_MAX: usize = 32;

/// What an archive held when it was read.
#[derive(Clone)]
pub struct Catalog {
    archive: Archive,
    /// By version. An error is the reason why the backup cannot be used.
    pub backups: BTreeMap<Timestamp, Result<Manifest>>,
    /// By the version above which they begin.
    pub logs: BTreeMap<Timestamp, Result<Checkpoint>>,
    /// The start of a log, and a version: it does not continue the backups below, because their changes were deleted.
    /// The last entry of a log counts.
    trimmed: Vec<(Timestamp, Timestamp)>,
}

impl Catalog {
    /// Reads all manifests and checkpoints.
    pub async fn read(archive: &Archive) -> Result<Self> {
        let (mut backups, mut logs) = (BTreeMap::new(), BTreeMap::new());
        for version in archive.begun_backups().await? {
            let read = read_in(archive, layout::backup(version), layout::manifest(version)).await?;
            backups.extend(read.map(|manifest| match manifest {
                Err(Error::Missing { file }) => (version, Err(Error::Incomplete { file })),
                manifest => (version, manifest),
            }));
        }
        let mut trimmed = Vec::new();
        for start in archive.store.numbers(layout::LOGS).await?.into_iter().map(Timestamp) {
            let read = read_in(archive, layout::log(start), layout::checkpoint(start)).await?;
            logs.extend(read.map(|checkpoint| (start, checkpoint)));
            match archive.read(&layout::trimmed(start)).await {
                Ok(version) => trimmed.push((start, Timestamp(version))),
                Err(error) if error.is_retryable() => return Err(error),
                // Without it, the deleted changes are reported as missing.
                Err(_) => {}
            }
        }
        Ok(Self { archive: archive.clone(), backups, logs, trimmed })
    }

    /// Leaves out backups that have no manifest because they are being written.
    pub fn ignore_unfinished(&mut self, is_being_written: impl Fn(Timestamp) -> bool) {
        self.backups.retain(|version, manifest| {
            !(matches!(manifest, Err(Error::Incomplete { .. })) && is_being_written(*version))
        });
    }

    /// Adds what the writer of the log from `start` knows: nothing has changed from `files_until` to `until`. The stored
    /// checkpoint of an idle log is older. Has no effect if that checkpoint names other files.
    pub fn extend_log(&mut self, start: Timestamp, files_until: Timestamp, until: Timestamp) {
        if let Some(Ok(checkpoint)) = self.logs.get_mut(&start)
            && checkpoint.files_until == files_until.0
        {
            checkpoint.until = checkpoint.until.max(until.0);
        }
    }

    /// The versions of the backups whose manifests are intact, and those of their parents, oldest first.
    pub fn usable(&self) -> Vec<Timestamp> {
        self.backups.keys().copied().filter(|version| self.chain(*version).is_ok()).collect()
    }

    /// A full backup, and the incremental ones that lead from it to the backup of `version`. Fails if one of their
    /// manifests is missing or damaged.
    pub fn chain(&self, mut version: Timestamp) -> Result<Vec<Manifest>> {
        let mut chain = Vec::new();
        while !version.is_zero() {
            let file = || self.archive.store.shown(&layout::manifest(version));
            let manifest =
                self.backups.get(&version).ok_or_else(|| Error::Missing { file: file() })?;
            let manifest = manifest.clone()?;
            if manifest.version != version.0 || manifest.parent >= version.0 {
                return Err(Error::Damaged { file: file(), why: "its versions are wrong" });
            }
            version = Timestamp(manifest.parent);
            chain.push(manifest);
        }
        chain.reverse();
        Ok(chain)
    }

    /// The oldest version from which the log that began at `start` continues backups.
    pub(crate) fn first_version(&self, start: Timestamp) -> Timestamp {
        self.trimmed.iter().rfind(|(log, _)| *log == start).map_or(start, |(_, first)| *first)
    }

    fn log_of(&self, backup: Timestamp) -> Option<(&Timestamp, &Result<Checkpoint>)> {
        let last = self.logs.range(..=backup).next_back();
        last.filter(|(start, _)| self.first_version(**start) <= backup)
    }

    /// The change log that continues a backup: the last one that began before it.
    pub fn log_after(&self, backup: Timestamp) -> Option<ChangeLog> {
        self.log_of(backup).map(|(start, _)| self.log(*start))
    }

    /// The change log from `start`, which reaches as far as this catalog says.
    pub(crate) fn log(&self, start: Timestamp) -> ChangeLog {
        let mut log = ChangeLog::new(&self.archive, start);
        log.known = self.logs.get(&start).and_then(|it| it.as_ref().ok()).copied();
        log
    }

    /// The newest moment that can be restored from a backup.
    pub fn restorable_until(&self, backup: Timestamp) -> Result<Timestamp> {
        match self.log_of(backup) {
            Some((_, checkpoint)) => Ok(backup.max(Timestamp(checkpoint.clone()?.until))),
            None => Ok(backup),
        }
    }

    /// The greatest version that the cluster is known to have used.
    pub fn newest_version(&self) -> Timestamp {
        let logged = self.logs.values().flatten().map(|checkpoint| Timestamp(checkpoint.until));
        logged.chain(self.usable()).max().unwrap_or_default()
    }

    /// The backup with which a restore of a moment begins, and the moment. `None` stands for the newest one. Fails with
    /// `Refused` if nothing covers the moment.
    pub fn choose(&self, to: Option<Timestamp>) -> Result<(Timestamp, Timestamp)> {
        let (url, limit) = (self.archive.url(), to.unwrap_or(Timestamp::MAX));
        let Some((&newest, _)) = self.backups.range(..=limit).next_back() else {
            return Err(Error::Refused(match self.backups.keys().next() {
                Some(oldest) => {
                    format!("version {limit} is older than the oldest backup, {oldest}")
                }
                None => format!("there is no complete backup at {url}"),
            }));
        };
        // An older backup replaces a broken one only if the change log leads past the broken one.
        let replaces = |older: &Timestamp| {
            *older < newest && self.restorable_until(*older).is_ok_and(|until| until >= newest)
        };
        let backup = match self.chain(newest) {
            Ok(_) => newest,
            Err(error) => self.usable().into_iter().rfind(replaces).ok_or(error)?,
        };
        match to {
            None => Ok((backup, self.restorable_until(backup)?)),
            Some(to) if to == backup || self.log_after(backup).is_some() => Ok((backup, to)),
            Some(to) => Err(Error::Refused(format!(
                "version {to} cannot be restored: there is no change log after the backup of version {backup}; restore that version"
            ))),
        }
    }

    fn is_manual(&self, version: Timestamp) -> bool {
        matches!(self.backups.get(&version), Some(Ok(manifest)) if manifest.is_manual)
    }

    /// The scheduled backup with which the restores of the moments from `oldest` on begin at the earliest.
    pub fn first_needed(&self, oldest: Timestamp) -> Option<Timestamp> {
        self.usable().into_iter().rfind(|version| *version <= oldest && !self.is_manual(*version))
    }

    /// The scheduled backups that no moment from `oldest` on needs, and no manual backup builds on, newest first.
    pub fn obsolete(&self, oldest: Timestamp) -> Vec<Timestamp> {
        let first = self.first_needed(oldest).unwrap_or_default();
        let (mut parents, mut obsolete) = (Vec::new(), Vec::new());
        for (version, manifest) in self.backups.iter().rev() {
            if *version >= first || self.is_manual(*version) || parents.contains(&version.0) {
                if let Ok(manifest) = manifest {
                    parents.push(manifest.parent);
                }
            } else {
                obsolete.push(*version);
            }
        }
        obsolete
    }

    /// Deletes a backup, and the changes that are older than all remaining backups. Fails with `Refused` if the backup
    /// does not exist, or if another one builds on it.
    pub async fn delete(&mut self, version: Timestamp) -> Result<()> {
        if let Some(child) = self.backups.values().flatten().find(|it| it.parent == version.0) {
            let child = child.version;
            let message = format!(
                "the backup {child} builds on {version}; keep both, or delete it first if it is no longer needed"
            );
            return Err(Error::Refused(message));
        }
        if self.backups.remove(&version).is_none() {
            let message = format!("there is no backup {version}; `admin backup list` shows them");
            return Err(Error::Refused(message));
        }
        // The manifest first: what an interruption leaves is an incomplete backup, which can be deleted again.
        self.archive.store.delete(vec![layout::manifest(version)]).await?;
        self.archive.store.delete_folder(&layout::backup(version)).await?;
        let oldest = self.backups.keys().next().copied().unwrap_or(Timestamp::MAX);
        self.trim_logs(oldest).await
    }

    /// Deletes the changes up to the backup `oldest`. Of older backups, only their own versions can be restored afterwards.
    pub async fn trim_logs(&mut self, oldest: Timestamp) -> Result<()> {
        let starts: Vec<_> = self.logs.range(..=oldest).map(|(start, _)| *start).collect();
        for start in &starts {
            let stays = Some(start) == starts.last() && !self.backups.is_empty();
            let continued = self.first_version(*start)..oldest;
            if stays && self.backups.keys().any(|version| continued.contains(version)) {
                self.archive.write(&layout::trimmed(*start), oldest.0, PutMode::Overwrite).await?;
                self.trimmed.push((*start, oldest));
            }
            ChangeLog::new(&self.archive, *start).delete_until(oldest).await?;
            if !stays {
                self.archive.store.delete_folder(&layout::log(*start)).await?;
                self.logs.remove(start);
            }
        }
        Ok(())
    }
}

/// Reads the record that describes a folder. `None` if the folder has no files.
async fn read_in<M: prost::Message + Default + 'static>(
    archive: &Archive,
    folder: String,
    name: String,
) -> Result<Option<Result<M>>> {
    let mut read = archive.read(&name).await;
    if matches!(read, Err(Error::Missing { .. })) {
        if !archive.store.has_files(&folder).await? {
            return Ok(None);
        }
        // It may have been written meanwhile.
        read = archive.read(&name).await;
    }
    match read {
        Err(error) if error.is_retryable() => Err(error),
        read => Ok(Some(read)),
    }
}
