//! The snapshot file from which an import reads. Invariant: the whole file is checked before the first write.

use super::target::{Copied, ImportTarget, Writes, check_size};
use crate::support::exit::Failure;
use crate::support::progress::{self, Progress};
use crate::support::user_file::{self, try_blocking};
use bytes::Bytes;
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::Client;
use rangedb_etcd::{KeySpan, Keys, LeaseId, Revisions, wire};
use rangedb_etcd_snapshot::{KeyValue, Snapshot};
use rangedb_types::Timestamp;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

/// Limits of the keys that are in memory with their values.
const PAGE_BYTES_MAX: usize = 16 << 20;
const PAGE_KEYS_MAX: usize = 10_000;

/// Gives the prefix the keys and leases of the file.
pub(super) async fn copy(path: PathBuf, database: Client, keys: Keys) -> Result<Copied, Failure> {
    let store = keys.clone();
    let checked = try_blocking(move || CheckedFile::open(path, &store));
    let mut file = progress::during("checking the file", checked).await?;
    let snapshot = &file.snapshot;
    let (revision, count) = (snapshot.revision(), snapshot.value_sizes().len());
    let ttls = snapshot.leases().iter().map_to_vec(|it| (LeaseId(it.id), it.ttl_seconds));
    let mut leases = BTreeSet::new();
    for &(LeaseId(id), _) in &ttls {
        leases.insert(id.cast_unsigned());
    }
    let id = u64::from_be_bytes(*snapshot.hash().first_chunk().expect("a hash has 32 bytes"));
    let mut target = ImportTarget::claim(database, keys.clone(), id).await?;
    let (mut rest, mut attachments) = (keys.all_keys(), Writes::new());
    let progress = Progress::spinner("copying keys");
    while !rest.is_empty() {
        let page;
        (page, file) = try_blocking(move || Ok((file.next_page()?, file))).await?;
        let end = page.last().map_or(rest.end.clone(), |last| keys.span(&last.key, &[]).end);
        let mut wanted = Writes::new();
        for key in page {
            if leases.contains(&key.lease.cast_unsigned()) {
                attachments
                    .insert(keys.attachment(LeaseId(key.lease), &key.key), Some(Bytes::new()));
            }
            let (key, record) = target.record_of(key)?;
            wanted.insert(key, Some(record));
        }
        target.replace(KeySpan { start: rest.start, end: end.clone() }, wanted).await?;
        rest.start = end;
        progress
            .set(&format!("copied {} of {count} keys", count - file.snapshot.value_sizes().len()));
    }
    target.replace_leases(&ttls, attachments, revision).await?;
    let source_requires_login = file.snapshot.requires_login();
    Ok(Copied { target, keys: count as u64, leases: leases.len(), source_requires_login })
}

/// A file that is intact, and whose contents fit into a store.
struct CheckedFile {
    path: PathBuf,
    snapshot: Snapshot<File>,
}

impl CheckedFile {
    fn open(path: PathBuf, keys: &Keys) -> Result<Self, Failure> {
        if user_file::is_standard_stream(&path) || path.metadata().is_ok_and(|it| !it.is_file()) {
            return Err(refused(
                &path,
                "a snapshot must be a regular file, not a folder or a pipe",
            ));
        }
        let file = File::open(&path).map_err(|error| refused(&path, error))?;
        let snapshot = Snapshot::open(file).map_err(|error| refused(&path, error))?;
        let now = rangedb_host::wall_time().duration_since(UNIX_EPOCH).unwrap_or_default();
        let revision_max = Revisions::imported_max(Timestamp::new(now.as_secs() * 1_000, 0));
        if snapshot.revision() > revision_max {
            return Err(refused(&path, format!("its revision is above {revision_max}")));
        }
        snapshot.value_sizes().try_for_each(|(key, bytes)| check_size(keys, key, bytes))?;
        Ok(Self { path, snapshot })
    }

    /// The next keys in ascending order; none after the last.
    fn next_page(&mut self) -> Result<Vec<wire::KeyValue>, Failure> {
        let (mut page, mut bytes) = (Vec::new(), 0);
        while page.len() < PAGE_KEYS_MAX
            && bytes < PAGE_BYTES_MAX
            && let Some(read) = self.snapshot.next()
        {
            let KeyValue { key, create_revision, mod_revision, version, value, lease } =
                read.map_err(|error| refused(&self.path, error))?;
            bytes += key.len() + value.len();
            page.push(wire::KeyValue { key, create_revision, mod_revision, version, value, lease });
        }
        Ok(page)
    }
}

fn refused(path: &Path, why: impl Display) -> Failure {
    Failure::usage(format!("cannot import {}: {why}", user_file::shown(path)))
}
