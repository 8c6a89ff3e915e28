//! Reads the candidates of an index: all of them, or the first ones in key order.

use super::Plan;
use crate::build::Index;
use crate::current_keys::visit_keys;
use crate::intervals::Interval;
use crate::outdated::EntrySkipper;
use crate::table::Piece;
use bytes::Bytes;
use rangedb_mvcc::key::encode_key;
use rangedb_mvcc::{Result, SpanBounds};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A lookup of more candidates ends its count.
const CANDIDATE_BYTES_MAX: usize = 4 << 20;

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
        let (keys, pieces) = self.read_pieces(skipper, limit, checks_rows)?;
        Ok((pieces == self.pieces.len()).then(|| in_key_order(keys)))
    }

    /// The keys that may match in as many of the first pieces as have at most `limit` entries together, and the bounds of
    /// these pieces. `None` if the first one has more.
    pub fn leading_candidates(
        &self,
        skipper: &mut EntrySkipper<'_>,
        limit: usize,
    ) -> Result<Option<(CandidateKeys, SpanBounds)>> {
        let (keys, pieces) = self.read_pieces(skipper, limit, true)?;
        Ok(self.pieces[..pieces].last().map(|(_, last)| {
            let lower = self.pieces[0].1.lower.clone();
            (in_key_order(keys), SpanBounds { lower, upper: last.upper.clone() })
        }))
    }

    /// Reads pieces until one exceeds the limits. Returns the keys of those before it, and their number.
    fn read_pieces(
        &self,
        skipper: &mut EntrySkipper<'_>,
        limit: usize,
        checks_rows: bool,
    ) -> Result<(Vec<Vec<u8>>, usize)> {
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for (at, piece) in self.pieces.iter().enumerate() {
            let before = keys.len();
            for interval in &self.intervals {
                let mut add = |key: Vec<u8>| {
                    bytes += key.len();
                    keys.push(key);
                    keys.len() <= limit && bytes <= CANDIDATE_BYTES_MAX
                };
                if !visit_keys(skipper, piece, interval, checks_rows, &mut add)? {
                    keys.truncate(before);
                    return Ok((keys, at));
                }
            }
        }
        Ok((keys, self.pieces.len()))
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

fn in_key_order(mut keys: Vec<Vec<u8>>) -> CandidateKeys {
    keys.sort_unstable();
    keys.dedup();
    keys
}
