//! Finds the intents of a span that block a read, and those that it returns.

use crate::key::{bounds, decode_key};
use crate::lock_family::find_intent;
use crate::record::LockRecord;
use crate::{MvccError, PageWork, ReadContext, Result, TombstoneSet};
use rangedb_engine::{Family, Snapshot};
use rangedb_types::key::is_system_key;
use rangedb_types::{Span, Timestamp, is_before_end};
use std::ops::ControlFlow::{self, Break, Continue};

/// Decoding and merging an intent costs about as much as reading so many bytes.
const INTENT_BYTES: usize = 192;

/// The first part of a span, in the direction of a scan, in which no intent blocks the read.
pub(super) struct ScanWindow {
    /// The intents that the read sees, in the order of the scan.
    pub visible: Vec<(Vec<u8>, LockRecord)>,
    /// The intent before which the window ends, with its key or the span that it deletes. It either blocks the read, or
    /// exceeds the limit of the window. `None`: the window is the whole span.
    pub next: Option<(Span, LockRecord)>,
    /// Of reading its intents.
    pub work: PageWork,
}

impl ScanWindow {
    /// The window has at most `intents_max` intents, including those that the read skips.
    pub fn read(
        snapshot: &dyn Snapshot,
        tombstones: &TombstoneSet,
        span: &Span,
        context: &ReadContext<'_>,
        reverse: bool,
        intents_max: usize,
    ) -> Result<Self> {
        let deletion = first_deletion(tombstones, span, context, reverse);
        let next = deletion.map(|(part, lock)| (part, lock.clone()));
        let (mut window, mut count) =
            (Self { visible: Vec::new(), next, work: PageWork::default() }, 0);
        let Some(before_deletion) = window.part_of(span, reverse) else { return Ok(window) };
        for_each_intent(snapshot, &before_deletion, reverse, |key, lock| {
            if count == intents_max || context.is_blocked_by(&lock) {
                window.next = Some((Span::of_key(&key), lock));
                return Break(());
            }
            count += 1;
            let value_bytes = lock.short_value.as_ref().map_or(0, Vec::len);
            window.work.add_record(INTENT_BYTES + key.len() + value_bytes);
            if context.version_of(&lock).is_some() {
                window.visible.push((key, lock));
            }
            Continue(())
        })?;
        Ok(window)
    }

    /// The keys of the window within the span from which it was read; `None` if there are none.
    pub fn part_of(&self, span: &Span, reverse: bool) -> Option<Span> {
        // An empty end means unbounded.
        let (start, end) = match &self.next {
            None => (&span.start, &span.end),
            Some((next, _)) if reverse && !next.end.is_empty() => (&next.end, &span.end),
            Some((next, _)) if !reverse && !next.start.is_empty() => (&span.start, &next.start),
            Some(_) => return None,
        };
        is_before_end(start, end).then(|| Span { start: start.clone(), end: end.clone() })
    }
}

/// Fails with `KeyLocked` if an intent in a span blocks a read of the latest versions.
pub fn check_no_intents(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    span: &Span,
    context: ReadContext<'_>,
) -> Result<()> {
    check_unblocked(snapshot, tombstones, span, &ReadContext { read_ts: Timestamp::MAX, ..context })
}

/// Fails with `KeyLocked` if an intent in a span blocks the read.
pub(crate) fn check_unblocked(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    span: &Span,
    context: &ReadContext<'_>,
) -> Result<()> {
    let blocking = match first_deletion(tombstones, span, context, false) {
        Some((part, lock)) => Some((part.start, lock.clone())),
        None => for_each_intent(snapshot, span, false, |key, lock| {
            if context.is_blocked_by(&lock) { Break((key, lock)) } else { Continue(()) }
        })?,
    };
    blocking.map_or(Ok(()), |(key, lock)| Err(MvccError::KeyLocked { key, lock: Box::new(lock) }))
}

/// The keys of a span whose intents the read sees, in order; `None` if there are more than `limit`.
pub fn keys_of_visible_intents(
    snapshot: &dyn Snapshot,
    span: &Span,
    context: &ReadContext<'_>,
    limit: usize,
) -> Result<Option<Vec<Vec<u8>>>> {
    let mut keys = Vec::new();
    let exceeded = for_each_intent(snapshot, span, false, |key, lock| {
        keys.extend(context.version_of(&lock).map(|_| key));
        if keys.len() > limit { Break(()) } else { Continue(()) }
    })?;
    Ok(exceeded.is_none().then_some(keys))
}

/// The first part of a span, in the direction of the scan, with a deletion that blocks the read.
fn first_deletion<'a>(
    tombstones: &'a TombstoneSet,
    span: &'a Span,
    context: &ReadContext<'_>,
    reverse: bool,
) -> Option<(Span, &'a LockRecord)> {
    let blocking = tombstones.intents_over(span).filter(|intent| context.is_blocked_by(intent));
    let parts = blocking.filter_map(|lock| Some((span.intersect(lock.span.as_ref()?)?, lock)));
    if reverse {
        // An empty end is the greatest one.
        parts.max_by(|(a, _), (b, _)| (a.end.is_empty(), &a.end).cmp(&(b.end.is_empty(), &b.end)))
    } else {
        parts.min_by(|(a, _), (b, _)| a.start.cmp(&b.start))
    }
}

/// Visits the intents of single keys, except those of system keys. Returns the value with which `visit` breaks.
fn for_each_intent<T>(
    snapshot: &dyn Snapshot,
    span: &Span,
    reverse: bool,
    mut visit: impl FnMut(Vec<u8>, LockRecord) -> ControlFlow<T>,
) -> Result<Option<T>> {
    find_intent(snapshot, &bounds(span), reverse, |encoded, lock| {
        let key = decode_key(Family::Lock, encoded)?;
        Ok(if is_system_key(&key) { None } else { visit(key, lock).break_value() })
    })
}
