//! Checks that reads and writes have one order, which agrees with their versions and with real time.
//!
//! No search is needed, because versions order the writes. A read is placed at the earliest version that explains
//! what it found. No operation may lie before one that had ended when it began, whatever their keys.

use crate::clock_errors;
use crate::workloads::callers::Outcome;
use anyhow::{Context as _, Result, bail, ensure};
use rangedb_client::{Condition, Version};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// Operations are numbered in the order in which they began.
pub type Number = usize;
pub type Key = usize;
/// For each key that was read: the put whose value it had, and its version.
pub type Found = Vec<(Key, Option<(Number, Version)>)>;

#[derive(Clone, Debug)]
pub struct Write {
    pub keys: Range<Key>,
    pub is_delete: bool,
    pub condition: Option<Condition>,
}

#[derive(Clone, Copy, Debug)]
pub enum Freshness {
    Latest,
    Stale(Duration),
    At(Version),
}

#[derive(Debug)]
pub struct Read {
    pub freshness: Freshness,
    pub found: Found,
    /// The version that a scan reported.
    pub version: Option<Version>,
}

/// A write whose condition failed is also a read. A read that failed is neither.
#[derive(Debug)]
pub struct Operation {
    /// The client whose stale reads must include this operation.
    pub session: Option<usize>,
    pub begun: Duration,
    /// The first operation that began after the answer.
    pub precedes: Option<Number>,
    pub write: Option<Write>,
    pub outcome: Outcome,
    pub read: Option<Read>,
}

impl Operation {
    pub fn keys(&self) -> Vec<Key> {
        match &self.read {
            Some(read) => read.found.iter().map(|(key, _)| *key).collect(),
            None => self.write.iter().flat_map(|write| write.keys.clone()).collect(),
        }
    }
}

#[derive(Default)]
pub struct History {
    pub operations: Vec<Operation>,
    /// The writes that are known to be applied.
    writes: BTreeMap<(Key, Version), Number>,
}

impl History {
    /// Records what an answer or a read has revealed about a write.
    pub fn settle(&mut self, number: Number, outcome: Outcome) -> Result<()> {
        let operation = &mut self.operations[number];
        let known = operation.outcome;
        if outcome == Outcome::Unknown || outcome == known {
            return Ok(());
        }
        ensure!(known == Outcome::Unknown, "write #{number} is both {known:?} and {outcome:?}");
        operation.outcome = outcome;
        let Outcome::Applied(version) = outcome else { return Ok(()) };
        for key in operation.keys() {
            if let Some(other) = self.writes.insert((key, version), number) {
                bail!("the writes #{other} and #{number} share the version {version}");
            }
        }
        Ok(())
    }

    pub fn end(&mut self, number: Number) {
        self.operations[number].precedes = Some(self.operations.len());
    }

    pub fn end_read(&mut self, number: Number, read: Read) -> Result<()> {
        for (put, version) in read.found.iter().filter_map(|(_, found)| *found) {
            self.settle(put, Outcome::Applied(version))?;
        }
        self.operations[number].read = Some(read);
        self.end(number);
        Ok(())
    }

    fn last_write(&self, key: Key, at: Version) -> Option<(Number, Version)> {
        let last = self.writes.range((key, Version::ZERO)..=(key, at)).next_back();
        last.map(|((_, version), number)| (*number, *version))
    }

    /// The version of the key's value, if it has one.
    pub fn version_at(&self, key: Key, at: Version) -> Option<Version> {
        let (number, version) = self.last_write(key, at)?;
        (!self.operations[number].write.as_ref()?.is_delete).then_some(version)
    }

    /// Returns the first operation that fits into no order. Operations may still be under way.
    pub fn check(&self) -> Result<(), (Number, anyhow::Error)> {
        let mut order = Order::default();
        for (number, operation) in self.operations.iter().enumerate() {
            self.place(number, operation, &mut order).map_err(|error| (number, error))?;
        }
        Ok(())
    }

    fn place(&self, number: Number, operation: &Operation, order: &mut Order) -> Result<()> {
        let floor = order.all.before(number);
        let seen = match (&operation.read, &operation.write, operation.outcome) {
            (Some(read), ..) => {
                let position = self.place_read(number, read, order)?;
                let seen = read.found.iter().filter_map(|(key, _)| self.last_write(*key, position));
                seen.map(|(_, version)| version).max().unwrap_or_default()
            }
            (_, Some(write), Outcome::Applied(version)) => {
                ensure!(version > floor, "the version {floor} was known before the write began");
                ensure!(self.condition_held(operation, write, version), "its condition was false");
                version
            }
            _ => return Ok(()),
        };
        let Some(next) = operation.precedes else { return Ok(()) };
        order.all.raise(next, seen);
        if let Some(session) = operation.session {
            order.sessions.entry(session).or_default().raise(next, seen);
        }
        Ok(())
    }

    fn condition_held(&self, operation: &Operation, write: &Write, version: Version) -> bool {
        let expected = match write.condition {
            None => return true,
            Some(Condition::Absent) => None,
            Some(Condition::VersionIs(expected)) => Some(expected),
        };
        self.may_find(operation, write.keys.start, expected, version.prev())
    }

    fn place_read(&self, number: Number, read: &Read, order: &Order) -> Result<Version> {
        let operation = &self.operations[number];
        let explains = |at: &Version| {
            let mut found = read.found.iter();
            found.all(|(key, found)| self.may_find(operation, *key, found.map(|it| it.1), *at))
        };
        ensure!(
            read.version.iter().all(explains),
            "the scan differs from the state at its version"
        );
        let floor = match read.freshness {
            Freshness::Latest => order.all.before(number),
            Freshness::Stale(max_age) => self.stale_floor(number, max_age, order),
            Freshness::At(at) => {
                return Some(at).filter(explains).context("that version had another state");
            }
        };
        let concurrent = read.found.iter().flat_map(|(key, _)| {
            let later = self.writes.range((*key, floor)..(*key, Version::MAX));
            let begun = later.take_while(|(_, write)| Some(**write) < operation.precedes);
            begun.map(|((_, version), _)| *version)
        });
        let position = concurrent.chain([floor]).filter(explains).min();
        position.with_context(|| format!("the keys had no such state at version {floor} or later"))
    }

    /// Wrong clocks add their error to the age, but the oracle keeps half the speed of a clock that is a tenth slow.
    fn stale_floor(&self, number: Number, max_age: Duration, order: &Order) -> Version {
        let Operation { begun, session, .. } = self.operations[number];
        let reach = (max_age + clock_errors::total()).min(max_age * 9 / 4 + Duration::from_secs(1));
        let older = self.operations.partition_point(|other| other.begun + reach < begun);
        let own = session.and_then(|it| order.sessions.get(&it)).map(|own| own.before(number));
        order.all.before(older.saturating_sub(1)).max(own.unwrap_or_default())
    }

    /// A read reveals the version of a put, but not of a delete. So a delete of unknown outcome explains any absence.
    fn may_find(&self, reader: &Operation, key: Key, found: Option<Version>, at: Version) -> bool {
        let may_delete = |other: &Operation| {
            other.outcome == Outcome::Unknown
                && other.write.as_ref().is_some_and(|it| it.is_delete && it.keys.contains(&key))
        };
        let mut begun = self.operations.iter().take(reader.precedes.unwrap_or(usize::MAX));
        self.version_at(key, at) == found || (found.is_none() && begun.any(may_delete))
    }
}

#[derive(Default)]
struct Order {
    all: Floors,
    sessions: BTreeMap<usize, Floors>,
}

/// The newest version that was known when an operation began. Versions increase with the numbers.
#[derive(Default)]
struct Floors(BTreeMap<Number, Version>);

impl Floors {
    fn before(&self, number: Number) -> Version {
        self.0.range(..=number).next_back().map_or(Version::ZERO, |(_, version)| *version)
    }

    fn raise(&mut self, from: Number, version: Version) {
        self.0.insert(from, self.before(from));
        self.0.range_mut(from..).for_each(|(_, floor)| *floor = version.max(*floor));
    }
}
