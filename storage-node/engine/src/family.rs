//! The column families. Their numbers are part of the format on disk and of the Raft log.

/// The length of the version (a timestamp) at the end of a key.
pub const VERSION_BYTES: usize = 8;

/// The prefix of a key of a versioned family.
pub(crate) fn without_version(key: &[u8]) -> &[u8] {
    &key[..key.len().saturating_sub(VERSION_BYTES)]
}

/// A column family: one ordered map of the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::FromRepr)]
#[repr(u32)]
pub enum Family {
    /// Values that are too long for their write record.
    Data = 1,
    /// Intents of transactions.
    Lock = 2,
    /// The versions of the keys, with short values.
    Write = 3,
    /// Deletions of whole spans.
    RangeTombstone = 4,
    /// The state of ranges and of the store.
    Meta = 5,
    /// The keys of this node with a time to live, in the order in which they expire, and after them the entries of its
    /// secondary indexes. Not replicated.
    Expiry = 6,
}

impl Family {
    /// All families, in the order of their numbers.
    pub const ALL: [Self; 6] =
        [Self::Data, Self::Lock, Self::Write, Self::RangeTombstone, Self::Meta, Self::Expiry];

    /// The family's number on disk and on the wire.
    pub const fn number(self) -> u32 {
        self as u32
    }

    /// The family with this number.
    pub const fn from_number(number: u32) -> Option<Self> {
        Self::from_repr(number)
    }

    /// The name on disk.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Data => "data",
            Self::Lock => "lock",
            Self::Write => "write",
            Self::RangeTombstone => "range_tombstone",
            Self::Meta => "meta",
            Self::Expiry => "expiry",
        }
    }

    /// True if the family holds the data of ranges, by their keys.
    pub const fn is_range_data(self) -> bool {
        !matches!(self, Self::Meta | Self::Expiry)
    }

    /// True if every key of this family ends in a version of [`VERSION_BYTES`] bytes. The rest of the key is its
    /// *prefix*, on which an engine may build filters.
    pub const fn is_versioned(self) -> bool {
        matches!(self, Self::Data | Self::Write | Self::RangeTombstone)
    }

    pub(crate) const fn index(self) -> usize {
        self as usize - 1
    }
}

impl std::fmt::Display for Family {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_round_trip() {
        for (index, family) in Family::ALL.into_iter().enumerate() {
            assert_eq!(Family::from_number(family.number()), Some(family));
            assert_eq!(family.index(), index);
        }
        assert_eq!(Family::from_number(0), None);
        assert_eq!(Family::from_number(7), None);
    }
}
