//! Refuses a restore before its first write if its result would be empty or incomplete.

use super::registry::capacity_bytes;
use super::run::Run;
use super::{etcd_stores, metadata_restore};
use crate::runner::JobError;
use bytes::Bytes;
use rangedb_backup::{Archive, Entry, EntryKind};
use rangedb_jobs::backup::Restore;
use rangedb_proto::v1::{Eviction, Keyspace};
use rangedb_types::Span;
use rangedb_types::limits::check_key;

/// What the files of a restore would write.
pub(super) struct Survey {
    has_puts: bool,
    /// Why a key cannot be written.
    invalid_key: Option<String>,
    /// The key spaces of the target that evict, each with the bytes that it would get at most.
    caches: Vec<(Keyspace, u64)>,
}

impl Survey {
    pub(super) async fn new(run: &Run, task: &Restore) -> Result<Self, JobError> {
        let (mut caches, target) = (run.jobs.keyspaces().await?, Span::of_prefix(&task.into));
        caches.retain(|(it, _)| {
            it.eviction() != Eviction::None && Span::of_prefix(&it.prefix).overlaps(&target)
        });
        // The target is empty, whatever the nodes have last measured.
        caches.iter_mut().filter(|it| it.0.prefix.starts_with(&task.into)).for_each(|it| it.1 = 0);
        Ok(Self { has_puts: false, invalid_key: None, caches })
    }

    /// `key` is the name of the entry in the target.
    pub(super) fn add(&mut self, key: &[u8], entry: &Entry) {
        if let Err(error) = check_key(key) {
            self.invalid_key = Some(error.to_string());
        }
        if entry.kind() == EntryKind::Put {
            self.has_puts = true;
            if let Some((_, bytes)) =
                self.caches.iter_mut().find(|it| key.starts_with(&it.0.prefix))
            {
                *bytes += (key.len() + entry.value.len()) as u64;
            }
        }
    }

    /// `snapshot` is the metadata of the moment.
    pub(super) async fn check(
        self,
        run: &Run,
        task: &Restore,
        archive: &Archive,
        snapshot: Bytes,
    ) -> Result<(), JobError> {
        if let Some(error) = self.invalid_key {
            return Err(JobError::Refused(format!("--into would make a key invalid: {error}")));
        }
        if !self.has_puts {
            return Err(no_keys(task));
        }
        if let Some((cache, _)) = self.caches.iter().find(|(it, bytes)| *bytes > capacity_bytes(it))
        {
            return Err(JobError::Refused(format!(
                "the keys may not fit into the key space `{}`, which would evict some; raise its limit, remove it, or restore under another prefix",
                cache.prefix.escape_ascii()
            )));
        }
        etcd_stores::check_restored(&run.jobs, task, snapshot.clone()).await?;
        if task.metadata {
            metadata_restore::check(run, task, archive, snapshot).await?;
        }
        Ok(())
    }
}

pub(super) fn no_keys(task: &Restore) -> JobError {
    let Restore { location, to, prefix, .. } = task;
    let place = match &prefix[..] {
        [] => String::new(),
        prefix => format!(" with the prefix `{}`", prefix.escape_ascii()),
    };
    JobError::Refused(format!(
        "nothing was restored: the cluster {} had no key{place} at version {to}; choose another moment with --to, or the backups of another cluster with --cluster",
        location.cluster
    ))
}
