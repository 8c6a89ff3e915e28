//! Checks that reads and writes have one order, which agrees with their versions and with real time.
//!
//! No search is needed, because versions order the writes. A read is placed at the earliest version that explains
//! what it found. No operation may lie before one that had ended when it began, whatever their keys.

use super::unknown_deletes::UnknownDeletes;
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
        let mut order = Order { deletes: UnknownDeletes::of(&self.operations), ..Order::default() };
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
                self.check_condition(number, write, version, order)?;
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

    fn check_condition(
        &self,
        number: Number,
        write: &Write,
        version: Version,
        order: &mut Order,
    ) -> Result<()> {
        let expected = match write.condition {
            None => return Ok(()),
            Some(Condition::Absent) => None,
            Some(Condition::VersionIs(expected)) => Some(expected),
        };
        let state = [(write.keys.start, expected)];
        self.explain(number, &state, [version.prev()], order)
            .context("its condition was false")
            .map(drop)
    }

    fn place_read(&self, number: Number, read: &Read, order: &mut Order) -> Result<Version> {
        let state: Vec<_> =
            read.found.iter().map(|(key, put)| (*key, put.map(|it| it.1))).collect();
        if let Some(version) = read.version {
            self.explain(number, &state, [version], order).context("at the version of the scan")?;
        }
        let floor = match read.freshness {
            Freshness::Latest => {
                let is_lost = |(key, put): &_| {
                    Option::is_some_and(*put, |put| order.deletes.is_lost(*key, put, number))
                };
                ensure!(!state.iter().any(is_lost), "a deleted value has returned");
                order.all.before(number)
            }
            Freshness::Stale(max_age) => self.stale_floor(number, max_age, order),
            Freshness::At(at) => return self.explain(number, &state, [at], order),
        };
        // No version below that of a value which was found can explain the read.
        let lowest = state.iter().filter_map(|(_, put)| *put).fold(floor, Version::max);
        let concurrent = state.iter().filter(|(_, put)| put.is_none()).flat_map(|(key, _)| {
            let later = self.writes.range((*key, lowest)..(*key, Version::MAX));
            let begun =
                later.take_while(|(_, write)| Some(**write) < self.operations[number].precedes);
            begun.map(|((_, version), _)| *version)
        });
        let position = self.explain(number, &state, concurrent.chain([lowest]), order);
        position.with_context(|| format!("at version {floor} or later"))
    }

    /// Returns the earliest of the candidates at which the keys can have had the versions that an operation has found.
    fn explain(
        &self,
        number: Number,
        state: &[(Key, Option<Version>)],
        candidates: impl IntoIterator<Item = Version>,
        order: &mut Order,
    ) -> Result<Version> {
        let next = self.operations[number].precedes.unwrap_or(usize::MAX);
        let fits = |at: &Version| {
            state.iter().all(|(key, found)| {
                (found.is_none() && order.deletes.has_begun(*key, next))
                    || self.version_at(*key, *at) == *found
            })
        };
        let positions: Vec<_> = candidates.into_iter().filter(fits).collect();
        let earliest = *positions.iter().min().context("the keys had no such state")?;
        for (key, _) in state.iter().filter(|(_, found)| found.is_none()) {
            let missed = positions.iter().map(|at| self.version_at(*key, *at));
            // The minimum is `None` if a known delete explains the absence.
            if let Some((first, last)) = missed.clone().min().flatten().zip(missed.max().flatten())
            {
                order.deletes.add_loss(*key, first..=last, next)?;
            }
        }
        Ok(earliest)
    }

    /// Wrong clocks add their error to the age, but the oracle keeps half the speed of a clock that is a tenth slow.
    fn stale_floor(&self, number: Number, max_age: Duration, order: &Order) -> Version {
        let Operation { begun, session, .. } = self.operations[number];
        let reach = (max_age + clock_errors::total()).min(max_age * 9 / 4 + Duration::from_secs(1));
        let reach = reach + clock_errors::gateways_stopped();
        let older = self.operations.partition_point(|other| other.begun + reach < begun);
        let own = session.and_then(|it| order.sessions.get(&it)).map(|own| own.before(number));
        order.all.before(older.saturating_sub(1)).max(own.unwrap_or_default())
    }
}

#[derive(Default)]
struct Order {
    deletes: UnknownDeletes,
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
