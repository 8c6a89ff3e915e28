//! Finds the keys that log entries have written, for readers that want to know what changed.
//!
//! Pure. The result may name writes that were refused when they were applied, so that callers compare it with the
//! applied state.

use super::command::{BOUNDARY, decode};
use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};
use rangedb_engine::{Family, VERSION_BYTES};
use rangedb_mvcc::tombstone_span;
use rangedb_types::{Span, Timestamp};

/// What a part of the log has written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WrittenKeys {
    /// Keys of the write family, each with its version; a key may occur several times.
    pub keys: Vec<Bytes>,
    /// The index of the first entry that wrote a version newer than the argument `above` of [`Self::add`].
    pub first_above: Option<u64>,
    /// The spans that the entries delete by range tombstones, whether committed or still intents.
    pub deleted: Vec<Span>,
}

impl WrittenKeys {
    /// Adds the writes of some entries. False if the result is incomplete, because an entry changes the bounds of the
    /// range or cannot be decoded.
    pub fn add(&mut self, entries: &[Entry], above: Timestamp) -> bool {
        entries.iter().all(|entry| self.add_entry(entry, above).is_some())
    }

    fn add_entry(&mut self, entry: &Entry, above: Timestamp) -> Option<()> {
        if &*entry.context == BOUNDARY {
            return None;
        }
        if entry.get_entry_type() != EntryType::EntryNormal || entry.data.is_empty() {
            return Some(());
        }
        // The first byte is the feature level, which the replica has checked when it applied the entry.
        let command = decode(entry.index, entry.data.slice(1..)).ok()?;
        for mutation in command.writes.into_iter().flat_map(|write| write.mutations) {
            let family = Family::from_number(mutation.family)?;
            let (Family::Write | Family::RangeTombstone, Some(record)) = (family, &mutation.value)
            else {
                continue;
            };
            let version = mutation.key.last_chunk::<VERSION_BYTES>()?;
            // Versions are stored complemented, so that the newest comes first.
            if Timestamp(!u64::from_be_bytes(*version)) > above {
                self.first_above.get_or_insert(entry.index);
            }
            if family == Family::Write {
                self.keys.push(mutation.key);
            } else {
                self.deleted.push(tombstone_span(&mutation.key, record).ok()?);
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{BoundaryChange, encode_boundary, encode_writes};
    use rangedb_mvcc::{Mutation, put};
    use rangedb_proto::internal::v1 as wire;
    use rangedb_types::{Epoch, FeatureLevel, RequestId};

    fn entry(index: u64, writes: &[(&str, u64)]) -> Entry {
        let mutation = |it: Mutation| wire::Mutation {
            family: it.family.number(),
            key: it.key,
            value: it.value,
        };
        let command = |(key, version): &(&str, u64)| wire::WriteCommand {
            mutations: put(key.as_bytes(), b"v", 0, Timestamp(*version), RequestId(1))
                .into_iter()
                .map(mutation)
                .collect(),
            commit_version: *version,
            freed_bytes: 0,
            is_background: false,
        };
        let data = encode_writes(FeatureLevel::FIRST, 1, writes.iter().map(command).collect());
        Entry { index, data: data.into(), ..Entry::default() }
    }

    #[test]
    fn the_first_entry_with_a_newer_version_is_found() {
        let entries =
            [entry(7, &[("a", 5)]), entry(8, &[("b", 9), ("c", 4)]), entry(9, &[("a", 8)])];
        let mut written = WrittenKeys::default();
        assert!(written.add(&entries, Timestamp(8)));
        assert_eq!((written.keys.len(), written.first_above), (4, Some(8)));
    }

    #[test]
    fn the_log_does_not_tell_what_a_change_of_bounds_brought() {
        let epoch = Epoch { version: 1, conf_version: 1 };
        let data = encode_boundary(FeatureLevel::FIRST, epoch, &BoundaryChange::RaiseVersion(1));
        let context = Bytes::from_static(BOUNDARY);
        let boundary = Entry { index: 8, data: data.into(), context, ..Entry::default() };
        assert!(!WrittenKeys::default().add(&[entry(7, &[("a", 5)]), boundary], Timestamp(1)));
        assert!(WrittenKeys::default().add(&[Entry::default()], Timestamp(1)));
    }
}
