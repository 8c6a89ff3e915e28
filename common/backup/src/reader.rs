//! Reads complete backups. Invariant: one index and one data file of each backup are in memory at a time.

use crate::archive::Archive;
use crate::changes::join;
use crate::error::{Error, Result};
use crate::layout::{self, MetadataFile};
use crate::records::{DataFile, Entries, Entry, EntryKind, Index, Manifest};
use futures::future::ready;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use rangedb_types::{Span, Timestamp};

/// Longer than every name of a data file. Errors repeat the name.
const NAME_BYTES_MAX: usize = 128;

/// The data files of a backup that may have keys of a span, in key order. The stream goes on after an error.
pub fn data_files(
    archive: &Archive,
    backup: &Manifest,
    span: &Span,
) -> BoxStream<'static, Result<DataFile>> {
    let (archive, version, span) = (archive.clone(), Timestamp(backup.version), span.clone());
    let mut parts = backup.parts();
    parts.retain(|(_, part)| part.overlaps(&span));
    let indexes = stream::iter(parts).then(move |(part, span)| {
        let archive = archive.clone();
        async move { read_index(&archive, &layout::index(version, part), &span).await }
    });
    let files = indexes.map_ok(|index| stream::iter(index.files).map(Ok)).try_flatten();
    files.try_filter(move |file| ready(span.overlaps(&span_of(file)))).boxed()
}

pub(crate) async fn read_index(archive: &Archive, name: &str, part: &Span) -> Result<Index> {
    let index = archive.read(name).await?;
    match problem_of(&index, part) {
        Some(why) => Err(Error::Damaged { file: archive.store.shown(name), why }),
        None => Ok(index),
    }
}

/// Why an index is not that of a span. Readers join the files of backups by key, so files out of order would bring back
/// replaced values.
pub(crate) fn problem_of(index: &Index, span: &Span) -> Option<&'static str> {
    let differs = |own: &Option<Vec<u8>>, bound: &[u8]| own.as_ref().is_some_and(|it| it != bound);
    if differs(&index.start, &span.start) || differs(&index.end, &span.end) {
        return Some("it belongs to another plan");
    }
    let is_valid = |file: &DataFile| {
        file.name.len() <= NAME_BYTES_MAX && file.start < file.end && span.covers(&span_of(file))
    };
    let is_ordered = index.files.is_sorted_by(|a, b| a.end <= b.start);
    (!is_ordered || !index.files.iter().all(is_valid))
        .then_some("its files are invalid or out of order")
}

fn span_of(file: &DataFile) -> Span {
    Span { start: file.start.clone(), end: file.end.clone() }
}

/// The entries of a data file that lie in a span.
pub async fn read_data(archive: &Archive, file: &DataFile, span: &Span) -> Result<Vec<Entry>> {
    let Entries { mut entries } = archive.read(&file.name).await?;
    let listed = span_of(file);
    let is_ordered = entries.is_sorted_by(|a, b| a.key < b.key)
        && entries.iter().all(|entry| listed.contains(&entry.key));
    if entries.len() as u64 != file.entries || !is_ordered {
        let file = archive.store.shown(&file.name);
        return Err(Error::Damaged { file, why: "it does not match its index" });
    }
    entries.retain(|entry| span.contains(&entry.key));
    Ok(entries)
}

/// Placement's metadata in a backup.
pub async fn read_metadata(
    archive: &Archive,
    backup: Timestamp,
    file: MetadataFile,
) -> Result<Vec<u8>> {
    archive.read(&layout::metadata(backup, file)).await
}

/// The keys of a span at the version of the last backup of a chain, in key order.
pub fn read_state(
    archive: &Archive,
    chain: &[Manifest],
    span: &Span,
) -> BoxStream<'static, Result<Entry>> {
    let mut state = stream::empty().boxed();
    for backup in chain {
        let (files, archive, span) =
            (data_files(archive, backup, span), archive.clone(), span.clone());
        let files = files.and_then(move |file| {
            let (archive, span) = (archive.clone(), span.clone());
            async move { Ok(stream::iter(read_data(&archive, &file, &span).await?).map(Ok)) }
        });
        state = join(state, files.try_flatten().boxed(), |older, newer| {
            newer.or(older).filter(|entry| entry.kind() == EntryKind::Put)
        });
    }
    state
}
