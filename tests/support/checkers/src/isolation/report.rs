//! The readable report of anomalies. It counts all of them, and describes a limited number.

use super::anomaly::{Anomaly, Level, Order};
use super::history::{Outcome, Transaction};
use super::index::{Index, Number};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Maximum number of anomalies described per kind; there may be thousands.
const PRINTED_MAX: usize = 5;

/// One anomaly.
#[derive(Clone, Debug)]
pub struct Finding {
    pub anomaly: Anomaly,
    pub order: Order,
    /// The keys and transactions involved.
    pub text: String,
    /// The transactions, by their positions in the history.
    pub transactions: Vec<Number>,
    /// The operations of each of them.
    pub details: Vec<String>,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}{}:\n    {}", self.anomaly, self.order, self.text)?;
        for (number, details) in self.transactions.iter().zip(&self.details) {
            writeln!(f, "  T{number}: {details}")?;
        }
        Ok(())
    }
}

/// The size of the history and of the search.
#[derive(Clone, Copy, Debug, Default)]
pub struct Statistics {
    pub transactions: usize,
    pub committed: usize,
    pub aborted: usize,
    pub unknown: usize,
    /// Transactions of unknown outcome with a write that was read.
    pub unknown_seen: usize,
    pub edges: usize,
    /// Components with a cycle, over all searches.
    pub components: usize,
    /// Distinct cycles.
    pub cycles: usize,
}

impl fmt::Display for Statistics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} transactions, {} committed, {} aborted, {} unknown ({} of them seen), {} edges, {} cycles",
            self.transactions,
            self.committed,
            self.aborted,
            self.unknown,
            self.unknown_seen,
            self.edges,
            self.cycles
        )
    }
}

/// All anomalies of a history.
#[derive(Debug)]
pub struct Report<'a> {
    transactions: &'a [Transaction],
    pub statistics: Statistics,
    /// The number of occurrences of each kind.
    pub counts: BTreeMap<(Anomaly, Order), usize>,
    /// The first anomalies of each kind.
    pub findings: Vec<Finding>,
}

impl<'a> Report<'a> {
    pub(super) fn new(index: &Index<'a>) -> Self {
        let transactions = index.transactions;
        let mut statistics = Statistics { transactions: transactions.len(), ..Default::default() };
        for (transaction, is_committed) in transactions.iter().zip(&index.is_committed) {
            match transaction.outcome {
                Outcome::Committed(_) => statistics.committed += 1,
                Outcome::Aborted => statistics.aborted += 1,
                Outcome::Unknown => {
                    statistics.unknown += 1;
                    statistics.unknown_seen += usize::from(*is_committed);
                }
            }
        }
        Self { transactions, statistics, counts: BTreeMap::new(), findings: Vec::new() }
    }

    pub(super) fn add(&mut self, anomaly: Anomaly, numbers: &[Number], text: &str) {
        self.add_in_order(Order::Plain, anomaly, numbers, text);
    }

    pub(super) fn add_in_order(
        &mut self,
        order: Order,
        anomaly: Anomaly,
        numbers: &[Number],
        text: &str,
    ) {
        let count = self.counts.entry((anomaly, order)).or_default();
        *count += 1;
        if *count <= PRINTED_MAX {
            let (text, transactions) = (text.to_owned(), numbers.to_vec());
            let details = numbers.iter().map(|at| self.transactions[*at].to_string()).collect();
            self.findings.push(Finding { anomaly, order, text, transactions, details });
        }
    }

    /// The number of occurrences of an anomaly.
    pub fn count(&self, anomaly: Anomaly) -> usize {
        let found = self.counts.iter().filter(|((found, _), _)| *found == anomaly);
        found.map(|(_, count)| count).sum()
    }

    /// The kinds of anomalies found.
    pub fn anomalies(&self) -> BTreeSet<Anomaly> {
        self.counts.keys().map(|(anomaly, _)| *anomaly).collect()
    }

    /// Describes the anomalies that a level forbids; `None` if there are none.
    pub fn violations(&self, level: Level) -> Option<String> {
        let forbidden = |anomaly: Anomaly| anomaly.is_forbidden_at(level);
        let mut text = String::new();
        for ((anomaly, order), count) in self.counts.iter().filter(|((a, _), _)| forbidden(*a)) {
            text.push_str(&format!("{count} times {anomaly}{order}\n"));
        }
        for finding in self.findings.iter().filter(|finding| forbidden(finding.anomaly)) {
            text.push_str(&format!("\n{finding}"));
        }
        (!text.is_empty()).then_some(text)
    }
}

impl fmt::Display for Report<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.statistics)?;
        for ((anomaly, order), count) in &self.counts {
            write!(f, "; {count} {anomaly}{order}")?;
        }
        Ok(())
    }
}
