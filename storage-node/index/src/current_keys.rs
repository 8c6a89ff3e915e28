//! Reads the keys whose entries in an interval of an index may be current.

use crate::entries::{self, FAMILY};
use crate::intervals::Interval;
use crate::outdated::{EntrySkipper, PageSource, UnreadEntries};
use crate::table::Piece;
use rangedb_mvcc::Result;
use rangedb_mvcc::key::{KEY_SPACE_END, decode_key};
use rangedb_types::key::is_lock_key;

/// A seek costs as much as this many steps of an iterator.
const STEPS_PER_SEEK: usize = 16;

/// True if a key of the piece has an entry in the interval that may be current. The keys of locks are no rows.
pub(crate) fn has_entries(
    source: PageSource<'_>,
    piece: &Piece,
    interval: &Interval,
) -> Result<bool> {
    let mut goes_on = |key: Vec<u8>| is_lock_key(&key);
    Ok(!visit_keys(&mut EntrySkipper::new(source), piece, interval, true, &mut goes_on)?)
}

/// Calls `visit` with the key of each entry of the piece that may be current. False as soon as `visit` returns false.
pub(crate) fn visit_keys(
    skipper: &mut EntrySkipper<'_>,
    (build, keys): &Piece,
    interval: &Interval,
    checks_rows: bool,
    visit: &mut dyn FnMut(Vec<u8>) -> bool,
) -> Result<bool> {
    let head = entries::head(build.id);
    let [mut lower, upper] = if interval.is_point {
        [&keys.lower, &keys.upper].map(|key| [&head[..], &interval.lower[..], &key[..]].concat())
    } else {
        [&interval.lower, &interval.upper].map(|fields| [&head[..], &fields[..]].concat())
    };
    let is_partial = !interval.is_point && build.bounds != *keys;
    let may_record = checks_rows && !is_partial;
    let snapshot = skipper.source.snapshot;
    let (mut iter, mut outside) = (snapshot.iterator(FAMILY, &lower, &upper)?, 0);
    iter.seek_to_first()?;
    loop {
        let unread =
            UnreadEntries { build, lower: &lower, upper: &upper, reverse: false, may_record };
        if !skipper.skip(&mut *iter, unread)? {
            return Ok(true);
        }
        if is_partial {
            build.count_partial_reads(1);
        }
        let (fields, key) = entries::split(iter.key(), iter.value())?;
        let is_before = key < keys.lower.as_slice();
        if is_before || key >= keys.upper.as_slice() {
            outside += 1;
        } else if visit(decode_key(FAMILY, key)?) {
            outside = 0;
        } else {
            return Ok(false);
        }
        if outside == STEPS_PER_SEEK {
            // The entries with the same fields are in key order.
            let key: &[u8] = if is_before { &keys.lower } else { &[KEY_SPACE_END] };
            (lower, outside) = ([fields, key].concat(), 0);
            iter.seek(&lower)?;
        } else {
            iter.key().clone_into(&mut lower);
            lower.push(0);
            iter.next()?;
        }
    }
}
