//! Tracks which records of an import are acknowledged, in flight or waiting.
//!
//! Owns: the number of records that a resumed import can skip. Must not know: files, networks, time. Invariants: two
//! records with the same key are never in flight together, so that the later one wins, as in the file; the number
//! includes only acknowledged records.

use super::resume::{Digest, Progress};
use crate::formats::Record;
use bytes::Bytes;
use std::collections::{BTreeMap, HashSet, VecDeque};

/// Maximum distance from the first unacknowledged record. It limits the memory if one write is slow.
const AHEAD_MAX: u64 = 65_536;
/// Maximum size of the values in flight.
const BYTES_MAX: usize = 32 << 20;

#[derive(Debug)]
pub struct AckTracker {
    /// All records below this number are acknowledged.
    acknowledged: u64,
    last_key: Bytes,
    /// The digest of the records below `acknowledged`.
    digest: Digest,
    /// Acknowledged records above `acknowledged`.
    ahead: BTreeMap<u64, Bytes>,
    /// For each record from `acknowledged` to `next`, the digest of the file up to it.
    digests: VecDeque<Digest>,
    /// The number of the next record.
    next: u64,
    keys: HashSet<Bytes>,
    bytes: usize,
    records_max: usize,
}

impl AckTracker {
    /// Skips `done` records, which have `digest`. At most `records_max` records are in flight.
    #[must_use]
    pub fn new(done: u64, digest: Digest, records_max: usize) -> Self {
        Self {
            acknowledged: done,
            last_key: Bytes::new(),
            digest,
            ahead: BTreeMap::new(),
            digests: VecDeque::new(),
            next: done,
            keys: HashSet::new(),
            bytes: 0,
            records_max,
        }
    }

    /// True if the record may be sent now.
    #[must_use]
    pub fn admits(&self, record: &Record) -> bool {
        self.keys.len() < self.records_max
            && (self.bytes == 0 || self.bytes + record.value.len() <= BYTES_MAX)
            && self.next - self.acknowledged < AHEAD_MAX
            && !self.keys.contains(&record.key)
    }

    /// Records that the next record is sent. Returns its number.
    pub fn sent(&mut self, record: &Record) -> u64 {
        let number = self.next;
        self.next += 1;
        self.digests.push_back(self.digests.back().unwrap_or(&self.digest).with(record));
        self.bytes += record.value.len();
        let new = self.keys.insert(record.key.clone());
        assert!(new, "no two records in flight have the same key");
        number
    }

    /// Records the response for a record.
    pub fn completed(&mut self, number: u64, record: &Record, acknowledged: bool) {
        self.keys.remove(&record.key);
        self.bytes -= record.value.len();
        if !acknowledged {
            return;
        }
        self.ahead.insert(number, record.key.clone());
        while let Some(entry) = self.ahead.first_entry().filter(|e| *e.key() == self.acknowledged) {
            self.last_key = entry.remove();
            self.digest = self.digests.pop_front().expect("the record was sent");
            self.acknowledged += 1;
        }
    }

    /// The state for resuming the import; `None` if no record was acknowledged yet.
    #[must_use]
    pub fn progress(&self) -> Option<Progress> {
        (!self.last_key.is_empty())
            .then(|| Progress::new(self.acknowledged, &self.last_key, self.digest))
    }

    /// All records below this number are acknowledged.
    #[must_use]
    pub const fn acknowledged(&self) -> u64 {
        self.acknowledged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(key: &str) -> Record {
        Record { key: key.to_owned().into(), value: Bytes::from_static(b"value"), ttl: None }
    }

    #[test]
    fn the_count_stops_at_the_first_gap() {
        let mut ack_tracker = AckTracker::new(10, Digest::default(), 8);
        let records = ["a", "b", "c", "d"].map(record);
        let digest = Digest::default().with(&records[0]).with(&records[1]);
        for (number, record) in (10..).zip(&records) {
            assert!(ack_tracker.admits(record));
            assert_eq!(ack_tracker.sent(record), number);
        }
        assert_eq!(ack_tracker.progress(), None);
        ack_tracker.completed(11, &records[1], true);
        assert_eq!(ack_tracker.acknowledged(), 10);
        ack_tracker.completed(10, &records[0], true);
        assert_eq!(ack_tracker.progress(), Some(Progress::new(12, b"b", digest)));
        ack_tracker.completed(12, &records[2], false);
        ack_tracker.completed(13, &records[3], true);
        assert_eq!(ack_tracker.progress(), Some(Progress::new(12, b"b", digest)));
        assert!(ack_tracker.keys.is_empty() && ack_tracker.bytes == 0);
    }

    #[test]
    fn writes_of_the_same_key_are_not_concurrent() {
        let mut ack_tracker = AckTracker::new(0, Digest::default(), 8);
        let first = record("a");
        ack_tracker.sent(&first);
        assert!(!ack_tracker.admits(&record("a")) && ack_tracker.admits(&record("b")));
        ack_tracker.completed(0, &first, true);
        assert!(ack_tracker.admits(&record("a")));
    }

    #[test]
    fn records_in_flight_are_limited() {
        let mut ack_tracker = AckTracker::new(0, Digest::default(), 2);
        ack_tracker.sent(&record("a"));
        assert!(ack_tracker.admits(&record("b")));
        ack_tracker.sent(&record("b"));
        assert!(!ack_tracker.admits(&record("c")));
        let mut ack_tracker = AckTracker::new(0, Digest::default(), 100);
        let large = |key: &str| Record {
            key: key.to_owned().into(),
            value: Bytes::from(vec![0; BYTES_MAX / 2 + 1]),
            ttl: None,
        };
        ack_tracker.sent(&large("a"));
        assert!(!ack_tracker.admits(&large("b")));
    }
}
