//! A list of changes that an engine applies atomically.

use crate::{Family, VERSION_BYTES};

/// From this size on, RocksDB ingests the new keys of a batch as a table file. Fewer cost less in a write buffer than
/// the syncs of a file of their own.
pub const RUN_BYTES_MIN: usize = 2 << 20;

/// Changes in the order in which they were added; a later change of the same key overrides an earlier one.
///
/// All keys and values are in one buffer, so that adding a change rarely allocates, and a cleared batch can be reused.
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    bytes: Vec<u8>,
    ops: Vec<Op>,
    data_bytes: usize,
    owns_span: bool,
}

#[derive(Clone, Copy, Debug)]
struct Op {
    family: Family,
    kind: Kind,
    /// The offsets at which the first part (key or start) begins, and the second part (value or end) begins and ends.
    first: usize,
    second: usize,
    end: usize,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Put,
    Delete,
    DeleteSpan,
}

/// One change of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchOp<'a> {
    Put {
        family: Family,
        key: &'a [u8],
        value: &'a [u8],
    },
    Delete {
        family: Family,
        key: &'a [u8],
    },
    /// Deletes every key of `[start, end)`.
    DeleteSpan {
        family: Family,
        start: &'a [u8],
        end: &'a [u8],
    },
}

impl<'a> BatchOp<'a> {
    pub const fn family(self) -> Family {
        let (Self::Put { family, .. }
        | Self::Delete { family, .. }
        | Self::DeleteSpan { family, .. }) = self;
        family
    }

    /// The changed key; `None` for the deletion of a span.
    const fn key(self) -> Option<(Family, &'a [u8])> {
        match self {
            Self::Put { family, key, .. } | Self::Delete { family, key } => Some((family, key)),
            Self::DeleteSpan { .. } => None,
        }
    }
}

impl WriteBatch {
    pub const fn new() -> Self {
        Self { bytes: Vec::new(), ops: Vec::new(), data_bytes: 0, owns_span: false }
    }

    /// Keys of a versioned family ([`Family::is_versioned`]) must end in a version.
    pub fn put(&mut self, family: Family, key: &[u8], value: &[u8]) {
        debug_assert!(
            !family.is_versioned() || key.len() > VERSION_BYTES,
            "a key of {family} must end in a version"
        );
        if family.is_range_data() {
            self.data_bytes += key.len() + value.len();
        }
        self.push(family, Kind::Put, key, value);
    }

    pub fn delete(&mut self, family: Family, key: &[u8]) {
        self.push(family, Kind::Delete, key, &[]);
    }

    /// Removes every key of `[start, end)`. Unlike the upper bound of an iterator, an empty `end` does not mean
    /// unbounded: the span is empty.
    pub fn delete_span(&mut self, family: Family, start: &[u8], end: &[u8]) {
        if start < end {
            self.push(family, Kind::DeleteSpan, start, end);
        }
    }

    /// Promises that no other thread writes between the first and the last write record of this batch. The engine may
    /// then ingest these records, and delete their span after a crash.
    pub const fn claim_span(&mut self) {
        self.owns_span = true;
    }

    /// See [`Self::claim_span`].
    pub const fn owns_span(&self) -> bool {
        self.owns_span
    }

    /// The changes of all other families.
    #[cfg(feature = "rocksdb")]
    pub(crate) fn without(&self, families: &[Family]) -> Self {
        let mut rest = Self::new();
        for op in self.iter().filter(|op| !families.contains(&op.family())) {
            match op {
                BatchOp::Put { family, key, value } => rest.put(family, key, value),
                BatchOp::Delete { family, key } => rest.delete(family, key),
                BatchOp::DeleteSpan { family, start, end } => rest.delete_span(family, start, end),
            }
        }
        rest
    }

    fn push(&mut self, family: Family, kind: Kind, first: &[u8], second: &[u8]) {
        let at = self.bytes.len();
        self.bytes.reserve(first.len() + second.len());
        self.bytes.extend_from_slice(first);
        self.bytes.extend_from_slice(second);
        self.ops.push(Op {
            family,
            kind,
            first: at,
            second: at + first.len(),
            end: self.bytes.len(),
        });
    }

    /// The size of all keys and values.
    pub fn byte_size(&self) -> usize {
        self.bytes.len()
    }

    /// The size of the keys and values of ranges that are put ([`Family::is_range_data`]): the growth of the data if
    /// all keys are new.
    pub const fn data_bytes(&self) -> usize {
        self.data_bytes
    }

    /// The number of changes.
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Removes all changes and keeps the allocated memory.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.ops.clear();
        self.data_bytes = 0;
        self.owns_span = false;
    }

    /// The changes, in order.
    pub fn iter(&self) -> impl Iterator<Item = BatchOp<'_>> {
        self.iter_from(0)
    }

    /// Changes with the effect of [`Self::iter`]: between two deletions of spans, the last change of each key, in the order
    /// of the keys. An engine inserts sorted keys faster, and a large batch removes most of the locks that it puts.
    pub(crate) fn sorted_changes(&self) -> Vec<BatchOp<'_>> {
        let mut ops: Vec<_> = self.iter().collect();
        for run in ops.split_mut(|op| op.key().is_none()) {
            run.sort_by_key(|op| op.key());
        }
        ops.dedup_by(|later, earlier| {
            let is_replaced = later.key().is_some() && later.key() == earlier.key();
            if is_replaced {
                *earlier = *later;
            }
            is_replaced
        });
        ops
    }

    /// The changes that were added since the batch had the length `first`, in order.
    pub fn iter_from(&self, first: usize) -> impl Iterator<Item = BatchOp<'_>> {
        self.ops[first..].iter().map(|op| {
            let family = op.family;
            let first = &self.bytes[op.first..op.second];
            let second = &self.bytes[op.second..op.end];
            match op.kind {
                Kind::Put => BatchOp::Put { family, key: first, value: second },
                Kind::Delete => BatchOp::Delete { family, key: first },
                Kind::DeleteSpan => BatchOp::DeleteSpan { family, start: first, end: second },
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_returned_in_order() {
        let mut batch = WriteBatch::new();
        batch.put(Family::Meta, b"k", b"v");
        batch.delete(Family::Lock, b"gone");
        batch.delete_span(Family::Meta, b"a", b"b");
        batch.delete_span(Family::Meta, b"b", b"b");
        let ops: Vec<_> = batch.iter().collect();
        assert_eq!(
            ops,
            [
                BatchOp::Put { family: Family::Meta, key: b"k", value: b"v" },
                BatchOp::Delete { family: Family::Lock, key: b"gone" },
                BatchOp::DeleteSpan { family: Family::Meta, start: b"a", end: b"b" },
            ]
        );
        assert_eq!((batch.len(), batch.byte_size(), batch.data_bytes()), (3, 8, 0));
        batch.put(Family::Lock, b"key", b"value");
        assert_eq!(batch.data_bytes(), 8, "only the growth of the data counts");
        batch.clear();
        assert!(batch.is_empty() && batch.byte_size() == 0 && batch.data_bytes() == 0);
    }

    #[test]
    fn only_the_last_change_of_a_key_remains_and_none_passes_the_deletion_of_a_span() {
        let mut batch = WriteBatch::new();
        batch.put(Family::Lock, b"b", b"1");
        batch.delete(Family::Lock, b"a");
        batch.delete(Family::Lock, b"b");
        batch.put(Family::Lock, b"a", b"2");
        batch.delete_span(Family::Lock, b"a", b"c");
        batch.delete_span(Family::Meta, b"a", b"c");
        batch.put(Family::Lock, b"a", b"3");
        batch.put(Family::Meta, b"a", b"4");
        let ops: Vec<_> = batch.iter().collect();
        assert_eq!(batch.sorted_changes(), [3, 2, 4, 5, 6, 7].map(|at| ops[at]));
    }
}
