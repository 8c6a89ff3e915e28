//! Turns calls and their answers into a history.

use super::history::{Freshness, History, Key, Number, Operation, Read, Write};
use crate::journal;
use crate::workloads::callers::Outcome;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use rangedb_client::{Condition, Value, Version};
use rangedb_sim_world::{now, random};
use std::cell::RefCell;
use std::fmt::Display;
use std::time::Duration;

/// The last keys are written in turns, and then only read while their versions are collected or moved by snapshots.
pub const COLD_KEYS: usize = 10;
const COLD_TURN_SECONDS: u64 = 2;
const SHORT_REPETITIONS_MAX: usize = 60;

/// The names of a workload sort like its keys.
pub fn name_in(workload: &str, key: Key) -> String {
    format!("{workload}/{key:03}")
}

/// How often a value repeats its name.
const fn repetitions(key: Key, put: Number) -> usize {
    match (key % 3, put % 128) {
        (2, 0) => 4000,
        (2, 1..4) => 800,
        (_, 4..8) => SHORT_REPETITIONS_MAX,
        _ => 1,
    }
}

/// A value names its put, so a reader can check every byte.
pub fn value(key: Key, put: Number) -> Bytes {
    format!("{put}:{key} ").repeat(repetitions(key, put)).into()
}

fn put_of(key: Key, found: &Value) -> Result<(Number, Version)> {
    let (put, _) = str::from_utf8(&found.value)?.split_once(':').context("a foreign value")?;
    let put = put.parse()?;
    ensure!(found.value == value(key, put), "the value of #{put} is damaged: {found:?}");
    Ok((put, found.version))
}

pub struct Recorder {
    /// Also the name of the checker, and the prefix of the keys.
    workload: &'static str,
    pub keys: usize,
    pub history: RefCell<History>,
}

impl Recorder {
    pub fn new(workload: &'static str, keys: usize) -> Self {
        Self { workload, keys, history: RefCell::default() }
    }

    pub fn name(&self, key: Key) -> String {
        name_in(self.workload, key)
    }

    pub fn fail(&self, keys: &[Key], violation: impl Display) -> ! {
        self.fail_at(now(), keys, violation)
    }

    fn fail_at(&self, time: Duration, keys: &[Key], violation: impl Display) -> ! {
        let names: Vec<_> = keys.iter().map(|key| self.name(*key)).collect();
        let names: Vec<_> = names.iter().map(String::as_bytes).collect();
        journal::fail_at(time, self.workload, &names, violation)
    }

    /// Low keys are hotter.
    pub fn pick_key(&self) -> Key {
        let hot = self.keys - COLD_KEYS;
        random::below(hot).min(random::below(hot + 2))
    }

    /// The turns go downwards, and deletions of spans reach upwards, into keys that have had their turn.
    pub fn cold_key(&self) -> Key {
        self.keys - 1 - (now().as_secs() / COLD_TURN_SECONDS) as usize % COLD_KEYS
    }

    /// The version of some earlier write, mostly of a recent one.
    pub fn pick_version(&self) -> Option<Version> {
        let (history, skipped) =
            (self.history.borrow(), random::below(*random::pick(&[10, 100, 10_000])));
        history.operations.iter().rev().skip(skipped).find_map(|it| match it.outcome {
            Outcome::Applied(version) => Some(version),
            _ => None,
        })
    }

    /// Expects the key as it is known to be, or sometimes as it was.
    pub fn choose_condition(&self, key: Key) -> Condition {
        let at = if random::one_in(4) { self.pick_version() } else { None };
        let known = self.history.borrow().version_at(key, at.unwrap_or(Version::MAX));
        known.map_or(Condition::Absent, Condition::VersionIs)
    }

    /// True if a put of the key has begun whose value is too large for the answer to a failed condition.
    pub fn had_large_value(&self, key: Key) -> bool {
        let history = self.history.borrow();
        history.operations.iter().enumerate().any(|(put, operation)| {
            repetitions(key, put) > SHORT_REPETITIONS_MAX
                && operation.write.as_ref().is_some_and(|it| !it.is_delete && it.keys.start == key)
        })
    }

    pub fn begin(&self, session: Option<usize>, write: Option<Write>) -> Number {
        let operations = &mut self.history.borrow_mut().operations;
        let (begun, outcome) = (now(), Outcome::Unknown);
        operations.push(Operation { session, begun, precedes: None, write, outcome, read: None });
        operations.len() - 1
    }

    pub fn note(&self, number: Number, event: impl Display) {
        for key in self.history.borrow().operations[number].keys() {
            journal::record(self.name(key), format_args!("#{number} {event}"));
        }
    }

    pub fn end_write(&self, number: Number, outcome: Outcome) -> Result<()> {
        self.note(number, format_args!("is {outcome:?}"));
        if let Outcome::Applied(_) = outcome {
            self.history.borrow_mut().end(number);
            journal::checked(1);
        }
        self.history.borrow_mut().settle(number, outcome)
    }

    pub fn end_read(
        &self,
        number: Number,
        freshness: Freshness,
        values: impl IntoIterator<Item = (Key, Option<Value>)>,
        version: Option<Version>,
    ) -> Result<()> {
        let mut found = Vec::new();
        for (key, value) in values {
            let put = value.map(|value| put_of(key, &value)).transpose()?;
            journal::record(
                self.name(key),
                format_args!("#{number} read {put:?} as {freshness:?}"),
            );
            found.push((key, put));
        }
        journal::checked(1);
        self.history.borrow_mut().end_read(number, Read { freshness, found, version })
    }

    pub fn check(&self) {
        let history = self.history.borrow();
        if let Err((number, error)) = history.check() {
            let operation = &history.operations[number];
            let next = operation.precedes.and_then(|next| history.operations.get(next));
            self.fail_at(
                next.map_or(now(), |it| it.begun),
                &operation.keys(),
                format_args!("{error:#}: #{number} {operation:?}"),
            );
        }
    }
}
