//! Finds out whether a change log has writes that its cluster has lost.
//!
//! The position of a log is in placement, so it goes back in time with data folders that are put back, and the files do
//! not. Files beyond the position are also left by a gateway that has failed, but the cluster still has their changes.

use super::registry::Jobs;
use crate::runner::JobError;
use rangedb_backup::{ChangeLog, Entry, EntryKind};
use rangedb_gateway_core::dispatch::ReadPolicy;
use rangedb_gateway_core::watch::{HistoryFilter, HistoryReader};
use rangedb_types::{Span, Timestamp};
use std::sync::Arc;

const HISTORY_PAGE_BYTES: u64 = 64 << 10;

/// True if the log has a change above `position` that the cluster does not have.
pub(super) async fn has_lost_changes(
    jobs: &Jobs,
    log: &ChangeLog,
    position: Timestamp,
) -> Result<bool, JobError> {
    let last = match last_change(log, position).await {
        Ok(Some(last)) => last,
        Err(error) if error.is_retryable() => return Err(error.into()),
        // Files that are missing or damaged are written again, or reported when the log goes on.
        Ok(None) | Err(_) => return Ok(false),
    };
    let version = Timestamp(last.version);
    if version > jobs.now().await? {
        return Ok(true);
    }
    let span = match last.kind() {
        EntryKind::DeleteRange => Span { start: last.key.to_vec(), end: last.value.to_vec() },
        _ => Span::of_key(&last.key),
    };
    let (dispatcher, spans) = (Arc::clone(&jobs.dispatcher), std::slice::from_ref(&span));
    let mut history =
        HistoryReader::new(dispatcher, span.clone(), version.prev(), HISTORY_PAGE_BYTES, false);
    let filter = HistoryFilter { spans, previous_values: false, policy: ReadPolicy::Leader };
    while history.reached() < version {
        if !history.advance(version, filter).await?.changes.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The newest change of a key that the checkpoint covers, if it is above `position`.
async fn last_change(
    log: &ChangeLog,
    position: Timestamp,
) -> Result<Option<Entry>, rangedb_backup::Error> {
    let files_until = Timestamp(log.checkpoint().await?.files_until);
    if files_until <= position {
        return Ok(None);
    }
    for file in log.files(position, files_until).await?.into_iter().rev() {
        if let Some(last) = log.read(file).await?.entries.pop() {
            return Ok(Some(last).filter(|last| last.version > position.0));
        }
    }
    Ok(None)
}
