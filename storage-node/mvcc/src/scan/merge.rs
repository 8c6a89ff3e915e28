//! Merges the intents that a read sees into the versions: its own, and those of committed transactions.

use super::{Entry, Page, ScanOptions, committed};
use crate::read::intent_value;
use crate::record::{LockKind, LockRecord};
use crate::{PageWork, ReadContext, Result, TombstoneSet};
use bytes::Bytes;
use rangedb_engine::Snapshot;
use rangedb_types::Span;
use rangedb_types::key::{is_lock_key, next_key};

/// A count has to list the keys among which there are intents. Its page ends after so many in one window.
const LISTED_KEYS_MAX: usize = 16_384;

/// In the order of the scan.
pub(super) type Intents = Vec<(Vec<u8>, LockRecord)>;

/// Reads one page of a span in which the read sees these intents, and none blocks it.
pub(super) fn scan(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    span: &Span,
    mut intents: Intents,
    context: ReadContext<'_>,
    options: &ScanOptions,
    work: &mut PageWork,
) -> Result<Page> {
    intents.retain(|(key, _)| !(options.skips_lock_keys && is_lock_key(key)));
    if options.count_only && !intents.is_empty() {
        let (limit, bytes_max) = (LISTED_KEYS_MAX, ScanOptions::default().bytes_max);
        let listed =
            ScanOptions { limit, bytes_max, keys_only: true, count_only: false, ..*options };
        let page = scan(snapshot, tombstones, span, intents, context, &listed, work)?;
        return Ok(Page { entries: Vec::new(), ..page });
    }
    // Each deletion may take an entry out of the page, which would otherwise end empty after `limit` deleted keys.
    let deletions = intents.iter().filter(|(_, lock)| lock.kind == LockKind::Delete).count();
    let limit = if options.limit == 0 { 0 } else { options.limit.saturating_add(deletions) };
    let widened = ScanOptions { limit, ..*options };
    let versions = committed::scan(snapshot, tombstones, span, context.read_ts, &widened, work)?;
    if intents.is_empty() {
        Ok(versions)
    } else {
        merge(snapshot, intents, versions, &context, options)
    }
}

/// Merges intents into a page of committed entries. If the result exceeds the page's limits, the page ends earlier.
fn merge(
    snapshot: &dyn Snapshot,
    intents: Intents,
    committed: Page,
    context: &ReadContext<'_>,
    options: &ScanOptions,
) -> Result<Page> {
    let before = |a: &[u8], b: &[u8]| if options.reverse { a > b } else { a < b };
    let covered = |key: &[u8]| match &committed.resume {
        Some(resume) if options.reverse => key >= &resume[..],
        Some(resume) => key < &resume[..],
        None => true,
    };
    let mut intents = intents.into_iter().filter(|(key, _)| covered(key)).peekable();
    let mut committed_entries = committed.entries.into_iter().peekable();
    let (mut entries, mut bytes): (Vec<Entry>, usize) = (Vec::new(), 0);
    loop {
        let next = match (intents.peek(), committed_entries.peek()) {
            (None, None) => break,
            (Some((key, _)), Some(entry)) if before(&entry.key, key) => committed_entries.next(),
            (None, Some(_)) => committed_entries.next(),
            (Some(_), _) => {
                let (key, lock) = intents.next().expect("peek returned an intent");
                let same_key = committed_entries.next_if(|entry| entry.key[..] == key[..]);
                match intent_value(snapshot, &key, lock, context, options.keys_only)? {
                    None => same_key,
                    Some(value) => value.map(|value| Entry {
                        key: key.into(),
                        value: value.bytes,
                        version: value.version,
                        expiry: value.expiry,
                    }),
                }
            }
        };
        let Some(entry) = next else { continue };
        let size = entry.key.len() + entry.value.len();
        let full = options.limit > 0 && entries.len() == options.limit;
        if !entries.is_empty() && (full || bytes + size > options.bytes_max) {
            let resume = if options.reverse { next_key(&entry.key).into() } else { entry.key };
            return Ok(page(entries, Some(resume)));
        }
        bytes += size;
        entries.push(entry);
    }
    Ok(page(entries, committed.resume))
}

fn page(entries: Vec<Entry>, resume: Option<Bytes>) -> Page {
    let has_expiring = entries.iter().any(|entry| entry.expiry.is_some());
    Page { count: entries.len(), has_expiring, entries, resume }
}
