//! The history of the transactions, and its checkers.
//!
//! Most transactions write a receipt in each zone that they change. Receipts are never overwritten, so they show half
//! a transaction even if no client reads its other writes in time.

use super::table::{Kind, Table, zone_of};
use crate::excuses::outcomes_may_be_unknown;
use crate::journal;
use crate::workloads::callers;
use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use rangedb_checkers::isolation::{self, Anomaly, Key, Level, Op, Outcome, Transaction};
use rangedb_client::{Client, Isolation, RangeQuery, Version};
use rangedb_sim_world::{now, random};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::Range;
use std::time::Duration;

pub struct History {
    pub table: Table,
    /// A transaction that is still running has an unknown outcome.
    transactions: RefCell<Vec<Transaction>>,
    receipts: RefCell<BTreeMap<usize, Vec<String>>>,
    newest_commit: Cell<Version>,
}

impl History {
    pub fn new(isolation: Isolation) -> Self {
        let (transactions, receipts, newest_commit) = Default::default();
        Self { table: Table::new(isolation), transactions, receipts, newest_commit }
    }

    pub fn begin(&self, caller: usize) -> Recorder<'_> {
        let mut transactions = self.transactions.borrow_mut();
        let (process, begun, outcome) = (caller as u32, micros(), Outcome::Unknown);
        transactions.push(Transaction {
            process,
            begun,
            ended: u64::MAX,
            outcome,
            ops: Vec::new(),
        });
        let (number, floor) = (transactions.len() - 1, self.newest_commit.get());
        Recorder { history: self, table: &self.table, number, floor }
    }

    /// Returns the anomalies that occurred and that the level allows.
    pub fn check_isolation(&self) -> BTreeSet<Anomaly> {
        let level = match self.table.isolation {
            Isolation::ReadCommitted => Level::ReadCommitted,
            Isolation::Snapshot => Level::Snapshot,
            Isolation::Serializable => Level::Serializable,
        };
        let transactions = self.transactions.borrow();
        let report = isolation::check(&transactions);
        if let Some(found) = report.findings.iter().find(|it| it.anomaly.is_forbidden_at(level)) {
            self.fail(&found.transactions, format_args!("{level:?} forbids {found}"));
        }
        report.anomalies()
    }

    /// All receipts of a transaction exist at the version of its commit, or none. They reveal unknown outcomes.
    pub async fn check_receipts(&self, client: &Client) -> Result<()> {
        let begun = micros();
        let entries = client.range(RangeQuery::prefix(self.table.prefix.clone())).await?;
        let found: BTreeMap<_, _> =
            entries.map_ok(|it| (it.key, it.version.0)).try_collect().await?;
        for (number, receipts) in &*self.receipts.borrow() {
            let versions: Vec<_> = receipts.iter().map(|it| found.get(it.as_bytes())).collect();
            let Transaction { outcome, ended, .. } = self.transactions.borrow()[*number];
            let is_lost = versions[0].is_none() && ended < begun && outcome != Outcome::Aborted;
            if is_lost || versions.iter().any(|version| *version != versions[0]) {
                let violation =
                    format!("T{number} is {outcome:?}, but {receipts:?} are at {versions:?}");
                self.fail(&[*number], violation);
            }
            if let Some(version) = versions[0] {
                self.settle(*number, Outcome::Committed(*version));
            }
        }
        journal::checked(1);
        Ok(())
    }

    /// After the last check of receipts: no read may have seen a transaction whose receipts were still missing.
    pub fn abort_undecided(&self) {
        for number in self.receipts.borrow().keys() {
            if self.transactions.borrow()[*number].outcome == Outcome::Unknown {
                self.settle(*number, Outcome::Aborted);
            }
        }
    }

    fn settle(&self, number: usize, outcome: Outcome) {
        let known = self.transactions.borrow()[number].outcome;
        if known == Outcome::Unknown {
            let transaction = &mut self.transactions.borrow_mut()[number];
            (transaction.outcome, transaction.ended) = (outcome, micros());
        } else if known != outcome {
            self.fail(&[number], format_args!("T{number} is both {known:?} and {outcome:?}"));
        }
    }

    fn names(&self, numbers: &[usize]) -> BTreeSet<String> {
        let transactions = self.transactions.borrow();
        let ops = numbers.iter().flat_map(|number| &transactions[*number].ops);
        ops.map(|op| self.table.name(key_of(op))).collect()
    }

    fn fail(&self, numbers: &[usize], violation: impl Display) -> ! {
        let names = self.names(numbers);
        let keys: Vec<_> = names.iter().map(String::as_bytes).collect();
        let ends = numbers.iter().map(|number| self.transactions.borrow()[*number].ended);
        journal::fail_at(
            ends.max().map_or(now(), Duration::from_micros),
            "transactions",
            &keys,
            violation,
        )
    }
}

/// Records one transaction while it runs. A write is recorded before it is sent.
pub struct Recorder<'a> {
    history: &'a History,
    pub table: &'a Table,
    number: usize,
    /// The newest commit that was acknowledged before it began.
    floor: Version,
}

impl Recorder<'_> {
    pub fn began(&self) -> Duration {
        Duration::from_micros(self.history.transactions.borrow()[self.number].begun)
    }

    pub fn push(&self, op: Op) {
        journal::record(self.table.name(key_of(&op)), format_args!("T{} {op}", self.number));
        self.history.transactions.borrow_mut()[self.number].ops.push(op);
    }

    pub fn note(&self, event: impl Display) {
        for name in self.history.names(&[self.number]) {
            journal::record(name, format_args!("T{} {event}", self.number));
        }
    }

    pub fn read(&self, key: Key, value: Option<&[u8]>) -> Result<()> {
        let numbers = str::from_utf8(value.unwrap_or_default())?.split_whitespace();
        let found: Vec<u64> = numbers.map(str::parse).collect::<Result<_, _>>()?;
        self.push(if Kind::List.span(zone_of(key)).contains(&key) {
            Op::ReadList { key, found }
        } else {
            Op::Read { key, found: found.first().copied() }
        });
        Ok(())
    }

    /// Returns the keys that exist.
    pub fn read_span(
        &self,
        span: Range<Key>,
        entries: impl IntoIterator<Item = (Bytes, Bytes)>,
    ) -> Result<Vec<Key>> {
        let mut found = BTreeMap::new();
        for (name, value) in entries {
            let key = self.table.key(&name)?;
            let is_new = found.insert(key, str::from_utf8(&value)?.parse()?).is_none();
            ensure!(is_new && span.contains(&key), "a read of {span:?} has a surplus {key}");
        }
        let keys = found.keys().copied().collect();
        self.push(Op::ReadSpan { start: span.start, end: span.end, found });
        Ok(keys)
    }

    /// Returns the name of the register and a new value for it.
    pub fn write(&self, key: Key) -> (String, String) {
        let value = self.table.new_value();
        self.push(Op::Write { key, value });
        (self.table.name(key), value.to_string())
    }

    pub fn zones_written(&self) -> BTreeSet<u32> {
        let transactions = self.history.transactions.borrow();
        let is_write = |op: &&Op| matches!(op, Op::Write { .. } | Op::Append { .. });
        transactions[self.number].ops.iter().filter(is_write).map(key_of).map(zone_of).collect()
    }

    /// The last writes of the transaction. Some have none, because a new key keeps a commit from being evaluated from
    /// memory.
    pub fn receipts(&self) -> Vec<(String, String)> {
        let name = |zone| self.table.name(Kind::Receipt.key(zone, self.number as u32));
        let names: Vec<_> = self.zones_written().into_iter().map(name).collect();
        if names.is_empty() || random::one_in(4) {
            return Vec::new();
        }
        self.history.receipts.borrow_mut().insert(self.number, names.clone());
        names.into_iter().map(|name| (name, "receipt".to_owned())).collect()
    }

    /// May be called again, with the same outcome or an unknown one.
    pub fn end(&self, outcome: callers::Outcome) {
        self.note(format_args!("is {outcome:?}"));
        let version = match outcome {
            callers::Outcome::Applied(version) => version,
            callers::Outcome::Refused => return self.history.settle(self.number, Outcome::Aborted),
            callers::Outcome::Unknown => return,
        };
        let is_first = self.history.transactions.borrow()[self.number].outcome == Outcome::Unknown;
        journal::checked(is_first.into());
        self.history.settle(self.number, Outcome::Committed(version.0));
        if !self.zones_written().is_empty() {
            if version <= self.floor {
                self.fail(format_args!("committed at {version}, after a commit at {}", self.floor));
            }
            self.history.newest_commit.set(self.history.newest_commit.get().max(version));
        }
    }

    /// For a call that has failed. Without faults, it may have waited for `timeout` only for transactions that came in time:
    /// one key at least that it writes, or has a condition on, was not written by a transaction that began in the second half
    /// of the wait.
    pub fn check_not_overtaken(&self, timeout: Duration) {
        let waited = now().saturating_sub(self.began());
        if outcomes_may_be_unknown() || waited < timeout / 2 {
            return;
        }
        let late = (self.began() + waited / 2).as_micros() as u64;
        let transactions = self.history.transactions.borrow();
        let written = |it: &Transaction| -> BTreeSet<Key> {
            it.ops.iter().filter(|op| matches!(op, Op::Write { .. })).map(key_of).collect()
        };
        let is_late =
            |it: &&Transaction| it.begun > late && matches!(it.outcome, Outcome::Committed(_));
        let taken: BTreeSet<_> = transactions.iter().filter(is_late).flat_map(written).collect();
        if transactions[self.number].ops.iter().all(|op| taken.contains(&key_of(op))) {
            self.fail(format_args!("later transactions have overtaken it for {waited:?}"));
        }
    }

    pub fn fail(&self, violation: impl Display) -> ! {
        self.history.fail(&[self.number], format_args!("T{}: {violation}", self.number))
    }
}

fn key_of(op: &Op) -> Key {
    let (Op::Append { key, .. }
    | Op::ReadList { key, .. }
    | Op::Write { key, .. }
    | Op::Read { key, .. }
    | Op::ReadSpan { start: key, .. }) = op;
    *key
}

fn micros() -> u64 {
    now().as_micros() as u64
}
