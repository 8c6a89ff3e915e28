//! Placeholders reserve keys for a range that does not have them yet (CockroachDB: replica placeholders).
//!
//! A replica that waits for its first snapshot has no bounds yet. Without a placeholder, snapshots of two ranges with
//! overlapping keys, for example a range and one that was split off it later, could both find those keys free and be
//! installed over each other.
//!
//! A merge reserves the keys of its right range in the name of the left one, so that it never takes over data that a
//! snapshot of the right range replaces.
//!
//! A split or a recovery reserves the keys of each new range until its Raft thread has registered it. The old range has
//! given those keys up by then, and they would look free to a snapshot of a range that was split off later.

use super::{Result, StoreError};
use parking_lot::Mutex;
use rangedb_types::{RangeDescriptor, RangeId, Span};
use std::sync::Arc;

/// All placeholders of a node: at most one snapshot, one merge and one creation for each replica.
#[derive(Default)]
pub struct Placeholders {
    reserved: Mutex<ReservedSpans>,
}

#[derive(Default)]
struct ReservedSpans {
    next: u64,
    spans: Vec<(u64, RangeId, Span)>,
}

/// A span that no other range can reserve until this value is dropped.
pub struct Placeholder {
    id: u64,
    placeholders: Arc<Placeholders>,
}

impl Placeholders {
    /// Reserves a span. `is_free` is called under the lock, so that no other placeholder can be added in between.
    ///
    /// Fails if `is_free` fails, or if another range has reserved a part of the span.
    pub fn reserve(
        self: &Arc<Self>,
        range_id: RangeId,
        span: &Span,
        is_free: impl FnOnce() -> Result<()>,
    ) -> Result<Placeholder> {
        let mut reserved = self.reserved.lock();
        reserved.check(range_id, span)?;
        is_free()?;
        Ok(Placeholder { id: reserved.add(range_id, span), placeholders: Arc::clone(self) })
    }

    /// Reserves the keys that a new range inherits in a split or a recovery, without checking for conflicts. The old
    /// range must still be registered with those keys, so that they are never free in between.
    pub fn reserve_inherited(self: &Arc<Self>, range: &RangeDescriptor) -> Placeholder {
        let id = self.reserved.lock().add(range.range_id, &range.span);
        Placeholder { id, placeholders: Arc::clone(self) }
    }

    /// Fails if another range has reserved a part of the span.
    pub fn check(&self, range_id: RangeId, span: &Span) -> Result<()> {
        self.reserved.lock().check(range_id, span)
    }
}

impl ReservedSpans {
    fn add(&mut self, range_id: RangeId, span: &Span) -> u64 {
        self.next += 1;
        self.spans.push((self.next, range_id, span.clone()));
        self.next
    }

    fn check(&self, range_id: RangeId, span: &Span) -> Result<()> {
        let mut others = self.spans.iter().filter(|(_, other, _)| *other != range_id);
        match others.find(|(_, _, reserved)| reserved.overlaps(span)) {
            Some((_, other, _)) => Err(StoreError::Reserved(*other)),
            None => Ok(()),
        }
    }
}

impl Drop for Placeholder {
    fn drop(&mut self) {
        self.placeholders.reserved.lock().spans.retain(|(id, _, _)| *id != self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &[u8], end: &[u8]) -> Span {
        Span::new(start.to_vec(), end.to_vec()).expect("in order")
    }

    #[test]
    fn a_span_is_reserved_once_and_free_again_when_the_placeholder_is_dropped() {
        let placeholders = Arc::new(Placeholders::default());
        let one = placeholders.reserve(RangeId(1), &span(b"a", b"m"), || Ok(())).ok();
        assert!(one.is_some());
        assert!(placeholders.reserve(RangeId(2), &span(b"c", b"d"), || Ok(())).is_err());
        assert!(placeholders.check(RangeId(2), &span(b"m", b"z")).is_ok());
        // The same range may reserve again: which of its two snapshots is installed is decided later.
        let again = placeholders.reserve(RangeId(1), &span(b"a", b"c"), || Ok(())).ok();
        drop(one);
        assert!(placeholders.check(RangeId(2), &span(b"c", b"d")).is_ok());
        assert!(placeholders.check(RangeId(2), &span(b"b", b"d")).is_err());
        drop(again);
        assert!(placeholders.check(RangeId(2), &span(b"a", b"z")).is_ok());
    }

    #[test]
    fn a_span_that_is_not_free_is_not_reserved() {
        let placeholders = Arc::new(Placeholders::default());
        let refused = placeholders
            .reserve(RangeId(1), &span(b"a", b"m"), || Err(StoreError::Refused("taken")));
        assert!(matches!(refused, Err(StoreError::Refused("taken"))));
        assert!(placeholders.check(RangeId(2), &span(b"a", b"m")).is_ok());
    }
}
