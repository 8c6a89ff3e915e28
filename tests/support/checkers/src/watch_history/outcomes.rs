//! The versions of all writes. Those of unknown outcome get theirs from the changes that watches have delivered.

use super::spans::joined;
use super::{History, Operation, Outcome, Violation, ViolationKind, Write};
use bytes::Bytes;
use rangedb_client::proto::{Change, ChangeKind};
use rangedb_types::Span;
use std::collections::{BTreeMap, HashMap, HashSet};

/// A put of the record: the position of its write, its key and its time to live.
type Put<'a> = (usize, &'a Bytes, u64);

/// Which writes took effect, and when.
pub(super) struct Outcomes<'a> {
    writes: &'a [Write],
    /// The version of each write that took effect, as far as known.
    versions: Vec<Option<u64>>,
    puts: HashMap<&'a [u8], Put<'a>>,
    /// Deletions that were delivered in a gap, and may be only a part of their writes.
    parts: Vec<(u64, Operation)>,
}

impl<'a> Outcomes<'a> {
    /// Fails if a watch has delivered a change that no applied write has made.
    pub(super) fn of(history: &'a History) -> Result<Self, Violation> {
        let mut puts = HashMap::new();
        for (at, write) in history.writes.iter().enumerate() {
            for operation in &write.operations {
                if let Operation::Put { key, value, ttl_ms } = operation {
                    let same = puts.insert(&value[..], (at, key, *ttl_ms));
                    assert!(same.is_none(), "two puts have the value {value:?}");
                }
            }
        }
        let known = |write: &Write| match write.outcome {
            Outcome::Committed(version) => Some(version),
            Outcome::Refused | Outcome::Unknown => None,
        };
        let versions = history.writes.iter().map(known).collect();
        let mut outcomes = Self { writes: &history.writes, versions, puts, parts: Vec::new() };
        // Values identify the writes, so that puts come first.
        history.try_for_each_change(|change| match change.kind() {
            ChangeKind::Put => outcomes.add_put(change),
            ChangeKind::Unspecified => Err(Violation::of(ViolationKind::NeverWritten, change)),
            ChangeKind::Delete | ChangeKind::Expire | ChangeKind::DeleteRange => Ok(()),
        })?;
        outcomes.add_deletions(history)?;
        outcomes.add_deletions_of_spans(history)?;
        Ok(outcomes)
    }

    /// The operations that took effect, with their versions.
    pub(super) fn applied(&self) -> impl Iterator<Item = (u64, &'a Operation)> {
        let all = self.writes.iter().zip(&self.versions);
        let applied = all.filter_map(|(write, version)| Some((write, (*version)?)));
        applied.flat_map(|(write, version)| write.operations.iter().map(move |it| (version, it)))
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = (u64, &Operation)> {
        self.parts.iter().map(|(version, operation)| (*version, operation))
    }

    /// Accepts a deletion in a gap, if a write that is still unresolved contains it.
    fn add_part(&mut self, history: &History, version: u64, part: Operation) -> bool {
        let contains = |operation: &Operation| match (operation, &part) {
            (Operation::DeleteRange(span), Operation::DeleteRange(part)) => span.covers(part),
            _ => *operation == part,
        };
        let explains = |(write, version): (&Write, &Option<u64>)| {
            write.outcome == Outcome::Unknown
                && version.is_none()
                && write.operations.iter().any(contains)
        };
        let is_part = history.has_gap(version..=version)
            && self.writes.iter().zip(&self.versions).any(explains);
        self.parts.extend(is_part.then_some((version, part)));
        is_part
    }

    /// The number of writes of unknown outcome that took effect.
    pub(super) fn resolved(&self) -> usize {
        let is_resolved = |(write, version): &(&Write, &Option<u64>)| {
            write.outcome == Outcome::Unknown && version.is_some()
        };
        self.writes.iter().zip(&self.versions).filter(is_resolved).count()
    }

    fn add_put(&mut self, change: &Change) -> Result<(), Violation> {
        let Some(&(at, key, ttl_ms)) = self.puts.get(&change.value[..]) else {
            let is_put = |operation: &Operation| match operation {
                Operation::Put { key, .. } => *key == change.key,
                Operation::Delete { .. } | Operation::DeleteRange(_) => false,
            };
            let mut applied = self.applied();
            let is_known = applied.any(|(version, it)| version == change.version && is_put(it));
            let violation_kind =
                if is_known { ViolationKind::WrongValue } else { ViolationKind::NeverWritten };
            return Err(Violation::of(violation_kind, change));
        };
        if *key != change.key || ttl_ms != change.ttl_ms {
            return Err(Violation::of(ViolationKind::WrongValue, change));
        }
        if self.writes[at].outcome == Outcome::Refused {
            return Err(Violation::of(ViolationKind::Refused, change));
        }
        if self.versions[at].is_some_and(|version| version != change.version) {
            return Err(Violation::of(ViolationKind::AppliedTwice, change));
        }
        self.versions[at] = Some(change.version);
        Ok(())
    }

    /// The writes of unknown outcome whose values cannot tell whether they were applied.
    fn unresolved(&self) -> impl Iterator<Item = (usize, &'a Operation)> {
        let has_put = |write: &Write| {
            write.operations.iter().any(|operation| matches!(operation, Operation::Put { .. }))
        };
        let all = self.writes.iter().zip(&self.versions).enumerate();
        let unresolved = all.filter(move |(_, (write, version))| {
            write.outcome == Outcome::Unknown && version.is_none() && !has_put(write)
        });
        unresolved.flat_map(|(at, (write, _))| write.operations.iter().map(move |it| (at, it)))
    }

    fn add_deletions(&mut self, history: &'a History) -> Result<(), Violation> {
        let mut deleted: HashSet<(u64, &[u8])> = HashSet::new();
        for (version, operation) in self.applied() {
            if let Operation::Delete { key } = operation {
                deleted.insert((version, &key[..]));
            }
        }
        let mut unresolved: HashMap<&[u8], Vec<usize>> = HashMap::new();
        for (at, operation) in self.unresolved() {
            if let Operation::Delete { key } = operation {
                unresolved.entry(&key[..]).or_default().push(at);
            }
        }
        history.try_for_each_change(|change| {
            let is_deletion = change.kind() == ChangeKind::Delete;
            if !is_deletion || !deleted.insert((change.version, &change.key[..])) {
                return Ok(());
            }
            if self.add_part(history, change.version, Operation::Delete { key: change.key.clone() })
            {
                return Ok(());
            }
            // Deletions of one key by writes of unknown outcome cannot be told apart, and need not be.
            let Some(at) = unresolved.get_mut(&change.key[..]).and_then(Vec::pop) else {
                return Err(Violation::of(ViolationKind::NeverWritten, change));
            };
            self.versions[at] = Some(change.version);
            Ok(())
        })
    }

    fn add_deletions_of_spans(&mut self, history: &History) -> Result<(), Violation> {
        let mut delivered: BTreeMap<u64, Vec<Span>> = BTreeMap::new();
        history.try_for_each_change(|change| {
            if change.kind() == ChangeKind::DeleteRange {
                let span = Span { start: change.key.to_vec(), end: change.end.to_vec() };
                delivered.entry(change.version).or_default().push(span);
            }
            Ok(())
        })?;
        let mut deleted: HashMap<u64, Vec<Span>> = HashMap::new();
        for (version, operation) in self.applied() {
            if let Operation::DeleteRange(span) = operation {
                deleted.entry(version).or_default().push(span.clone());
            }
        }
        let mut unresolved: Vec<(usize, &Span)> = Vec::new();
        for (at, operation) in self.unresolved() {
            if let Operation::DeleteRange(span) = operation {
                unresolved.push((at, span));
            }
        }
        for (version, parts) in delivered {
            let known = joined(deleted.remove(&version).unwrap_or_default());
            for part in joined(parts) {
                if known.iter().any(|span| span.covers(&part))
                    || self.add_part(history, version, Operation::DeleteRange(part.clone()))
                {
                    continue;
                }
                let Some(at) = unresolved.iter().position(|(_, span)| **span == part) else {
                    let detail = format!("the keys of {part:?} were deleted at {version}");
                    return Err(Violation::new(ViolationKind::NeverWritten, detail));
                };
                self.versions[unresolved.swap_remove(at).0] = Some(version);
            }
        }
        Ok(())
    }
}
