//! Checks what watches have delivered against the record of all writes, by the guarantees of `docs/develop/watch.md`.
//!
//! Invariants: the check is pure. It is sound: what it reports has happened, if the record is true.
//!
//! A write of unknown outcome counts as applied once a watch has delivered a part of it; then all of it must be delivered
//! by every watch that covers it. To recognize them:
//!
//! * every put has a value of its own;
//! * a write of unknown outcome that deletes several keys has a put, too;
//! * one watch covers all keys for as long as there are writes, except in [`History::gaps`].

mod history;
mod outcomes;
mod spans;
mod stream;
#[cfg(test)]
mod tests;
mod truth;
mod violation;

pub use history::{History, Operation, Outcome, StreamRecord, WatchRecord, Write};
pub use violation::{Violation, ViolationKind};

use outcomes::Outcomes;
use truth::Truth;

/// The size of a history without violations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Changes that happened: of single keys, and deletions of spans.
    pub changes: usize,
    /// Writes of unknown outcome that turned out to be applied.
    pub resolved: usize,
    /// Keys whose time to live was over.
    pub expired: usize,
    pub streams: usize,
    /// Changes that all streams have delivered together.
    pub delivered: usize,
}

/// Checks a history, and reports the first violation. Panics if two puts have the same value.
pub fn check(history: &History) -> Result<Summary, Violation> {
    let outcomes = Outcomes::of(history)?;
    let truth = Truth::of(history, &outcomes)?;
    truth.check_expiry(history.expired_by)?;
    let mut summary = Summary {
        changes: truth.len(),
        resolved: outcomes.resolved(),
        expired: truth.expired(),
        ..Summary::default()
    };
    for (watch, record) in history.watches.iter().enumerate() {
        for (number, stream) in record.streams.iter().enumerate() {
            let delivered = stream::check(&truth, record, stream);
            summary.delivered += delivered.map_err(|violation| violation.at(watch, number))?;
            summary.streams += 1;
        }
    }
    Ok(summary)
}
