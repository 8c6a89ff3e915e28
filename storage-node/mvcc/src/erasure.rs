//! Spans in which a reclaim has left no version: how they are recognised, and how a history reports them.

use crate::history::Position;
use crate::key::bounds;
use crate::record::WriteRecord;
use crate::state::GcState;
use crate::txn::{ActionError, scan_intents};
use crate::{Result, TombstoneSet};
use rangedb_engine::{Family, Snapshot};
use rangedb_types::{Span, Timestamp};

/// True if a span has no version, and no intent that may become one.
pub fn is_empty(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    span: &Span,
) -> Result<bool, ActionError> {
    Ok(!has_version(snapshot, span)?
        && tombstones.intents_over(span).next().is_none()
        && scan_intents(snapshot, span, 1, |_| true)?.intents.is_empty())
}

fn has_version(snapshot: &dyn Snapshot, span: &Span) -> Result<bool> {
    let bounds = bounds(span);
    let mut iter = snapshot.iterator(Family::Write, &bounds.lower, &bounds.upper)?;
    let mut valid = iter.seek_to_first()?;
    while valid && !WriteRecord::decode(iter.value())?.kind.is_version() {
        valid = iter.next()?;
    }
    Ok(valid)
}

/// The tombstones for a history of `spans` from `position` to `until`, with one for each erased span of which the reader
/// may have missed changes. `None` if there is no such span.
///
/// That tombstone is never later than `until`, because the reader may get the later changes from a feed that has read
/// them before the erasure. So a reader may be told more than once. Nor is it later than the newest discarded version of
/// each key, because a page that begins there needs no erased spans, and may be read for fewer keys than this one.
pub fn with_erased_spans(
    tombstones: &TombstoneSet,
    state: &GcState,
    spans: &[Span],
    (position, until): (&Position, Timestamp),
) -> Option<TombstoneSet> {
    let mut all: Option<TombstoneSet> = None;
    for (erased, erased_at) in &state.erased_parts() {
        let version = until.min(*erased_at);
        let is_ahead =
            version > position.after || (version == position.after && position.from_key.is_some());
        if !is_ahead || !spans.iter().any(|it| it.overlaps(erased)) {
            continue;
        }
        let all = all.get_or_insert_with(|| tombstones.clone());
        // The reader needs no second deletion of the same keys.
        let reported = all.since(position.after).take_while(|it| it.timestamp <= version);
        let mut parts = vec![erased.clone()];
        for known in reported.filter(|it| it.timestamp > position.after || it.timestamp == version)
        {
            if known.span.overlaps(erased) {
                let deleted = std::slice::from_ref(&known.span);
                parts = parts.into_iter().flat_map(|it| it.without(deleted)).collect();
            }
        }
        for part in parts {
            all.add_unstored(part, version);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_that_is_behind_an_erasure_gets_one_deletion_within_its_history() {
        let (acme, mut state) = (Span::of_prefix(b"t/a/"), GcState::default());
        state.raise(&acme, Timestamp(90), &[]);
        state.erase(&acme, Timestamp(90));
        let deletions = |stored: &TombstoneSet, after, until| -> Vec<u64> {
            let (position, spans) = (Position::after(Timestamp(after)), [Span::of_prefix(b"t/")]);
            let all = with_erased_spans(stored, &state, &spans, (&position, Timestamp(until)));
            let all = all.as_ref().unwrap_or(stored);
            all.since(Timestamp(after + 1)).map(|it| it.timestamp.0).collect()
        };
        let mut stored = TombstoneSet::empty();
        assert_eq!(deletions(&stored, 10, 99), [90]);
        assert_eq!(deletions(&stored, 10, 50), [50]);
        assert!(deletions(&stored, 90, 99).is_empty());
        stored.add_unstored(acme, Timestamp(70));
        assert_eq!(deletions(&stored, 10, 99), [70]);
        assert_eq!(deletions(&stored, 70, 99), [90], "keys may have been put after the deletion");
    }

    #[test]
    fn an_erasure_is_reported_no_later_than_the_newest_discarded_version() {
        let (spans, mut state) = ([Span::of_prefix(b"t/a/")], GcState::default());
        state.raise(&spans[0], Timestamp(90), &spans);
        state.raise_discarded(&spans[0], Timestamp(50));
        state.erase(&spans[0], Timestamp(90));
        let history = (&Position::after(Timestamp(10)), Timestamp(99));
        let all = with_erased_spans(&TombstoneSet::empty(), &state, &spans, history);
        assert_eq!(all.and_then(|it| it.newest_over(&spans[0])), Some(Timestamp(50)));
    }

    #[test]
    fn a_split_between_two_pages_does_not_hide_an_erasure() {
        let [tenant, left, right] = [&b"t/"[..], b"t/a", b"t/z"].map(Span::of_prefix);
        let mut state = GcState::default();
        state.raise(&left, Timestamp(40), &[]);
        state.raise(&right, Timestamp(80), &[]);
        state.erase(&tenant, Timestamp(80));
        let history = (&Position::after(Timestamp(30)), Timestamp(99));
        let all = with_erased_spans(&TombstoneSet::empty(), &state, &[tenant], history).unwrap();
        // A page of the left keys that begins at 40 or later has no gap, and so no deletion.
        let deleted_at = [left, right].map(|it| all.newest_over(&it));
        assert_eq!(deleted_at, [Some(Timestamp(40)), Some(Timestamp(80))]);
    }
}
