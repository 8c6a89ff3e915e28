//! Reads and writes the record of a store that numbers its revisions.

use crate::{Keys, Metadata, Revisions};
use bytes::Bytes;
use rangedb_gateway_core::dispatch::{Dispatcher, ReadOptions};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::reads::batch_get;
use rangedb_gateway_core::transaction::{Write, WriteOp};
use rangedb_types::Timestamp;
use tokio::time::Instant;

pub(super) async fn value(
    dispatcher: &Dispatcher,
    key: Bytes,
    version: Timestamp,
    deadline: Instant,
) -> Result<Option<Bytes>, Failure> {
    // A restore or a rewind reads the record of a store that it has closed.
    let at = ReadOptions { version, background: true, ..ReadOptions::default() };
    let (mut values, _memory) = batch_get(dispatcher, &[key], at, deadline, true).await?;
    Ok(values.pop().filter(|it| it.found).map(|it| it.value))
}

/// The record at a version; `None` if the prefix had none.
pub async fn read(
    dispatcher: &Dispatcher,
    keys: &Keys,
    version: Timestamp,
    deadline: Instant,
) -> Result<Option<Metadata>, Failure> {
    let record = value(dispatcher, keys.metadata(), version, deadline).await?;
    Ok(record.and_then(|record| Metadata::decode(&record).ok()))
}

/// The record of a store whose history begins at the aligned timestamp `now`, with the revision `first`.
pub(super) fn beginning(first: i64, now: Timestamp) -> Result<Metadata, Failure> {
    let revisions = Revisions::starting_at(first, now).ok_or_else(|| {
        Failure::invalid("imported_revision", format!("a store cannot begin at revision {first}"))
    })?;
    Ok(Metadata { revisions, compacted: first })
}

pub(super) fn put(keys: &Keys, metadata: Metadata) -> Write {
    Write { key: keys.metadata(), write_op: WriteOp::Put(metadata.encode()), ttl_ms: 0 }
}

/// The snapshot and the write that compact a store at the present, after its records were written by other means than the
/// etcd API. The write must commit at an aligned timestamp. The present revision becomes at least `revision_min`, which
/// renumbers records without explicit revisions if it was lower. `None` if the prefix has no metadata record.
pub async fn restarting_write(
    dispatcher: &Dispatcher,
    keys: &Keys,
    revision_min: i64,
    deadline: Instant,
) -> Result<Option<(Timestamp, Write)>, Failure> {
    // Aligned, so that a read at its revision sees everything that was written before.
    let now = dispatcher.aligned_timestamp(deadline).await?;
    let Some(old) = read(dispatcher, keys, now, deadline).await? else { return Ok(None) };
    let new = beginning(old.revisions.revision(now).max(revision_min), now)?;
    Ok(Some((now, put(keys, new))))
}
