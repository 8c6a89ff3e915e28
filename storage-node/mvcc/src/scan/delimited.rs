//! Scans with a delimiter. The first key that the read sees in a directory becomes its common prefix, and the scan goes
//! on after the directory. So a directory without such a key is not listed, and the other keys of a listed one are not
//! read.

use super::merge::{self, Intents};
use super::{Entry, Page, ScanOptions};
use crate::{PageWork, ReadContext, Result, TombstoneSet};
use bytes::Bytes;
use rangedb_engine::Snapshot;
use rangedb_types::delimiter::after_prefix;
use rangedb_types::{Span, Timestamp};

/// Opening an iterator costs about as much as reading so many bytes, and so does copying an intent.
const ITERATOR_BYTES: usize = 2_048;
const INTENT_BYTES: usize = 64;

/// As [`merge::scan`], which is called again after each directory.
pub(super) fn scan(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    span: &Span,
    mut intents: Intents,
    context: ReadContext<'_>,
    options: &ScanOptions,
    work: &mut PageWork,
) -> Result<Page> {
    let (mut page, mut rest, mut left) = (Page::default(), span.clone(), *options);
    loop {
        let mut found =
            merge::scan(snapshot, tombstones, &rest, intents.clone(), context, &left, work)?;
        work.add_record(ITERATOR_BYTES + INTENT_BYTES * intents.len());
        let next = end_at_directory(&mut found, &rest, options);
        let bytes: usize = found.entries.iter().map(|it| it.key.len() + it.value.len()).sum();
        // Only the first entry of a page may exceed its size.
        if page.count > 0 && bytes > left.bytes_max {
            break;
        }
        page.append(found);
        let Some(next) = next else { return Ok(page) };
        rest = next;
        if work.is_spent() || (options.limit > 0 && page.count >= options.limit) {
            break;
        }
        intents.retain(|(key, _)| rest.contains(key));
        left.limit = options.limit.saturating_sub(page.count);
        left.bytes_max = left.bytes_max.saturating_sub(bytes);
    }
    page.resume = Some(if options.reverse { rest.end } else { rest.start }.into());
    Ok(page)
}

/// Ends a page of `span` with the common prefix of its first key that has one. Takes the page's resume key, and returns
/// what is left of the span.
fn end_at_directory(page: &mut Page, span: &Span, options: &ScanOptions) -> Option<Span> {
    let resume = page.resume.take();
    let directory = page.entries.iter().enumerate().find_map(|(at, entry)| {
        Some((at, Bytes::copy_from_slice(options.delimiter?.common_prefix(&entry.key)?)))
    });
    let Some((at, key)) = directory else {
        let mut rest = span.clone();
        *(if options.reverse { &mut rest.end } else { &mut rest.start }) = resume?.to_vec();
        return (!rest.is_empty()).then_some(rest);
    };
    let rest = after_prefix(span, &key, options.reverse);
    // `has_expiring` stays, because the directory may expire with that key.
    page.entries.truncate(at);
    page.entries.push(Entry { key, value: Bytes::new(), version: Timestamp::ZERO, expiry: None });
    page.count = page.entries.len();
    rest
}
