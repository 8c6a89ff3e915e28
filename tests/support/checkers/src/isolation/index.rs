//! An index of a history: the writer of each value, the committed transactions, and the external reads and writes of
//! each transaction.
//!
//! A version of a key is identified by the value written, or by the last element of a list. The state before all
//! writes is `None`.

use super::history::{Key, Op, Outcome, Transaction};
use std::collections::{BTreeSet, HashMap, HashSet};

/// A transaction, by its position in the history.
pub type Number = usize;
/// A version of a key.
pub type Version = Option<u64>;

/// The transaction that wrote a value.
#[derive(Clone, Copy, Debug)]
pub struct Writer {
    pub by: Number,
    /// The transaction's last write to the key, which is the one that others may see.
    pub is_last: bool,
}

/// A read of a value that another transaction wrote.
#[derive(Clone, Copy, Debug)]
pub struct Read {
    pub key: Key,
    pub version: Version,
    /// A span read that did not find the key.
    pub is_absence: bool,
}

/// The final write of a transaction to a key.
#[derive(Clone, Copy, Debug)]
pub struct Write {
    pub key: Key,
    pub value: u64,
    /// The version that the transaction last read before its first write to the key, if it read the key.
    pub base: Option<Version>,
}

/// The reads and writes of a transaction that are visible from outside.
#[derive(Clone, Debug, Default)]
pub struct Digest {
    pub reads: Vec<Read>,
    pub writes: Vec<Write>,
}

pub struct Index<'a> {
    pub transactions: &'a [Transaction],
    pub writers: HashMap<(Key, u64), Writer>,
    /// True for transactions that committed, or have an unknown outcome and a write that was read.
    pub is_committed: Vec<bool>,
    /// Includes transactions that did not commit.
    pub digests: Vec<Digest>,
    registers: BTreeSet<Key>,
}

impl<'a> Index<'a> {
    pub fn new(transactions: &'a [Transaction]) -> Self {
        let mut index = Self {
            transactions,
            writers: HashMap::new(),
            is_committed: Vec::new(),
            digests: Vec::new(),
            registers: BTreeSet::new(),
        };
        index.index_writers();
        index.is_committed = index.find_committed();
        index.digests = transactions.iter().map(|txn| index.digest(txn)).collect();
        index
    }

    fn index_writers(&mut self) {
        let mut lists = HashSet::new();
        for (by, transaction) in self.transactions.iter().enumerate() {
            let mut last = HashMap::new();
            for op in &transaction.ops {
                let (key, value) = match op {
                    Op::Append { key, element } => {
                        lists.insert(*key);
                        (*key, *element)
                    }
                    Op::Write { key, value } => {
                        self.registers.insert(*key);
                        (*key, *value)
                    }
                    _ => continue,
                };
                let before = self.writers.insert((key, value), Writer { by, is_last: true });
                assert!(before.is_none(), "{value} is written to {key} twice");
                if let Some(overwritten) = last.insert(key, value)
                    && let Some(writer) = self.writers.get_mut(&(key, overwritten))
                {
                    writer.is_last = false;
                }
            }
        }
        let both = self.registers.iter().find(|key| lists.contains(*key));
        assert!(both.is_none(), "{both:?} is used as a list and as a register");
    }

    fn find_committed(&self) -> Vec<bool> {
        let committed = |txn: &Transaction| matches!(txn.outcome, Outcome::Committed(_));
        let mut is_committed: Vec<bool> = self.transactions.iter().map(committed).collect();
        let mut mark_seen = |reader: Number, key: Key, value: u64| {
            if let Some(writer) = self.writers.get(&(key, value))
                && writer.by != reader
                && self.transactions[writer.by].outcome == Outcome::Unknown
            {
                is_committed[writer.by] = true;
            }
        };
        let any_unknown: bool = self.transactions.iter().any(|txn| txn.outcome == Outcome::Unknown);
        for (reader, transaction) in self.transactions.iter().enumerate().filter(|_| any_unknown) {
            for op in &transaction.ops {
                match op {
                    Op::ReadList { key, found } => {
                        found.iter().for_each(|element| mark_seen(reader, *key, *element));
                    }
                    Op::Read { key, found } => {
                        found.iter().for_each(|v| mark_seen(reader, *key, *v))
                    }
                    Op::ReadSpan { found, .. } => {
                        found.iter().for_each(|(key, value)| mark_seen(reader, *key, *value));
                    }
                    Op::Append { .. } | Op::Write { .. } => {}
                }
            }
        }
        is_committed
    }

    /// The registers in a span that were written at any time.
    pub fn registers(&self, start: Key, end: Key) -> impl Iterator<Item = Key> {
        self.registers.range(start..end.max(start)).copied()
    }

    fn digest(&self, transaction: &Transaction) -> Digest {
        let mut digest = Digest::default();
        let mut written: HashMap<Key, usize> = HashMap::new();
        let mut seen: HashMap<Key, Version> = HashMap::new();
        for op in &transaction.ops {
            let mut read = |key: Key, version: Version, is_absence: bool| {
                if !written.contains_key(&key) {
                    // Repeated reads of the same version add nothing.
                    if seen.insert(key, version) != Some(version) {
                        digest.reads.push(Read { key, version, is_absence });
                    }
                }
            };
            match op {
                Op::ReadList { key, found } => read(*key, found.last().copied(), false),
                Op::Read { key, found } => read(*key, *found, false),
                Op::ReadSpan { start, end, found } => {
                    for key in self.registers(*start, *end) {
                        let version = found.get(&key).copied();
                        read(key, version, version.is_none());
                    }
                }
                Op::Append { key, element: value } | Op::Write { key, value } => {
                    let at = *written.entry(*key).or_insert_with(|| {
                        let base = seen.get(key).copied();
                        digest.writes.push(Write { key: *key, value: *value, base });
                        digest.writes.len() - 1
                    });
                    digest.writes[at].value = *value;
                }
            }
        }
        digest
    }

    /// The committed transactions with their digests.
    pub fn committed(&self) -> impl Iterator<Item = (Number, &Digest)> {
        self.digests.iter().enumerate().filter(|(number, _)| self.is_committed[*number])
    }

    /// The writer of a version, if it committed and the version is its last write to the key.
    pub fn committed_writer(&self, key: Key, value: u64) -> Option<Number> {
        let writer = self.writers.get(&(key, value))?;
        (writer.is_last && self.is_committed[writer.by]).then_some(writer.by)
    }

    /// The commit version of a version, zero before all writes; `None` if unknown.
    pub fn committed_at(&self, key: Key, version: Version) -> Option<u64> {
        let Some(value) = version else { return Some(0) };
        self.transactions[self.writers.get(&(key, value))?.by].version()
    }
}
