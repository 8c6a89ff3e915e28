//! The increments of a transaction before its commit.
//!
//! A commit has one write for each key, so an increment is combined with the earlier write of its key. A read adds it
//! to the stored value. The transaction then depends on that value, and the commit checks the key.

use crate::range::{Entry, RangeQuery};
use crate::{Error, IncrementRefusal, Version};
use bytes::Bytes;
use rangedb_proto::v1::transaction_write::{Increment, WriteOp};
use rangedb_types::is_before_end;
use rangedb_types::text::excerpt;
use std::collections::BTreeMap;

/// The write that has the effect of `earlier`, followed by an increment.
pub(super) fn combine(key: &[u8], earlier: Option<&WriteOp>, delta: i64) -> Result<WriteOp, Error> {
    Ok(match earlier {
        None => WriteOp::Increment(Increment { delta, check: false }),
        Some(WriteOp::Check(_)) => WriteOp::Increment(Increment { delta, check: true }),
        Some(WriteOp::Increment(it)) => {
            WriteOp::Increment(Increment { delta: add(key, it.delta, delta)?, ..*it })
        }
        Some(WriteOp::Put(value)) => WriteOp::Put(sum(key, Some(value), delta)?),
        Some(WriteOp::Delete(_) | WriteOp::DeleteRange(_)) => WriteOp::Put(sum(key, None, delta)?),
    })
}

/// What a read returns that has found `stored`, if the transaction has the write `own`.
pub(super) fn with_increment(
    key: &[u8],
    stored: Option<Bytes>,
    own: Option<&WriteOp>,
) -> Result<Option<Bytes>, Error> {
    match own {
        Some(WriteOp::Increment(it)) => sum(key, stored.as_deref(), it.delta).map(Some),
        _ => Ok(stored),
    }
}

/// Marks the increments of the keys in a span that was read. An empty end is unbounded.
pub(super) fn check_span(writes: &mut BTreeMap<Bytes, WriteOp>, start: &Bytes, end: &[u8]) {
    let inside = writes.range_mut(start.clone()..).take_while(|(key, _)| is_before_end(key, end));
    inside.for_each(|(_, write_op)| check(write_op));
}

/// Gives an increment the conflicts that all other writes have.
pub(super) fn check(write_op: &mut WriteOp) {
    if let WriteOp::Increment(increment) = write_op {
        increment.check = true;
    }
}

/// The increments in the span of a range read.
pub(super) struct OwnIncrements {
    /// In key order.
    deltas: Vec<(Bytes, i64)>,
    keys_only: bool,
}

impl OwnIncrements {
    pub(super) fn new(writes: &BTreeMap<Bytes, WriteOp>, query: &RangeQuery) -> Self {
        let deltas = writes.iter().filter_map(|(key, write_op)| match write_op {
            WriteOp::Increment(it) if query.contains(key) => Some((key.clone(), it.delta)),
            _ => None,
        });
        Self { deltas: deltas.collect(), keys_only: query.keys_only }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.deltas.is_empty()
    }

    fn position(&self, key: &Bytes) -> Option<usize> {
        self.deltas.binary_search_by(|(own, _)| own.cmp(key)).ok()
    }

    /// Adds a 0 for each incremented key that was not found. If a limit was the reason, the same limit cuts it off.
    pub(super) fn with_absent(&self, mut found: Vec<Entry>) -> Vec<Entry> {
        let mut is_found = vec![false; self.deltas.len()];
        for position in found.iter().filter_map(|entry| self.position(&entry.key)) {
            is_found[position] = true;
        }
        for ((key, _), is_found) in self.deltas.iter().zip(is_found) {
            if !is_found {
                let (key, value) = (key.clone(), "0".into());
                found.push(Entry { key, value, version: Version::ZERO, expires_in: None });
            }
        }
        found
    }

    pub(super) fn add_to(&self, mut entries: Vec<Entry>) -> Result<Vec<Entry>, Error> {
        for Entry { key, value, version, .. } in &mut entries {
            let Some(position) = self.position(key) else { continue };
            let (_, delta) = self.deltas[position];
            *value = if self.keys_only { Bytes::new() } else { sum(key, Some(value), delta)? };
            *version = Version::ZERO;
        }
        Ok(entries)
    }
}

/// Adds as the servers do, for which only the shortest decimal form is a number.
fn sum(key: &[u8], value: Option<&[u8]>, delta: i64) -> Result<Bytes, Error> {
    let text = str::from_utf8(value.unwrap_or(b"0")).unwrap_or_default();
    let number = text.parse::<i64>().ok().filter(|number| number.to_string() == text);
    let number = number.ok_or_else(|| {
        let message = format!("the value of `{}` is not a 64-bit integer in decimal", excerpt(key));
        IncrementRefusal::NotANumber.into_error(message)
    })?;
    Ok(add(key, number, delta)?.to_string().into())
}

fn add(key: &[u8], number: i64, delta: i64) -> Result<i64, Error> {
    number.checked_add(delta).ok_or_else(|| {
        let message = format!("the sum for `{}` does not fit into 64 bits", excerpt(key));
        IncrementRefusal::Overflow.into_error(message)
    })
}
