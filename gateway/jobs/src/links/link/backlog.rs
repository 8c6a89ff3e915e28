//! Joins the changes that a target has received into chunks.
//!
//! Invariant: a chunk has whole versions of the source, in their order, so every chunk leaves keys that the source had.

use crate::links::chunk::{ChunkContent, LinkWrite};
use crate::links::error::LinkError;
use rangedb_proto::v1::exported_change::Kind;
use rangedb_proto::v1::{ExportChanges, ExportedChange};
use rangedb_types::limits::{VALUE_BYTES_MAX, check_key};
use rangedb_types::{Span, Timestamp};
use std::collections::VecDeque;

/// Readers of a standby wait for the intents of a chunk, so it is small. A single version may be larger.
const CHUNK_KEYS_MAX: usize = 2_048;
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// A version is kept in memory until it is committed. A larger one needs a resync.
const VERSION_BYTES_MAX: usize = 1 << 30;

/// What is received and not applied yet.
pub(super) struct Backlog {
    span: Span,
    /// Ordered by version.
    changes: VecDeque<ExportedChange>,
    bytes: usize,
    /// No further change at or below this version will arrive.
    complete: Timestamp,
}

fn size_bytes(change: &ExportedChange) -> usize {
    change.key.len() + change.value.len()
}

fn deleted_span(change: &ExportedChange) -> Span {
    Span { start: change.key.to_vec(), end: change.end.to_vec() }
}

/// Refuses what would change keys outside of the link, or keys that no application can write.
pub(super) fn check_change(change: &ExportedChange, span: &Span) -> Result<(), LinkError> {
    let is_valid = match Kind::try_from(change.kind) {
        Ok(Kind::Put | Kind::Delete) => {
            let fits = check_key(&change.key).is_ok() && change.value.len() <= VALUE_BYTES_MAX;
            fits && span.contains(&change.key)
        }
        Ok(Kind::DeleteRange) => span.covers(&deleted_span(change)),
        Err(_) => false,
    };
    if is_valid && change.version != 0 { Ok(()) } else { Err(invalid_change()) }
}

pub(super) fn invalid_change() -> LinkError {
    LinkError::Source(
        "the source has sent a change that does not belong to the link; check that both clusters run the same release"
            .to_owned(),
    )
}

pub(super) fn to_write(change: ExportedChange) -> LinkWrite {
    LinkWrite {
        value: (change.kind() == Kind::Put).then_some(change.value),
        key: change.key,
        origin: Timestamp(change.version),
        expiry: Some(Timestamp(change.expiry_version)).filter(|expiry| !expiry.is_zero()),
    }
}

impl Backlog {
    /// For the changes of a span above a version.
    pub(super) const fn new(span: Span, after: Timestamp) -> Self {
        Self { span, changes: VecDeque::new(), bytes: 0, complete: after }
    }

    pub(super) fn add(&mut self, message: ExportChanges) -> Result<(), LinkError> {
        for change in message.changes {
            check_change(&change, &self.span)?;
            let is_in_order = self.changes.back().is_none_or(|last| last.version <= change.version);
            if !is_in_order || change.version <= self.complete.0 {
                return Err(invalid_change());
            }
            self.bytes += size_bytes(&change);
            self.changes.push_back(change);
        }
        self.complete = self.complete.max(Timestamp(message.complete_version));
        if self.bytes > VERSION_BYTES_MAX {
            let why = "a transaction of the source has more than 1 GiB, which a link cannot apply";
            return Err(LinkError::Gap(why.to_owned()));
        }
        Ok(())
    }

    /// The size of the keys and values beyond the few chunks that any link may hold.
    pub(super) const fn excess_bytes(&self) -> u64 {
        self.bytes.saturating_sub(4 * CHUNK_BYTES_MAX) as u64
    }

    /// True if a whole version waits.
    pub(super) fn has_changes(&self) -> bool {
        self.oldest_version().is_some()
    }

    /// The oldest whole version that waits.
    pub(super) fn oldest_version(&self) -> Option<Timestamp> {
        self.changes.front().map(|first| Timestamp(first.version)).filter(|it| *it <= self.complete)
    }

    /// True if further changes would not fit into the next chunk.
    pub(super) fn is_full(&self) -> bool {
        self.has_changes()
            && (self.changes.len() >= CHUNK_KEYS_MAX || self.bytes >= CHUNK_BYTES_MAX)
    }

    /// The next chunk of versions below `before`, which may be empty, and the version that the keys show after it.
    pub(super) fn take_chunk(&mut self, before: Timestamp) -> (ChunkContent, Timestamp) {
        let (mut writes, mut bytes, mut spans) = (Vec::new(), 0, Vec::new());
        while self.oldest_version().is_some_and(|it| it < before) && spans.is_empty() {
            let version = self.changes[0].version;
            let count = self.changes.partition_point(|change| change.version == version);
            let is_deletion = |change: &ExportedChange| change.kind() == Kind::DeleteRange;
            let has_deletion = self.changes.range(..count).any(is_deletion);
            let size: usize = self.changes.range(..count).map(size_bytes).sum();
            let fits = writes.len() + count <= CHUNK_KEYS_MAX && bytes + size <= CHUNK_BYTES_MAX;
            if !writes.is_empty() && (has_deletion || !fits) {
                break;
            }
            let (deletions, others): (Vec<_>, Vec<_>) =
                self.changes.drain(..count).partition(is_deletion);
            self.bytes -= size;
            spans.extend(deletions.iter().map(deleted_span));
            bytes += size;
            writes.extend(others.into_iter().map(to_write));
        }
        let before_next = self.changes.front().map(|next| Timestamp(next.version).prev());
        let version = before_next.map_or(self.complete, |before| before.min(self.complete));
        (ChunkContent { writes, deleted: spans }, version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(version: u64, key: &str, value_bytes: usize) -> ExportedChange {
        let (key, value) = (format!("a/{key}").into(), vec![0; value_bytes].into());
        ExportedChange { key, value, version, ..ExportedChange::default() }
    }

    fn deletion(version: u64, start: &'static str, end: &'static str) -> ExportedChange {
        let (kind, key, end) = (Kind::DeleteRange.into(), start.into(), end.into());
        ExportedChange { kind, key, end, version, ..ExportedChange::default() }
    }

    fn backlog(changes: Vec<ExportedChange>, complete_version: u64) -> Result<Backlog, LinkError> {
        let mut backlog = Backlog::new(Span::of_prefix(b"a/"), Timestamp(2));
        backlog.add(ExportChanges { changes, complete_version }).map(|()| backlog)
    }

    /// The numbers of writes and of deleted spans in each chunk, and its version.
    fn chunks(backlog: &mut Backlog) -> Vec<(usize, usize, u64)> {
        let next = || {
            let (content, version) =
                backlog.has_changes().then(|| backlog.take_chunk(Timestamp::MAX))?;
            Some((content.writes.len(), content.deleted.len(), version.0))
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn a_chunk_has_only_whole_versions() {
        let mut backlog = backlog(vec![put(3, "x", 1), put(5, "x", 1), put(8, "x", 1)], 6).unwrap();
        assert_eq!(chunks(&mut backlog), [(2, 0, 6)]);
        assert_eq!(backlog.take_chunk(Timestamp::MAX).1, Timestamp(6));
        backlog.add(ExportChanges { changes: vec![put(8, "y", 1)], complete_version: 20 }).unwrap();
        assert_eq!(chunks(&mut backlog), [(2, 0, 20)]);
        assert_eq!(backlog.bytes, 0);
    }

    #[test]
    fn versions_that_the_oracle_has_not_passed_wait_for_a_later_chunk() {
        let mut backlog = backlog(vec![put(3, "x", 1), put(8, "x", 1)], 9).unwrap();
        assert_eq!(backlog.take_chunk(Timestamp(8)).1, Timestamp(7));
        assert_eq!(backlog.oldest_version(), Some(Timestamp(8)));
    }

    #[test]
    fn a_large_version_is_a_chunk_of_its_own() {
        let mut changes = vec![put(3, "x", 1)];
        changes.extend((0..3_000).map(|key| put(5, &key.to_string(), 1)));
        changes.extend([put(7, "x", 600 << 10), put(9, "x", 600 << 10), put(10, "x", 1)]);
        let expected = [(1, 0, 4), (3_000, 0, 6), (1, 0, 8), (2, 0, 12)];
        assert_eq!(chunks(&mut backlog(changes, 12).unwrap()), expected);
    }

    #[test]
    fn a_version_that_deletes_spans_is_a_chunk_of_its_own() {
        let mut changes = vec![put(3, "x", 1), deletion(5, "a/", "a/c"), deletion(5, "a/m", "a0")];
        changes.extend([deletion(7, "a/", "a/c"), put(7, "x", 1), put(8, "b", 1)]);
        let mut backlog = backlog(changes, 9).unwrap();
        assert_eq!(chunks(&mut backlog), [(1, 0, 4), (0, 2, 6), (1, 1, 7), (1, 0, 9)]);
        assert_eq!(backlog.bytes, 0);
    }

    #[test]
    fn changes_outside_the_prefix_or_out_of_order_are_refused() {
        let outside = ExportedChange { key: "b".into(), ..put(3, "", 1) };
        let unknown = ExportedChange { kind: 9, ..put(3, "x", 1) };
        for change in [outside, unknown, deletion(3, "a/", ""), put(2, "x", 1)] {
            assert!(backlog(vec![change], 9).is_err());
        }
        assert!(backlog(vec![put(5, "x", 1), put(4, "x", 1)], 9).is_err());
    }
}
