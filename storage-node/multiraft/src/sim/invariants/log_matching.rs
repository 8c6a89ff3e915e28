//! Log matching (Raft paper, section 5.3): two logs of a range that contain an entry with the same index and term
//! contain the same entry and the same entries before it.

use raft::eraftpb::Entry;
use rangedb_types::RangeId;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

/// Hashes of all entries that were ever in a log.
#[derive(Default)]
pub struct LogMatching {
    entries: HashMap<(RangeId, u64, u64), KnownEntry>,
}

#[derive(Clone, Copy)]
struct KnownEntry {
    contents: u64,
    /// The term of the preceding entry.
    before: Option<u64>,
}

impl LogMatching {
    /// Checks entries that were appended to a log; `before` is the term of the entry before them, if it is known.
    pub fn check(
        &mut self,
        range_id: RangeId,
        mut before: Option<u64>,
        entries: &[Entry],
    ) -> Result<(), String> {
        for entry in entries {
            let contents = fingerprint(entry);
            let known = self.entries.entry((range_id, entry.index, entry.term));
            let known = known.or_insert(KnownEntry { contents, before });
            let place = format!("entry {} of term {} of range {range_id}", entry.index, entry.term);
            if known.contents != contents {
                return Err(format!("{place} is not the same in all logs"));
            }
            if known.before.zip(before).is_some_and(|(known, before)| known != before) {
                return Err(format!("the entry before {place} is not the same in all logs"));
            }
            known.before = known.before.or(before);
            before = Some(entry.term);
        }
        Ok(())
    }
}

fn fingerprint(entry: &Entry) -> u64 {
    let mut hasher = DefaultHasher::new();
    (entry.get_entry_type() as u64).hash(&mut hasher);
    hasher.write(&entry.data);
    hasher.write(&entry.context);
    hasher.finish()
}
