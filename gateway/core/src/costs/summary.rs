//! The subjects with the greatest costs among any number of them, in a fixed space.
//!
//! The algorithm is Space-Saving (Metwally, Agrawal and El Abbadi, "Efficient Computation of Frequent and Top-k Elements
//! in Data Streams"). In a full summary a new subject replaces the one with the least weight, and inherits that weight.
//! With room for two subjects and equal costs, `a a a b c` leaves `a` with the weight 3, and `c` with the weight 2 and
//! the usage of one request.
//!
//! Invariants: a usage is never too high; a subject with more than one part in [`SUBJECTS_MAX`] of all cost is listed.

use foldhash::fast::FixedState;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::BuildHasher as _;
use std::ops::AddAssign;

pub(super) const SUBJECTS_MAX: usize = 64;
/// The unit of cost is an examined row. A request costs as much as so many rows, and so many bytes as much as one.
const ROWS_PER_REQUEST: u64 = 10;
const BYTES_PER_ROW: u64 = 256;
const PREFIX_BYTES_MAX: usize = 63;
const PREFIX_PARTS_MAX: usize = 2;
const SEPARATOR: u8 = b'/';

/// The work of storage nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub requests: u64,
    pub rows: u64,
    /// Written or returned.
    pub bytes: u64,
}

impl Usage {
    pub(super) const fn cost(self) -> u64 {
        self.requests * ROWS_PER_REQUEST + self.rows + self.bytes / BYTES_PER_ROW
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        self.requests += other.requests;
        self.rows += other.rows;
        self.bytes += other.bytes;
    }
}

/// The start of some keys, up to their first or second slash. Empty if they share no such start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Prefix {
    bytes: [u8; PREFIX_BYTES_MAX],
    length: u8,
}

impl Prefix {
    pub const EMPTY: Self = Self { bytes: [0; PREFIX_BYTES_MAX], length: 0 };

    pub fn of_key(key: &[u8]) -> Self {
        Self::longest(key, |_| true)
    }

    pub fn of_keys<K: AsRef<[u8]>>(keys: &[K]) -> Self {
        let Some((first, rest)) = keys.split_first() else { return Self::EMPTY };
        Self::longest(first.as_ref(), |prefix| {
            rest.iter().all(|it| it.as_ref().starts_with(prefix))
        })
    }

    /// An empty `end` is unbounded.
    pub fn of_span(start: &[u8], end: &[u8]) -> Self {
        Self::longest(start, |prefix| {
            let name = &prefix[..prefix.len() - 1];
            end.starts_with(prefix) || end.split_last() == Some((&(SEPARATOR + 1), name))
        })
    }

    fn longest(key: &[u8], is_shared: impl Fn(&[u8]) -> bool) -> Self {
        let separators = key.iter().take(PREFIX_BYTES_MAX).enumerate();
        let ends = separators.filter(|(_, byte)| **byte == SEPARATOR).map(|(at, _)| at + 1);
        let shared = ends.take(PREFIX_PARTS_MAX).take_while(|end| is_shared(&key[..*end]));
        let (mut prefix, length) = (Self::EMPTY, shared.last().unwrap_or(0));
        prefix.bytes[..length].copy_from_slice(&key[..length]);
        prefix.length = length as u8;
        prefix
    }

    pub fn as_slice(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }
}

/// What a cost is attributed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Subject {
    /// The number of the requester.
    pub caller: u64,
    pub operation: &'static str,
    pub prefix: Prefix,
}

impl Subject {
    /// Stands for all requests of a caller.
    pub(super) const fn of_caller(caller: u64) -> Self {
        Self { caller, operation: "", prefix: Prefix::EMPTY }
    }
}

/// The three lists have one element for each subject. They are apart, so that a search reads few cache lines.
#[derive(Default)]
pub(super) struct Summary {
    hashes: Vec<u64>,
    weights: Vec<u64>,
    pub(super) entries: Vec<(Subject, Usage)>,
}

impl Summary {
    pub(super) fn add(&mut self, subject: &Subject, usage: Usage) {
        let hash = FixedState::default().hash_one(subject);
        let mut listed = self.hashes.iter().zip(&self.entries);
        let found = listed.position(|(it, entry)| *it == hash && entry.0 == *subject);
        let index = found.unwrap_or_else(|| self.insert(hash, subject));
        self.weights[index] += usage.cost();
        self.entries[index].1 += usage;
    }

    /// Returns the index of the new entry.
    fn insert(&mut self, hash: u64, subject: &Subject) -> usize {
        let entry = (*subject, Usage::default());
        if self.entries.len() < SUBJECTS_MAX {
            self.hashes.push(hash);
            self.weights.push(0);
            self.entries.push(entry);
            return self.entries.len() - 1;
        }
        let lightest = self.weights.iter().enumerate().min_by_key(|(_, weight)| **weight);
        let (index, _) = lightest.expect("the summary is full");
        (self.hashes[index], self.entries[index]) = (hash, entry);
        index
    }

    /// Empties the other summary, which keeps its memory.
    pub(super) fn take_from(&mut self, other: &mut Self) {
        other.hashes.clear();
        other.weights.clear();
        for (subject, usage) in other.entries.drain(..) {
            self.add(&subject, usage);
        }
    }
}

/// Adds up summaries. Returns at most `count` subjects, the costliest first.
pub(super) fn costliest<'a>(
    summaries: impl Iterator<Item = &'a Summary>,
    count: usize,
) -> Vec<(Subject, Usage)> {
    let mut sums = BTreeMap::<Subject, Usage>::new();
    for (subject, usage) in summaries.flat_map(|summary| &summary.entries) {
        *sums.entry(*subject).or_default() += *usage;
    }
    let mut all = Vec::from_iter(sums);
    all.sort_by_key(|(_, usage)| Reverse(usage.cost()));
    all.truncate(count);
    all
}
