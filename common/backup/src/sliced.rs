//! Divides what a job writes into slices, by the bytes that it reads. So a job knows how far it is within a range, also
//! while a comparison finds no difference.

use crate::changes::{EntryStream, IsSame, change, join};
use crate::records::Entry;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};

/// Entries in key order. A slice ends with the key with which `slice_bytes` were read.
pub struct SlicedEntries<'a, E> {
    keys: BoxStream<'a, Result<ReadKey, E>>,
    slice_bytes: u64,
    /// The first key of the next slice.
    next: Option<ReadKey>,
}

struct ReadKey {
    key: Bytes,
    read_bytes: u64,
    /// `None` if nothing is to be written.
    entry: Option<Entry>,
}

impl<'a, E: Send + 'a> SlicedEntries<'a, E> {
    pub fn new(entries: EntryStream<'a, E>, slice_bytes: u64) -> Self {
        let keys = entries.map_ok(|entry| ReadKey {
            key: entry.key.clone(),
            read_bytes: entry.memory_bytes(),
            entry: Some(entry),
        });
        Self { keys: keys.fuse().boxed(), slice_bytes, next: None }
    }

    /// The entries of [`crate::difference`]. A key that both states have counts once.
    pub fn of_difference(
        from: EntryStream<'a, E>,
        to: EntryStream<'a, E>,
        is_same: IsSame,
        slice_bytes: u64,
    ) -> Self {
        let keys = join(from, to, move |from, to| {
            let larger = from.iter().chain(&to).max_by_key(|entry| entry.size_bytes())?;
            let (key, read_bytes) = (larger.key.clone(), larger.memory_bytes());
            Some(ReadKey { key, read_bytes, entry: change(from, to, is_same) })
        });
        Self { keys: keys.fuse().boxed(), slice_bytes, next: None }
    }

    pub fn next_slice(&mut self) -> EntryStream<'_, E> {
        let entries = stream::try_unfold((self, 0), |(sliced, mut bytes)| async move {
            loop {
                if sliced.next.is_none() {
                    sliced.next = sliced.keys.try_next().await?;
                }
                let has_room = bytes < sliced.slice_bytes.max(1);
                let Some(read) = sliced.next.take_if(|_| has_room) else { return Ok(None) };
                bytes += read.read_bytes;
                if let Some(entry) = read.entry {
                    return Ok(Some((entry, (sliced, bytes))));
                }
            }
        });
        entries.fuse().boxed()
    }

    /// Once a slice was read to its end: the first key of the next one, or `None` if it was the last.
    pub fn next_key(&self) -> Option<&[u8]> {
        self.next.as_ref().map(|read| &read.key[..])
    }
}
