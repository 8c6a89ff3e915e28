//! Reads the candidates of an index: all of them, or the first ones in key order.

use super::Plan;
use crate::build::Index;
use crate::entries::{self, FAMILY};
use crate::intervals::Interval;
use crate::outdated::{EntrySkipper, PageSource, UnreadEntries};
use crate::table::Piece;
use bytes::Bytes;
use rangedb_mvcc::Result;
use rangedb_mvcc::key::{KEY_SPACE_END, decode_key, encode_key};
use rangedb_types::key::is_lock_key;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A lookup of more candidates ends its count, and a scan is chosen.
const CANDIDATE_BYTES_MAX: usize = 4 << 20;
/// A seek costs as much as this many steps of an iterator.
const STEPS_PER_SEEK: usize = 16;

/// Ascending and distinct.
pub(super) type CandidateKeys = Vec<Vec<u8>>;

/// An index that fits the filter and covers the span.
pub(super) struct Lookup {
    pub index: Arc<Index>,
    /// With that of the unparsed values.
    pub intervals: Vec<Interval>,
    pub pieces: Vec<Piece>,
}

impl Lookup {
    pub fn plan(&self, keys: CandidateKeys, resume: Option<Vec<u8>>) -> Plan {
        let keys = keys.into_iter().map(Bytes::from).collect();
        Plan::Index { name: self.index.definition.name.clone(), keys, resume }
    }

    /// True if the entries of each interval are in key order.
    pub fn has_key_order(&self) -> bool {
        self.intervals.iter().all(|it| it.is_point)
    }

    /// The keys that may match; `None` if they have more than `limit` entries.
    pub fn candidates(
        &self,
        skipper: &mut EntrySkipper<'_>,
        limit: usize,
        checks_rows: bool,
    ) -> Result<Option<CandidateKeys>> {
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for piece in &self.pieces {
            for interval in &self.intervals {
                let mut add = |key: Vec<u8>| {
                    bytes += key.len();
                    keys.push(key);
                    keys.len() <= limit && bytes <= CANDIDATE_BYTES_MAX
                };
                if !visit_keys(skipper, piece, interval, checks_rows, &mut add)? {
                    return Ok(None);
                }
            }
        }
        keys.sort_unstable();
        keys.dedup();
        Ok(Some(keys))
    }

    /// The first `count` keys that may match, of a lookup that [has key order](Self::has_key_order).
    pub fn first_candidates(
        &self,
        skipper: &mut EntrySkipper<'_>,
        count: usize,
    ) -> Result<CandidateKeys> {
        let mut keys = BTreeSet::<Vec<u8>>::new();
        for piece in &self.pieces {
            let mut piece = piece.clone();
            for interval in &self.intervals {
                if let Some(last) = keys.last().filter(|_| keys.len() == count) {
                    piece.1.upper = encode_key(last);
                }
                let mut add = |key: Vec<u8>| {
                    keys.insert(key.clone());
                    if keys.len() > count {
                        keys.pop_last();
                    }
                    keys.len() < count || keys.last() > Some(&key)
                };
                visit_keys(skipper, &piece, interval, true, &mut add)?;
            }
            if keys.len() == count {
                break;
            }
        }
        Ok(keys.into_iter().collect())
    }
}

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
fn visit_keys(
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
    let may_record = checks_rows && (interval.is_point || build.bounds == *keys);
    let snapshot = skipper.source.snapshot;
    let (mut iter, mut outside) = (snapshot.iterator(FAMILY, &lower, &upper)?, 0);
    iter.seek_to_first()?;
    loop {
        let unread =
            UnreadEntries { build, lower: &lower, upper: &upper, reverse: false, may_record };
        if !skipper.skip(&mut *iter, unread)? {
            return Ok(true);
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
