//! The scope and mode of a latch, which decide whether two latches exclude each other.

use bytes::Bytes;
use rangedb_mvcc::state::GcState;
use rangedb_types::{Span, Timestamp, is_before_end};
use std::collections::BTreeMap;
use std::ops::Bound;

/// What a latch covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    Key(Bytes),
    /// Several keys that are latched together; sorted, without duplicates.
    Keys(Vec<Bytes>),
    Span(Span),
}

impl Scope {
    pub fn covers(&self, key: &Bytes) -> bool {
        match self {
            Self::Key(own) => own == key,
            Self::Keys(keys) => keys.binary_search(key).is_ok(),
            Self::Span(span) => span.contains(key),
        }
    }

    /// The highest safe point of the keys in this scope.
    pub fn safe_point(&self, safe_points: &GcState) -> Timestamp {
        match self {
            Self::Span(span) => safe_points.of_span(span),
            _ => safe_points.of_keys(self.listed()),
        }
    }

    /// The single keys of this scope; empty for a span.
    pub fn listed(&self) -> &[Bytes] {
        match self {
            Self::Key(key) => std::slice::from_ref(key),
            Self::Keys(keys) => keys,
            Self::Span(_) => &[],
        }
    }

    /// The scope of some keys, in any order.
    pub fn keys(mut keys: Vec<Bytes>) -> Self {
        keys.sort_unstable();
        keys.dedup();
        match keys.as_slice() {
            [only] => Self::Key(only.clone()),
            _ => Self::Keys(keys),
        }
    }
}

/// The entries of a table whose keys are in the span.
pub fn within<'a, V>(
    table: &'a BTreeMap<Bytes, V>,
    span: &'a Span,
) -> impl Iterator<Item = (&'a Bytes, &'a V)> {
    let from_start = table.range::<[u8], _>((Bound::Included(&span.start[..]), Bound::Unbounded));
    from_start.take_while(move |(key, _)| is_before_end(key, &span.end))
}

/// What a read covers.
#[derive(Clone, Copy, Debug)]
pub enum ReadKeys<'a> {
    Listed(&'a [Bytes]),
    Span(&'a Span),
}

impl ReadKeys<'_> {
    pub(super) fn overlaps(self, other: &Span) -> bool {
        match self {
            Self::Listed(keys) => keys.iter().any(|key| other.contains(key)),
            Self::Span(span) => span.overlaps(other),
        }
    }
}

/// Which other latches a latch excludes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Excludes every overlapping latch.
    Exclusive,
    /// Excludes all but other shared latches. For writes that do not read the present value.
    Shared,
    /// Excludes all but other read latches. For the keys that a commit has read, which must not change until the commit
    /// is applied.
    Read,
    /// Excludes all but other chained latches. For puts that read the present value from their [`super::Chain`].
    Chained,
}

impl Mode {
    pub(super) const ALL: [Self; 4] = [Self::Exclusive, Self::Shared, Self::Read, Self::Chained];

    pub(super) const fn excludes(self, other: Self) -> bool {
        !matches!(
            (self, other),
            (Self::Shared, Self::Shared)
                | (Self::Read, Self::Read)
                | (Self::Chained, Self::Chained)
        )
    }
}

/// One scope of a latch, with its mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub scope: Scope,
    pub mode: Mode,
}
