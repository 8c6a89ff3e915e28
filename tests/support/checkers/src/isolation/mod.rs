//! Finds isolation anomalies in a history of transactions, and reports which isolation level forbids each.
//!
//! The anomalies are those of Adya ("Weak Consistency: A Generalized Theory and Optimistic Implementations for
//! Distributed Transactions", MIT 1999, chapters 3 and 4). The inference of dependencies from values alone, with
//! unique values and append-only lists, is due to Kingsbury and Alvaro ("Elle: Inferring Isolation Anomalies from
//! Experimental Observations", VLDB 2020). That snapshot isolation allows no cycle without adjacent
//! anti-dependencies is due to Fekete et al. ("Making Snapshot Isolation Serializable", TODS 2005).
//!
//! Invariants: the check is pure and sound: every reported anomaly happened, if the history is true. It is not
//! complete; histories with many reads reveal more.
//!
//! In the database a list is a value that its writer read, extended and wrote back. So an append may be lost, and
//! two lists may continue differently after the same prefix.

mod anomaly;
mod cycles;
mod direct;
mod edges;
mod graph;
mod history;
mod index;
mod lists;
mod report;
mod search;
mod stale;
#[cfg(test)]
mod tests;
mod time;
#[cfg(test)]
mod toy;
mod versions;

pub use anomaly::{Anomaly, Level, Order};
pub use history::{Key, Op, Outcome, Transaction};
pub use report::{Finding, Report, Statistics};

use index::Index;

/// Checks a history. The transactions may be in any order; the report names them by their position.
///
/// # Panics
/// A value is written to a key twice, or a key is used both as a list and as a register. Such a history cannot be
/// checked.
pub fn check(transactions: &[Transaction]) -> Report<'_> {
    let index = Index::new(transactions);
    let mut report = Report::new(&index);
    direct::check(&index, &mut report);
    let orders = lists::check(&index, &mut report);
    stale::check(&index, &mut report);
    let mut edges = edges::dependencies(&index, &versions::successions(&index, &orders));
    edges.extend(time::edges(&index));
    cycles::check(&index, edges, &mut report);
    report
}
