//! How far the history of one part of a span was read, and the changes that the part holds back.

use bytes::Bytes;
use prost::Message as _;
use rangedb_proto::internal::v1::{NodeChange, NodeHistoryResult};
use rangedb_service::calls::CALL_BYTES;
use rangedb_types::{RangeDescriptor, RangeId, Span, Timestamp, planted};
use std::collections::VecDeque;

/// The memory of a change besides its keys and values.
const CHANGE_BYTES: u64 = size_of::<NodeChange>() as u64;

/// The memory of a change.
pub(in crate::watch) fn change_bytes(change: &NodeChange) -> u64 {
    change.encoded_len() as u64 + CHANGE_BYTES
}

/// The index from which a node searches a range's Raft log instead of scanning the keys. All changes that the part has
/// not read yet were written after this index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogCursor {
    pub range_id: RangeId,
    /// The range's `epoch.version`. A split or merge invalidates the cursor, because it brings changes that are not in
    /// this log.
    pub bounds_version: u64,
    pub index: u64,
}

impl LogCursor {
    pub(super) fn new(range: &RangeDescriptor, index: u64) -> Self {
        Self { range_id: range.range_id, bounds_version: range.epoch.version, index }
    }

    /// True if both cursors belong to the same range with the same bounds, so that their indexes are comparable.
    fn continues(&self, other: &Self) -> bool {
        (self.range_id, self.bounds_version) == (other.range_id, other.bounds_version)
    }
}

/// Where the next page of a part's history begins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HistoryPosition {
    /// The changes above this version are still to be read.
    pub after: Timestamp,
    /// Set if a page ended within the version `after`: its changes from this key on are still to be read, too.
    pub from_key: Option<Bytes>,
}

/// The part of the span that lies in one range. A range with very many versions has several parts at first.
#[derive(Debug, Default)]
pub(super) struct Part {
    pub span: Span,
    pub position: HistoryPosition,
    /// The version up to which this part of the span was read completely. Each change up to there was either returned
    /// to the caller or is buffered in `changes`.
    pub reached: Timestamp,
    pub log: Option<LogCursor>,
    /// A position in the range's Raft log, and a timestamp that was fetched after that position was applied. All
    /// changes above the timestamp lie after the position, so the position can become `log` once `reached` gets to the
    /// timestamp.
    pub next_log: Option<(LogCursor, Timestamp)>,
    /// The changes of the last page that are held back, their memory, and the `log` with which that page was read.
    pub changes: VecDeque<NodeChange>,
    pub held_bytes: u64,
    page_log: Option<LogCursor>,
    /// The size that the next page is expected to need, and that of its first change.
    expected_bytes: u64,
    next_bytes: u64,
}

impl Part {
    /// A part whose changes above `after` are to be read.
    pub(super) fn new(span: Span, after: Timestamp) -> Self {
        let position = HistoryPosition { after, from_key: None };
        Self { span, position, reached: after, ..Self::default() }
    }

    /// True if this part needs another page to reach `until`. A part that still holds changes waits.
    pub(super) fn is_due(&self, until: Timestamp) -> bool {
        self.reached < until && self.changes.is_empty()
    }

    /// A version and a key below which the part has no unread change.
    pub(super) fn unread_from(&self) -> (u64, &[u8]) {
        match &self.position.from_key {
            Some(key) => (self.position.after.0, Ord::max(&key[..], &self.span.start[..])),
            None => (self.position.after.0.saturating_add(1), &self.span.start[..]),
        }
    }

    /// The size of the next page, within `share` unless one change is larger. Most pages are nearly empty, so the first
    /// one has a size that needs no reservation.
    pub(super) fn page_bytes(&self, share: u64) -> u64 {
        self.expected_bytes.min(share).max(self.next_bytes).max(CALL_BYTES)
    }

    /// Drops the held changes from the one with this index on, and goes back to read them again.
    pub(super) fn rewind_to(&mut self, index: usize) {
        let Some(first) = self.changes.get(index) else { return };
        let after = Timestamp(first.version);
        self.position =
            HistoryPosition { after, from_key: Some(Bytes::copy_from_slice(&first.key)) };
        (self.reached, self.log, self.next_bytes) =
            (after.prev(), self.page_log, change_bytes(first));
        self.changes.truncate(index);
        self.changes.shrink_to_fit();
        self.held_bytes = self.changes.iter().map(change_bytes).sum();
    }

    /// Keeps the held changes that fit into `bytes`, but at least one. The deletion of a span stays with a change of its
    /// first key, because a position cannot lie between them.
    pub(super) fn keep(&mut self, bytes: u64) {
        let mut sum = 0;
        let fitting = self.changes.iter().take_while(|change| {
            sum += change_bytes(change);
            sum <= bytes
        });
        let count = fitting.count();
        let Some(last) = self.changes.get(count.saturating_sub(1)) else { return };
        let is_kept = |it: &NodeChange| (it.version, &it.key) <= (last.version, &last.key);
        self.rewind_to(self.changes.partition_point(is_kept));
    }

    /// Moves the held changes below a version and key to `taken`.
    pub(super) fn take_below(&mut self, end: (u64, &[u8]), taken: &mut Vec<NodeChange>) {
        let count = self.changes.partition_point(|change| (change.version, &change.key[..]) < end);
        self.held_bytes -= self.changes.range(..count).map(change_bytes).sum::<u64>();
        taken.extend(self.changes.drain(..count));
        if self.changes.is_empty() {
            self.changes = VecDeque::new();
        }
    }

    /// A new part that reads the history of `span` from where this part has stopped. It inherits neither the log cursor
    /// nor the held changes.
    pub(super) fn with_span(&self, span: Span) -> Self {
        Self { span, position: self.position.clone(), reached: self.reached, ..Self::default() }
    }

    /// Divides the part at the sorted range bounds `starts`, and appends the pieces to `parts`. A part with a log
    /// cursor or buffered changes is appended whole.
    pub(super) fn divide_at(mut self, starts: &[&[u8]], parts: &mut Vec<Self>) {
        if self.log.is_none() && self.changes.is_empty() {
            let first = starts.partition_point(|start| **start <= *self.span.start);
            for start in &starts[first..] {
                if !self.span.contains(start) {
                    break;
                }
                let before = std::mem::replace(&mut self.span.start, start.to_vec());
                parts.push(self.with_span(Span { start: before, end: start.to_vec() }));
            }
        }
        parts.push(self);
    }

    /// Clips the spans of `filter` to the keys of this part, and drops those that lie outside.
    pub(super) fn spans(&self, filter: &[Span]) -> Vec<Span> {
        filter.iter().filter_map(|span| span.intersect(&self.span)).collect()
    }

    /// Advances the part to `until` without reading, when no wanted change lies in between.
    pub(super) fn skip_to(&mut self, until: Timestamp, log: Option<LogCursor>) {
        self.position = HistoryPosition { after: until, from_key: None };
        (self.reached, self.log, self.expected_bytes, self.next_bytes) = (until, log, 0, 0);
    }

    /// Adds a page that `range` has returned to a part without held changes. Returns this part, cut to the keys that the node has searched, and new
    /// parts for its other keys.
    pub(super) fn advance(
        mut self,
        page: NodeHistoryResult,
        range: &RangeDescriptor,
        floor: Option<LogCursor>,
        until: Timestamp,
    ) -> Vec<Self> {
        let mut parts = Vec::new();
        let mut searched = range.span.clone();
        if planted!("watch-misses-split") {
            searched.end.clear();
        }
        if let Some(end) = &page.searched_end {
            searched.end = end.to_vec();
        }
        if let Some(inside) = self.span.intersect(&searched).filter(|inside| *inside != self.span) {
            let outside = self.span.clone().without(std::slice::from_ref(&inside));
            parts.extend(outside.into_iter().map(|span| self.with_span(span)));
            self.span = inside;
        }
        self.held_bytes = page.changes.iter().map(change_bytes).sum();
        (self.changes, self.page_log) = (page.changes.into(), self.log);
        self.expected_bytes = if page.resume.is_some() { u64::MAX } else { 2 * self.held_bytes };
        // A large value is often followed by another, which would otherwise be asked for twice.
        let last = self.changes.back().filter(|_| page.resume.is_some()).map(change_bytes);
        self.next_bytes = last.unwrap_or(page.next_bytes + CHANGE_BYTES);
        match page.resume {
            Some(resume) => {
                let after = Timestamp(resume.after_version);
                self.reached = self.reached.max(after.prev());
                // The copy does not keep the page in memory.
                let from_key = resume.from_key.map(|key| Bytes::copy_from_slice(&key));
                self.position = HistoryPosition { after, from_key };
            }
            None => {
                self.reached = until;
                self.position = HistoryPosition { after: until, from_key: None };
                let returned = LogCursor::new(range, page.log_index);
                // `floor` is a log index that was applied before `until` was fetched. All changes up to that index have
                // now been read, so the next search of the Raft log can start there.
                let floor = floor.filter(|floor| floor.continues(&returned));
                let index = returned.index.max(floor.map_or(0, |floor| floor.index));
                self.log = (index > 0).then_some(LogCursor { index, ..returned });
            }
        }
        parts.push(self);
        parts
    }
}

/// Joins neighbouring parts of one range that have reached the same version.
pub(super) fn join_parts(parts: &mut Vec<Part>) {
    parts.sort_by(|a, b| a.span.start.cmp(&b.span.start));
    parts.dedup_by(|next, before| {
        let (Some(log), Some(next_log)) = (before.log, next.log) else { return false };
        let is_same = before.span.end == next.span.start
            && before.position == next.position
            && before.reached == next.reached
            && log.continues(&next_log)
            && before.changes.is_empty()
            && next.changes.is_empty();
        if is_same {
            before.span.end = std::mem::take(&mut next.span.end);
            before.log = Some(LogCursor { index: log.index.min(next_log.index), ..log });
        }
        is_same
    });
}
