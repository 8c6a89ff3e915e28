//! The checksums by which two clusters compare their keys. `ChecksumExportResponse` defines them.

use super::error::LinkError;
use super::keys::StoredKeys;
use bytes::Bytes;
use rangedb_backup::Entry;
use rangedb_proto::v1::checksum_export_response::{OfKey, OfSpan};
use rangedb_proto::v1::{ChecksumExportRequest, ChecksumExportResponse};
use rangedb_types::key::next_key;
use ring::digest::{Context, SHA256};
use std::time::Duration;
use tokio::time::Instant;

/// The keys under one checksum, and the spans of one answer.
pub(super) const SPAN_KEYS_MAX: usize = 256;
const SPANS_MAX: usize = 64;
/// An answer ends after this time, which is far below the time limit of the call.
const READ_TIME: Duration = Duration::from_secs(1);

/// `None` for a value that expires at or below `expired_version`: one of the clusters may have removed it.
pub(super) fn of_key(entry: &Entry, expired_version: u64) -> Option<OfKey> {
    if (1..=expired_version).contains(&entry.expiry_version) {
        return None;
    }
    let mut sum = Context::new(&SHA256);
    sum.update(&(entry.key.len() as u64).to_be_bytes());
    sum.update(&entry.expiry_version.to_be_bytes());
    sum.update(&entry.key);
    sum.update(&entry.value);
    // A copy, because the key shares its memory with the values of its page.
    let key = Bytes::copy_from_slice(&entry.key);
    Some(OfKey { key, checksum: Bytes::copy_from_slice(sum.finish().as_ref()) })
}

pub(super) fn of_span(keys: &[OfKey]) -> Bytes {
    let mut sum = Context::new(&SHA256);
    keys.iter().for_each(|key| sum.update(&key.checksum));
    Bytes::copy_from_slice(sum.finish().as_ref())
}

/// The answer of a source, from the keys of the request's span.
pub(super) async fn list(
    mut stored: StoredKeys,
    request: &ChecksumExportRequest,
) -> Result<ChecksumExportResponse, LinkError> {
    let (mut spans, mut keys, mut end) = (Vec::new(), Vec::new(), request.end.clone());
    let until = Instant::now() + READ_TIME;
    while let Some(entry) = stored.next_if(|_| true).await? {
        keys.extend(of_key(&entry, request.expired_version));
        let is_full = keys.len() == SPAN_KEYS_MAX;
        let is_last_span = request.each_key || spans.len() + 1 == SPANS_MAX;
        if (is_full && is_last_span) || Instant::now() >= until {
            end = next_key(&entry.key).into();
            break;
        }
        if is_full {
            spans.push(OfSpan { end: next_key(&entry.key).into(), checksum: of_span(&keys) });
            keys.clear();
        }
    }
    if !request.each_key {
        spans.push(OfSpan { end: end.clone(), checksum: of_span(&std::mem::take(&mut keys)) });
    }
    Ok(ChecksumExportResponse { spans, keys, end, received_version: 0 })
}
