//! The known locations of spans, and the keys for which the next poll asks.
//!
//! Invariant: no two spans overlap.

use bytes::Bytes;
use rangedb_proto::v1::SpanLocation;
use rangedb_proto::{LOCATED_KEY_BYTES_MAX, LOCATED_KEYS_MAX};
use rangedb_types::{end_bound, is_before_end};
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

/// About 1.5 MiB with the longest bounds. Polls renew so many spans in about a minute.
pub const SPANS_MAX: usize = 4096;

#[derive(Debug)]
struct Entry {
    location: SpanLocation,
    /// The number of the last poll that asks for it.
    poll: u64,
}

#[derive(Debug, Default)]
pub struct Spans {
    by_start: BTreeMap<Bytes, Entry>,
    wanted: Vec<Bytes>,
    begun_polls: u64,
}

impl Spans {
    /// Also notes the key for the next poll, unless that is full or has a key of the same span.
    pub fn find(&mut self, key: &[u8]) -> Option<&SpanLocation> {
        let before = self.by_start.range_mut::<[u8], _>((Unbounded, Included(key))).next_back();
        let mut entry = before.map(|(_, it)| it).filter(|it| is_before_end(key, &it.location.end));
        let next_poll = self.begun_polls + 1;
        if self.wanted.len() < LOCATED_KEYS_MAX
            && entry
                .as_mut()
                .is_none_or(|it| std::mem::replace(&mut it.poll, next_poll) < next_poll)
        {
            self.wanted.push(Bytes::copy_from_slice(&key[..key.len().min(LOCATED_KEY_BYTES_MAX)]));
        }
        entry.map(|it| &it.location)
    }

    pub fn begin_poll(&mut self) -> Vec<Bytes> {
        self.begun_polls += 1;
        std::mem::take(&mut self.wanted)
    }

    /// Replaces the spans that it overlaps. A full cache drops those of its oldest poll.
    pub fn insert(&mut self, mut location: SpanLocation) {
        while let Some(start) = self.last_overlapping(&location) {
            self.by_start.remove(&start);
        }
        if self.by_start.len() >= SPANS_MAX {
            let oldest = self.by_start.values().map(|it| it.poll).min();
            self.by_start.retain(|_, it| Some(it.poll) > oldest);
        }
        // Decoded bounds would keep the buffer of their whole response.
        location.start = Bytes::copy_from_slice(&location.start);
        location.end = Bytes::copy_from_slice(&location.end);
        self.by_start.insert(location.start.clone(), Entry { location, poll: self.begun_polls });
    }

    fn last_overlapping(&self, new: &SpanLocation) -> Option<Bytes> {
        let (start, last) =
            self.by_start.range::<[u8], _>((Unbounded, end_bound(&new.end))).next_back()?;
        is_before_end(&new.start, &last.location.end).then(|| start.clone())
    }
}
