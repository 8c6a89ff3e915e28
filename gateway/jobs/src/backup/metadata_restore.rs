//! Adds the metadata of a restored moment: all of it, or the key spaces and indexes of a prefix.
//!
//! Invariants: a restored rule evicts no keys that it would have kept in the source; the job fails if an entry cannot be
//! added.

use super::run::Run;
use crate::runner::{JobError, scan};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rangedb_backup::{Archive, Catalog, MetadataChange, MetadataFile, read_metadata};
use rangedb_jobs::backup::Restore;
use rangedb_proto::internal::v1::ImportMetadataRequest;
use rangedb_proto::v1::{Eviction, Keyspace};
use rangedb_types::{FeatureLevel, Span};

/// Key spaces that are set at the same time. Each waits for the storage nodes.
const CONCURRENT_KEYSPACES_MAX: usize = 16;

/// The changes of the metadata between a backup and the moment.
#[derive(Default)]
pub(super) struct LoggedMetadata {
    /// The last one that is known to be before the moment.
    certain: Option<MetadataChange>,
    /// The last one that may be before or after it.
    possible: Option<MetadataChange>,
}

impl LoggedMetadata {
    pub(super) fn add(&mut self, task: &Restore, changes: Vec<MetadataChange>) {
        for change in
            changes.into_iter().filter(|it| it.until > task.backup.0 && it.after < task.to.0)
        {
            let last =
                if change.until <= task.to.0 { &mut self.certain } else { &mut self.possible };
            if last.as_ref().is_none_or(|last| last.until <= change.until) {
                *last = Some(change);
            }
        }
    }

    /// The last change that may have been made before the moment. A gateway that starts logs a snapshot without knowing
    /// the one before; if they are equal, it is also that of the moment.
    pub(super) async fn last_change(
        self,
        task: &Restore,
        archive: &Archive,
    ) -> Result<Option<MetadataChange>, JobError> {
        let Some(mut change) = self.possible else { return Ok(self.certain) };
        if change.snapshot == snapshot(task, archive, self.certain.as_ref()).await? {
            change.until = task.to.0;
        }
        Ok(Some(change))
    }
}

/// Why the metadata may differ from that of the moment. `logged` is the result of [`LoggedMetadata::last_change`].
fn difference(
    task: &Restore,
    catalog: &Catalog,
    logged: Option<&MetadataChange>,
) -> Option<String> {
    if let Some(MetadataChange { until, .. }) = logged {
        return (*until > task.to.0).then(|| {
            format!("the metadata is that of version {until}: the change log does not tell whether it had changed before the moment")
        });
    }
    let log = catalog.logs.range(..=task.backup).next_back();
    let recorded_after = log.and_then(|(_, it)| it.as_ref().ok()).map_or(0, |it| it.metadata_after);
    (task.to > task.backup && !(1..=task.backup.0).contains(&recorded_after)).then(|| {
        format!(
            "the metadata is that of the backup of version {}, because the change log has none: revoke again what was revoked since",
            task.backup
        )
    })
}

/// The portable metadata of the moment. `logged` is the result of [`LoggedMetadata::last_change`].
pub(super) async fn snapshot(
    task: &Restore,
    archive: &Archive,
    logged: Option<&MetadataChange>,
) -> Result<Bytes, JobError> {
    Ok(match logged {
        Some(change) => change.snapshot.clone(),
        None => read_metadata(archive, task.backup, MetadataFile::Portable).await?.into(),
    })
}

fn import_request(task: &Restore, archive: &Archive, snapshot: Bytes) -> ImportMetadataRequest {
    ImportMetadataRequest {
        snapshot,
        // Write access to the store is enough to forge a backup that is not encrypted.
        with_secrets: archive.is_encrypted(),
        return_keyspaces: true,
        prefix: task.prefix.clone().into(),
        into: task.into.clone().into(),
        dry_run: false,
    }
}

/// Refuses metadata that conflicts with that of this cluster.
pub(super) async fn check(
    run: &Run,
    task: &Restore,
    archive: &Archive,
    snapshot: Bytes,
) -> Result<(), JobError> {
    if !run.jobs.is_active(FeatureLevel::SIXTH) {
        return Ok(());
    }
    let request =
        ImportMetadataRequest { dry_run: true, ..import_request(task, archive, snapshot) };
    let skipped = run.jobs.import_metadata(request).await?.skipped;
    if skipped.is_empty() {
        return Ok(());
    }
    Err(JobError::Refused(format!(
        "nothing was restored, because this cluster refuses metadata of the backup; remove what conflicts with it, or restore with --keys-only:\n{}",
        skipped.join("\n")
    )))
}

/// Returns what was added and kept, as lines.
pub(super) async fn restore(
    run: &Run,
    task: &Restore,
    (archive, catalog): (&Archive, &Catalog),
    logged: Option<MetadataChange>,
) -> Result<Vec<String>, JobError> {
    let difference = difference(task, catalog, logged.as_ref());
    let snapshot = snapshot(task, archive, logged.as_ref()).await?;
    let imported = run.jobs.import_metadata(import_request(task, archive, snapshot)).await?;
    let (had_these_keys, mut lines) = (difference.is_none(), Vec::from_iter(difference));
    if task.is_whole() && !archive.is_encrypted() {
        lines.push("the backup is not encrypted, so it has no users, roles or API keys".to_owned());
    }
    let name = |it: &Keyspace| format!("added the key space `{}`", it.prefix.escape_ascii());
    lines.extend(imported.keyspaces.iter().map(name).chain(imported.report));
    let added = stream::iter(imported.keyspaces).map(|it| add_keyspace(run, it, had_these_keys));
    let (mut added, mut skipped) =
        (added.buffered(CONCURRENT_KEYSPACES_MAX).boxed(), imported.skipped);
    while let Some(refused) = added.try_next().await? {
        skipped.extend(refused);
    }
    if !skipped.is_empty() {
        let skipped = skipped.join("\n");
        return Err(JobError::Refused(format!(
            "all keys are written, but this metadata is missing:\n{skipped}"
        )));
    }
    Ok(lines)
}

/// Returns why it was left out. `had_these_keys`: its rules applied to the same keys in the source.
async fn add_keyspace(
    run: &Run,
    keyspace: Keyspace,
    had_these_keys: bool,
) -> Result<Option<String>, JobError> {
    let name = format!("the key space `{}`", keyspace.prefix.escape_ascii());
    if keyspace.eviction() != Eviction::None && !had_these_keys {
        // A cache in use stays within a tenth of its limit.
        let bytes_max = keyspace.bytes_max.saturating_add(keyspace.bytes_max / 10);
        let (span, now) = (Span::of_prefix(&keyspace.prefix), run.jobs.now().await?);
        if scan::size_bytes(&run.jobs, &span, now, bytes_max).await? > bytes_max {
            return Ok(Some(format!(
                "{name} would evict keys, because they exceed its limit of {} bytes; `admin keyspaces set` sets it",
                keyspace.bytes_max
            )));
        }
    }
    let Err(error) = run.jobs.set_keyspace(keyspace).await else { return Ok(None) };
    let refusal = error.refusal().map(|status| format!("{name}: {}", status.message()));
    refusal.map(Some).ok_or_else(|| error.into())
}
