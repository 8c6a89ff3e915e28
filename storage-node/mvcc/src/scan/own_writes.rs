//! Scans of a pessimistic transaction, which has to see its own writes: they are intents until its commit.
//!
//! Owns: merging the transaction's intents into the committed versions. Must not know: when an intent blocks others.

use super::{Entry, Page, ScanOptions, committed};
use crate::key::{bounds, decode_key};
use crate::read::provisional_value;
use crate::record::LockRecord;
use crate::{ReadContext, Result, TombstoneSet};
use bytes::Bytes;
use rangedb_engine::{Family, Snapshot};
use rangedb_types::key::next_key;
use rangedb_types::{Span, Timestamp};

/// The maximum number of own intents that are merged into one page.
const INTENTS_PER_PAGE: usize = 1_024;

/// Reads one page of a span, including the reader's own writes.
pub(super) fn scan(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    span: &Span,
    context: ReadContext<'_>,
    options: &ScanOptions,
) -> Result<Page> {
    let mut remaining = span.clone();
    loop {
        let (own, next) = own_intents(snapshot, &remaining, context.reader, options.reverse)?;
        let mut part = remaining.clone();
        match next {
            Some(key) if options.reverse => part.start = next_key(&key),
            Some(key) => part.end = key,
            None => {}
        }
        let committed = committed::scan(snapshot, tombstones, &part, context, options)?;
        let mut page = merge(snapshot, own, committed, options)?;
        if page.resume.is_none() && part != remaining {
            let bound = if options.reverse { part.start } else { part.end };
            page.resume = Some(bound.into());
        }
        let Some(resume) = page.resume.as_ref().filter(|_| page.entries.is_empty()) else {
            return Ok(page);
        };
        // The transaction sees no key of this part.
        if options.reverse {
            remaining.end = resume.to_vec();
        } else {
            remaining.start = resume.to_vec();
        }
    }
}

type Intents = Vec<(Vec<u8>, LockRecord)>;

/// The transaction's intents in the order of the scan, and the key of the first one beyond the limit.
fn own_intents(
    snapshot: &dyn Snapshot,
    span: &Span,
    reader: Timestamp,
    reverse: bool,
) -> Result<(Intents, Option<Vec<u8>>)> {
    let bounds = bounds(span);
    let mut iter = snapshot.iterator(Family::Lock, &bounds.lower, &bounds.upper)?;
    let mut found = Vec::new();
    let mut valid = if reverse { iter.seek_to_last()? } else { iter.seek_to_first()? };
    while valid {
        let lock = LockRecord::decode(iter.value())?;
        if lock.start_ts == reader {
            let key = decode_key(Family::Lock, iter.key())?;
            if found.len() == INTENTS_PER_PAGE {
                return Ok((found, Some(key)));
            }
            found.push((key, lock));
        }
        valid = if reverse { iter.prev()? } else { iter.next()? };
    }
    Ok((found, None))
}

/// Merges intents into a page of committed entries. If the result exceeds the page's limits, the page ends earlier.
fn merge(
    snapshot: &dyn Snapshot,
    own: Intents,
    committed: Page,
    options: &ScanOptions,
) -> Result<Page> {
    let before = |a: &[u8], b: &[u8]| if options.reverse { a > b } else { a < b };
    let covered = |key: &[u8]| match &committed.resume {
        Some(resume) if options.reverse => key >= &resume[..],
        Some(resume) => key < &resume[..],
        None => true,
    };
    let mut own = own.into_iter().filter(|(key, _)| covered(key)).peekable();
    let mut committed_entries = committed.entries.into_iter().peekable();
    let (mut entries, mut bytes): (Vec<Entry>, usize) = (Vec::new(), 0);
    loop {
        let next = match (own.peek(), committed_entries.peek()) {
            (None, None) => break,
            (Some((key, _)), Some(entry)) if before(&entry.key, key) => committed_entries.next(),
            (None, Some(_)) => committed_entries.next(),
            (Some(_), _) => {
                let (key, lock) = own.next().expect("peek returned an intent");
                let same_key = committed_entries.next_if(|entry| entry.key[..] == key[..]);
                match provisional_value(snapshot, &key, &lock)? {
                    None => same_key,
                    Some(value) => value.map(|value| Entry {
                        key: key.into(),
                        value: if options.keys_only { Bytes::new() } else { value.bytes },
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
