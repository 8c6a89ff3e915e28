//! The position in the key space that determines an operation's range.

use bytes::Bytes;

/// Selects a range by a key or by an upper bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyPosition {
    /// The range that contains this key.
    At(Bytes),
    /// The range that contains the keys just below this bound; empty: the last range.
    Below(Bytes),
}

/// True if the exclusive bound `range_end` is at or after `end`; empty is unbounded.
#[must_use]
pub fn reaches(range_end: &[u8], end: &[u8]) -> bool {
    range_end.is_empty() || (!end.is_empty() && end <= range_end)
}
