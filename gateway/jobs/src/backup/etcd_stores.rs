//! Stores of the etcd API in backups, restores and rewinds.
//!
//! A record of a store may take its revisions from its version, and a restore or a rewind gives it another version. So
//! jobs read every record with explicit revisions, and that is what backups hold. A store whose records were written
//! again is compacted at the present before its prefix opens.

use super::registry::Jobs;
use super::run::Run;
use crate::runner::scan::{self, Entries};
use crate::runner::{JobError, deadline};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rangedb_backup::{Entry, EntryKind, MetadataChange};
use rangedb_etcd::stores::{CLOSED_ADVICE, metadata, registry};
use rangedb_etcd::{Envelope, KeySpan, Keys, Metadata, Revisions};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::transaction::{RunOptions, write_runs};
use rangedb_jobs::backup::Restore;
use rangedb_proto::internal::v1::{AddEtcdStoreRequest, ImportStoreUsersRequest};
use rangedb_proto::v1::EtcdStore;
use rangedb_types::{Span, Timestamp, is_before_end};

struct Numbering {
    metadata_key: Bytes,
    client_keys: KeySpan,
    /// `None` while the store has no metadata record.
    revisions: Option<Revisions>,
}

/// How the stores of a span number their revisions at one version.
#[derive(Default)]
pub(super) struct Numberings(Vec<Numbering>);

impl Numberings {
    /// Adds the stores that are not known yet, as they were at `version`.
    pub(super) async fn add(
        &mut self,
        jobs: &Jobs,
        stores: Vec<Keys>,
        version: Timestamp,
    ) -> Result<(), JobError> {
        // A store that placement no longer lists stays known until its records are deleted.
        self.0.retain(|known| known.revisions.is_some());
        for keys in stores {
            let metadata_key = keys.metadata();
            if !self.0.iter().any(|known| known.metadata_key == metadata_key) {
                let read = metadata::read(&jobs.dispatcher, &keys, version, deadline()).await?;
                let revisions = read.map(|metadata| metadata.revisions);
                self.0.push(Numbering { metadata_key, client_keys: keys.all_keys(), revisions });
            }
        }
        Ok(())
    }

    /// Makes the revisions of a record explicit. Other entries stay as they are.
    pub(super) fn fill(&self, entry: &mut Entry) {
        let store = self.0.iter().find(|store| store.client_keys.contains(&entry.key));
        if let Some(revisions) = store.and_then(|store| store.revisions)
            && entry.kind() == EntryKind::Put
            && let Ok(envelope) = Envelope::decode(entry.value.clone())
        {
            entry.value = envelope.filled(revisions.revision(Timestamp(entry.version))).encode();
        }
    }

    /// [`Self::fill`] for the next change of the log, which may also create or remove a store.
    pub(super) fn follow(&mut self, change: &mut Entry) {
        for store in &mut self.0 {
            let (key, start, end) = (&store.metadata_key, &change.key, &change.value);
            match change.kind() {
                EntryKind::DeleteRange if start <= key && is_before_end(key, end) => {
                    store.revisions = None;
                }
                EntryKind::Put | EntryKind::Delete if key == start => {
                    store.revisions = Metadata::decode(&change.value).ok().map(|it| it.revisions);
                }
                _ => {}
            }
        }
        self.fill(change);
    }
}

/// The keys and values of a span at a version, within the bandwidth of the job. Records of etcd stores have explicit
/// revisions.
pub(super) fn numbered_entries<'a>(run: &'a Run, span: &Span, version: Timestamp) -> Entries<'a> {
    let span = span.clone();
    let entries = async move {
        let mut stores = Numberings::default();
        stores.add(&run.jobs, overlapping(&run.jobs, &span).await?, version).await?;
        Ok::<_, JobError>(stored_entries(run, &span, version).map_ok(move |mut entry| {
            stores.fill(&mut entry);
            entry
        }))
    };
    stream::once(entries).try_flatten().boxed()
}

fn stored_entries<'a>(run: &'a Run, span: &Span, version: Timestamp) -> Entries<'a> {
    let pages =
        scan::pages(&run.jobs, scan::query(span), version).and_then(move |page| async move {
            let bytes = page.iter().map(Entry::size_bytes).sum();
            run.throttle(bytes).await;
            Ok(scan::stream_of(page))
        });
    pages.try_flatten().boxed()
}

/// The stores that have keys in a span, in key order.
pub(super) async fn overlapping(jobs: &Jobs, span: &Span) -> Result<Vec<Keys>, JobError> {
    let stores = registry::list(&jobs.placement, deadline()).await?.into_iter();
    let stores = stores.filter(|store| Span::of_prefix(&store.prefix).overlaps(span));
    Ok(stores.map(|store| Keys::new(store.prefix)).collect())
}

/// The stores whose records the change log may still meet: the present ones, and those that were removed again before the
/// log has reached these changes of the metadata.
pub(super) async fn ahead_of_log(
    jobs: &Jobs,
    changes: Vec<MetadataChange>,
) -> Result<Vec<Keys>, JobError> {
    let mut stores = overlapping(jobs, &Span::all()).await?;
    for change in changes {
        let listed = jobs.read_etcd_stores(change.snapshot).await?;
        stores.extend(listed.into_iter().map(|store| Keys::new(store.prefix)));
    }
    Ok(stores)
}

/// Refuses a restore that would write keys of a store.
pub(super) async fn check_restore_target(jobs: &Jobs, into: &[u8]) -> Result<(), JobError> {
    match overlapping(jobs, &Span::of_prefix(into)).await?.first() {
        Some(store) => Err(JobError::Refused(format!(
            "the target overlaps the etcd store `{}`, and a restore overwrites nothing; restore under another prefix with --into, or, if its keys are no longer needed, remove it with `admin etcd remove`",
            store.prefix().escape_ascii()
        ))),
        None => Ok(()),
    }
}

/// Refuses a restore that would leave the records of a store of the metadata `snapshot` as plain keys: a whole store that
/// cannot be added, or a part of one that requires a login.
pub(super) async fn check_restored(
    jobs: &Jobs,
    task: &Restore,
    snapshot: Bytes,
) -> Result<(), JobError> {
    let mut limiting = jobs.keyspaces().await?;
    limiting.retain(|(it, _)| it.bytes_max > 0 || it.ttl_default_ms > 0);
    for store in jobs.read_etcd_stores(snapshot).await? {
        let name = store.prefix.escape_ascii();
        if let Some(rest) = store.prefix.strip_prefix(&task.prefix[..]) {
            let target = Span::of_prefix(&[&task.into[..], rest].concat());
            if let Some((keyspace, _)) =
                limiting.iter().find(|it| Span::of_prefix(&it.0.prefix).overlaps(&target))
            {
                return Err(JobError::Refused(format!(
                    "the etcd store `{name}` would overlap the key space `{}`, and can have no byte limit or default time to live; restore under another prefix",
                    keyspace.prefix.escape_ascii()
                )));
            }
        } else if store.requires_login && task.prefix.starts_with(&store.prefix) {
            return Err(JobError::Refused(format!(
                "the prefix is a part of the etcd store `{name}`, whose login would not protect the copy; restore the whole store"
            )));
        }
    }
    Ok(())
}

/// The stores that a rewind of a prefix includes. Refuses a part of one, because keys and leases refer to each other.
pub(super) async fn rewound(jobs: &Jobs, prefix: &[u8]) -> Result<Vec<Keys>, JobError> {
    let stores = overlapping(jobs, &Span::of_prefix(prefix)).await?;
    match stores.iter().find(|store| !store.prefix().starts_with(prefix)) {
        Some(store) => Err(JobError::Refused(format!(
            "the prefix is a part of the etcd store `{}`, which can be rewound only as a whole",
            store.prefix().escape_ascii()
        ))),
        None => Ok(stores),
    }
}

/// Refuses a moment at which the prefix of a store had other keys, which its clients could not read.
pub(super) async fn check_rewind(jobs: &Jobs, keys: &Keys, to: Timestamp) -> Result<(), JobError> {
    if metadata::read(&jobs.dispatcher, keys, to, deadline()).await?.is_some()
        || scan::keys(jobs, &Span::of_prefix(keys.prefix()), to).try_next().await?.is_none()
    {
        return Ok(());
    }
    Err(JobError::Refused(format!(
        "the etcd store `{}` did not exist at that moment, and its prefix had other keys; choose a later moment or another prefix, or, if its keys are no longer needed, remove the store first",
        keys.prefix().escape_ascii()
    )))
}

/// Compacts a store that has got the records of `moment` again, and ends its watches. `numbering_at`: a version at which it
/// had the metadata record of that moment. Returns the store as placement lists it.
pub(super) async fn restart_history(
    run: &Run,
    keys: &Keys,
    (moment, numbering_at): (Timestamp, Timestamp),
) -> Result<EtcdStore, JobError> {
    let jobs = &run.jobs;
    let old = metadata::read(&jobs.dispatcher, keys, numbering_at, deadline()).await?;
    // The time of this cluster may be behind that of the backup.
    let revision_min = old.map_or(0, |old| old.revisions.revision(moment)) + 1;
    let restart = metadata::restarting_write(&jobs.dispatcher, keys, revision_min, deadline());
    if let Some((snapshot, write)) = restart.await? {
        let options = RunOptions { is_aligned: true, ..run.write_options() };
        write_runs(&jobs.dispatcher, snapshot, &[write], options, deadline().into()).await?;
    }
    // Another id ends the watches.
    let renewal =
        AddEtcdStoreRequest { prefix: keys.prefix().clone(), new_id: true, ..Default::default() };
    Ok(registry::add(&jobs.placement, &renewal, deadline()).await?)
}

/// What the administrator must know about who can read the keys.
pub(super) fn closed_notice(store: &EtcdStore) -> Option<String> {
    let name = store.prefix.escape_ascii();
    store.awaits_users.then(|| format!("the etcd store `{name}` {CLOSED_ADVICE}"))
}

/// Adds the stores of the metadata `snapshot` that were restored as a whole. Returns what the administrator must know.
pub(super) async fn add_restored(
    run: &Run,
    task: &Restore,
    snapshot: Bytes,
    with_secrets: bool,
) -> Result<Vec<String>, JobError> {
    let (jobs, mut lines) = (&run.jobs, Vec::new());
    for source in jobs.read_etcd_stores(snapshot.clone()).await? {
        let EtcdStore { prefix, retention_ms, requires_login, .. } = source;
        let Some(rest) = prefix.strip_prefix(&task.prefix[..]) else {
            if task.prefix.starts_with(&prefix) {
                let source = prefix.escape_ascii();
                lines.push(format!(
                    "a part of the etcd store `{source}` was restored as plain keys"
                ));
            }
            continue;
        };
        let keys = Keys::new([&task.into[..], rest].concat().into());
        let (now, name) = (jobs.now().await?, keys.prefix().escape_ascii().to_string());
        if metadata::read(&jobs.dispatcher, &keys, now, deadline()).await?.is_none() {
            continue;
        }
        // First, because it refuses a cluster without aligned timestamps. The prefix stays closed.
        let entry = AddEtcdStoreRequest {
            prefix: keys.prefix().clone(),
            retention_ms,
            close: requires_login,
            ..Default::default()
        };
        let added = registry::add(&jobs.placement, &entry, deadline()).await;
        if let Err(Failure::ChangeRefused { message, .. }) = &added {
            let why = format!(
                "all keys are written, but the etcd store `{name}` cannot be added: {message}"
            );
            return Err(JobError::Refused(why));
        }
        added?;
        let (snapshot, into) = (snapshot.clone(), keys.prefix().clone());
        let users = ImportStoreUsersRequest { snapshot, prefix, into, with_secrets };
        let import =
            jobs.call(users, |mut rpc, it| async move { rpc.import_store_users(it).await });
        let skipped = import.await?.skipped;
        lines.extend(skipped.iter().map(|what| format!("not restored: {what}")));
        let store = restart_history(run, &keys, (task.to, now)).await?;
        lines.push(format!("restored the etcd store `{name}`"));
        lines.extend(closed_notice(&store));
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_fills_revisions_only_while_the_store_exists() {
        let keys = Keys::new("e/".into());
        let (metadata_key, client_keys) = (keys.metadata(), keys.all_keys());
        let mut stores = Numberings(vec![Numbering { metadata_key, client_keys, revisions: None }]);
        let mut follow = |kind: EntryKind, key: Bytes, value: Bytes| {
            let version = 7 * 4096;
            let mut entry = Entry { kind: kind.into(), key, value, version, expiry_version: 0 };
            stores.follow(&mut entry);
            entry.value
        };
        let record = Envelope { create_revision: 2, version: 5, ..Envelope::default() };
        let filled = Envelope { mod_revision: 6, ..record.clone() }.encode();
        let (key, record) = (keys.key(b"a"), record.encode());
        assert_eq!(follow(EntryKind::Put, key.clone(), record.clone()), record);
        follow(EntryKind::Put, keys.metadata(), Metadata::new(Timestamp(2 * 4096)).encode());
        assert_eq!(follow(EntryKind::Put, key.clone(), record.clone()), filled);
        assert_eq!(follow(EntryKind::Put, "e/x".into(), record.clone()), record);
        follow(EntryKind::DeleteRange, "e/".into(), "e0".into());
        assert_eq!(follow(EntryKind::Put, key, record.clone()), record);
    }
}
