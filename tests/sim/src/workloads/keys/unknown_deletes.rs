//! Accounts for the absent keys that only a delete of unknown outcome explains.
//!
//! A read reveals the version of a put, but not that of a delete. Still, a delete removes at most one value of each key,
//! and that value does not return. A read that misses a value therefore proves a loss: one of the puts that it could have
//! seen was deleted. Losses with no put in common need different deletes.

use super::history::{Key, Number, Operation};
use crate::workloads::callers::Outcome;
use anyhow::{Result, ensure};
use rangedb_client::Version;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

#[derive(Default)]
pub struct UnknownDeletes(BTreeMap<Key, Account>);

#[derive(Default)]
struct Account {
    /// In the order in which they began.
    deletes: Vec<Number>,
    /// No two have a put in common.
    losses: Vec<Loss>,
}

struct Loss {
    /// The versions of the puts of which one was deleted.
    puts: RangeInclusive<Version>,
    /// The first operation that began after the loss was seen.
    known_from: Number,
}

impl UnknownDeletes {
    pub fn of(operations: &[Operation]) -> Self {
        let mut accounts = BTreeMap::<Key, Account>::new();
        for (number, operation) in operations.iter().enumerate() {
            let is_delete = operation.write.as_ref().is_some_and(|write| write.is_delete);
            if is_delete && operation.outcome == Outcome::Unknown {
                for key in operation.keys() {
                    accounts.entry(key).or_default().deletes.push(number);
                }
            }
        }
        Self(accounts)
    }

    /// True if such a delete of the key began before the operation with this number.
    pub fn has_begun(&self, key: Key, before: Number) -> bool {
        self.0.get(&key).is_some_and(|account| account.deletes[0] < before)
    }

    /// Records that one of these puts was deleted before the operation `known_from` began.
    pub fn add_loss(
        &mut self,
        key: Key,
        puts: RangeInclusive<Version>,
        known_from: Number,
    ) -> Result<()> {
        let Account { deletes, losses } = self.0.entry(key).or_default();
        if !losses.iter().any(|it| it.puts.start() <= puts.end() && puts.start() <= it.puts.end()) {
            losses.push(Loss { puts, known_from });
        }
        let lost = losses.iter().filter(|loss| loss.known_from <= known_from).count();
        let begun = deletes.partition_point(|delete| *delete < known_from);
        ensure!(
            lost <= begun,
            "key {key} has lost {lost} values to {begun} deletes of unknown outcome"
        );
        Ok(())
    }

    /// True if this put was known to be deleted when the operation `reader` began.
    pub fn is_lost(&self, key: Key, put: Version, reader: Number) -> bool {
        let mut losses = self.0.get(&key).into_iter().flat_map(|account| &account.losses);
        losses.any(|loss| loss.puts == (put..=put) && loss.known_from <= reader)
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::{Freshness, History, Read, Write};
    use super::*;
    use std::time::Duration;

    /// Checks operations on one key that follow each other: `p` is a put, `d` a delete of unknown outcome, `+` a read that
    /// finds the last put, and `-` a read that finds nothing.
    fn is_accepted(script: &str) -> bool {
        let (mut history, mut last_put) = (History::default(), None);
        for (number, step) in script.chars().enumerate() {
            let write = Write { keys: 0..1, is_delete: step == 'd', condition: None };
            let (write, outcome) = (step.is_alphabetic().then_some(write), Outcome::Unknown);
            let (begun, version) = (Duration::ZERO, Version(10 + 10 * number as u64));
            history.operations.push(Operation {
                session: None,
                begun,
                precedes: None,
                write,
                outcome,
                read: None,
            });
            if step == 'p' {
                history.settle(number, Outcome::Applied(version)).unwrap();
                history.end(number);
                last_put = Some((number, version));
            } else if step != 'd' {
                let found = vec![(0, last_put.filter(|_| step == '+'))];
                history
                    .end_read(number, Read { freshness: Freshness::Latest, found, version: None })
                    .unwrap();
            }
        }
        history.check().is_ok()
    }

    #[test]
    fn a_delete_of_unknown_outcome_explains_the_loss_of_one_value() {
        for script in ["pd+--", "pd+p+-", "pdd-p-", "pd-p+"] {
            assert!(is_accepted(script), "{script}");
        }
        for script in ["p-d", "pd-p-", "pd-+", "pd-p-d"] {
            assert!(!is_accepted(script), "{script}");
        }
    }
}
