//! Reads the candidates of an index: all of them, or the first ones in key order.

use super::Plan;
use crate::build::Index;
use crate::current_keys::visit_keys;
use crate::intervals::Interval;
use crate::outdated::EntrySkipper;
use crate::table::Piece;
use bytes::Bytes;
use rangedb_mvcc::Result;
use rangedb_mvcc::key::encode_key;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A lookup of more candidates ends its count, and a scan is chosen.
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
