//! Lets scans seek past deleted spans, so that reading the head of a queue does not visit every key that was trimmed.
//!
//! A span has only versions below the timestamp of its tombstone, except where keys were written afterwards: a deletion
//! holds the latch or the intent of its span from before it gets its timestamp until it is applied. [`LaterWrites`]
//! records these exceptions. It exists only in memory, so tombstones that were loaded allow no seek.

use super::TombstoneSet;
use super::index::ordered_end;
use crate::Result;
use crate::key::{decode_key, encode_key, split_version};
use rangedb_engine::{Family, Iter};
use rangedb_types::{Span, Timestamp};
use std::cmp::Reverse;

/// The number of parts in which later writes are recorded.
const PARTS_MAX: usize = if cfg!(test) { 16 } else { 32 };
/// A scan asks for a deleted span after this many moves, because a seek costs as much as several of them.
const MOVES_PER_CHECK: usize = if cfg!(test) { 2 } else { 16 };

/// Where keys were written under range tombstones. It may name more keys and newer versions than were written, and
/// never forgets any, so that it also holds for every earlier state.
#[derive(Debug, Default)]
pub(super) struct LaterWrites {
    /// Ordered by start. They may overlap.
    parts: Vec<WrittenPart>,
    writes: u64,
}

#[derive(Debug)]
struct WrittenPart {
    /// Bounded.
    span: Span,
    newest: Timestamp,
    writes: u64,
    /// The number of its last write among all writes.
    last: u64,
}

impl LaterWrites {
    pub(super) fn add(&mut self, key: &[u8], version: Timestamp) {
        self.writes += 1;
        let at = self.parts.partition_point(|part| part.span.start.as_slice() <= key);
        let (span, last) = (Span::of_key(key), self.writes);
        self.parts.insert(at, WrittenPart { span, newest: version, writes: 1, last });
        if self.parts.len() > PARTS_MAX {
            self.join_neighbours();
        }
    }

    /// Joins the two neighbours that have the fewest writes for their age. Parts then grow with their age, and a scan
    /// of keys that are written in order visits about as many deleted ones as were written since their deletion.
    fn join_neighbours(&mut self) {
        let cost = |at: usize| {
            let (a, b) = (&self.parts[at], &self.parts[at + 1]);
            (a.writes + b.writes) as f64 / (self.writes - a.last.max(b.last) + 1) as f64
        };
        let cheapest = (0..self.parts.len() - 1).min_by(|a, b| cost(*a).total_cmp(&cost(*b)));
        let at = cheapest.expect("there are several parts");
        let next = self.parts.remove(at + 1);
        let part = &mut self.parts[at];
        part.span.end = std::mem::take(&mut part.span.end).max(next.span.end);
        part.newest = part.newest.max(next.newest);
        part.writes += next.writes;
        part.last = part.last.max(next.last);
    }

    /// The part of `span` around `key` that has no version at or above `timestamp`; `None` if the key may have one.
    pub(super) fn unwritten(&self, span: &Span, key: &[u8], timestamp: Timestamp) -> Option<Span> {
        let mut span = span.clone();
        for written in self.parts.iter().filter(|part| part.newest >= timestamp) {
            let Span { start, end } = &written.span;
            if key < start.as_slice() {
                if span.contains(start) {
                    span.end.clone_from(start);
                }
            } else if key < end.as_slice() {
                return None;
            } else if span.start < *end {
                span.start.clone_from(end);
            }
        }
        Some(span)
    }
}

/// Moves an iterator of the write family past keys whose versions are all below a tombstone at or below `read_ts`.
pub(crate) struct HiddenKeys<'a> {
    tombstones: &'a TombstoneSet,
    read_ts: Timestamp,
    moves: usize,
}

impl<'a> HiddenKeys<'a> {
    pub(crate) const fn new(tombstones: &'a TombstoneSet, read_ts: Timestamp) -> Self {
        Self { tombstones, read_ts, moves: 0 }
    }

    /// Replaces `seek_to_first` of an iterator over a span that begins at `start`.
    pub(crate) fn seek_to_first(&self, iter: &mut dyn Iter, start: &[u8]) -> Result<bool> {
        match self.seek_behind(iter, start)? {
            Some(valid) => Ok(valid),
            None => Ok(iter.seek_to_first()?),
        }
    }

    /// Call after each move to a greater record. The iterator stays, or moves to the newest record of a greater key.
    /// Returns whether it is still valid.
    pub(crate) fn skip(&mut self, iter: &mut dyn Iter) -> Result<bool> {
        let Some(key) = self.key_to_check(iter)? else { return Ok(true) };
        Ok(self.seek_behind(iter, &key)?.unwrap_or(true))
    }

    /// As [`Self::skip`], to the oldest record of a smaller key.
    pub(crate) fn skip_back(&mut self, iter: &mut dyn Iter) -> Result<bool> {
        let Some(key) = self.key_to_check(iter)? else { return Ok(true) };
        let spans = self.tombstones.hidden_spans(&key, self.read_ts, |it| Reverse(it.start));
        match spans.into_iter().flatten().map(|span| span.start).min() {
            Some(start) => Ok(iter.seek_for_prev(&encode_key(&start))?),
            None => Ok(true),
        }
    }

    fn key_to_check(&mut self, iter: &dyn Iter) -> Result<Option<Vec<u8>>> {
        self.moves += 1;
        if self.tombstones.later_writes.is_none() || !self.moves.is_multiple_of(MOVES_PER_CHECK) {
            return Ok(None);
        }
        let (encoded, _) = split_version(Family::Write, iter.key())?;
        decode_key(Family::Write, encoded).map(Some)
    }

    /// `None` if the iterator was not moved, because the key is not known to be hidden.
    fn seek_behind(&self, iter: &mut dyn Iter, key: &[u8]) -> Result<Option<bool>> {
        let spans = self.tombstones.hidden_spans(key, self.read_ts, |it| it.end);
        match spans.iter().flatten().map(ordered_end).max() {
            Some((true, _)) => Ok(Some(false)),
            Some((false, end)) => Ok(Some(iter.seek(&encode_key(end))?)),
            None => Ok(None),
        }
    }
}
