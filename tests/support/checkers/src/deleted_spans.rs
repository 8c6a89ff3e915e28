//! Checks transactions that delete spans, by replaying them in the order of their versions.
//!
//! The checker of [`crate::isolation`] tells versions by their values, which a deletion does not have. Here every
//! transaction writes a receipt instead, from which its version is known.

use crate::isolation::Outcome;
use std::collections::BTreeMap;
use std::ops::Range;

/// Values by their keys, which are numbers.
pub type Values = BTreeMap<u32, u64>;

/// A transaction that deletes spans, and then puts keys.
#[derive(Clone, Debug)]
pub struct Transaction {
    pub deleted: Vec<Range<u32>>,
    pub puts: Values,
    /// What it writes, and `checked`, must have no version between this one and its own. `None` for a batch.
    pub snapshot: Option<u64>,
    /// What a serializable transaction has read; empty for others.
    pub checked: Range<u32>,
    /// What its client was told.
    pub outcome: Outcome,
    /// The version of its receipt, if that exists.
    pub version: Option<u64>,
}

/// A read of a span at a version.
#[derive(Clone, Debug)]
pub struct Read {
    pub span: Range<u32>,
    pub version: u64,
    pub found: Values,
}

impl Transaction {
    fn written(&self) -> impl Iterator<Item = u32> {
        self.deleted.iter().cloned().flatten().chain(self.puts.keys().copied())
    }

    fn has_right_outcome(&self) -> bool {
        match self.outcome {
            Outcome::Committed(version) => self.version == Some(version),
            Outcome::Aborted => self.version.is_none(),
            Outcome::Unknown => true,
        }
    }

    fn conflicts_with(&self, earlier: &Self) -> bool {
        let mut keys = self.written().chain(self.checked.clone());
        self.snapshot.is_some_and(|snapshot| earlier.version > Some(snapshot))
            && keys.any(|key| earlier.written().any(|other| other == key))
    }
}

/// Describes the first violation, if there is one. The receipts must be read at or after the versions of all reads.
pub fn find_violation(transactions: &[Transaction], reads: &[Read]) -> Option<String> {
    if let Some(wrong) = transactions.iter().find(|it| !it.has_right_outcome()) {
        return Some(format!("the receipt contradicts the outcome of {wrong:?}"));
    }
    let mut committed: Vec<_> = transactions.iter().filter(|it| it.version.is_some()).collect();
    committed.sort_by_key(|it| it.version);
    for (at, later) in committed.iter().enumerate() {
        if let Some(earlier) = committed[..at].iter().find(|it| later.conflicts_with(it)) {
            return Some(format!("{later:?} has committed despite {earlier:?}"));
        }
    }
    reads.iter().find_map(|read| {
        let mut values = Values::new();
        for it in committed.iter().take_while(|it| it.version <= Some(read.version)) {
            values.retain(|key, _| !it.deleted.iter().any(|span| span.contains(key)));
            values.extend(&it.puts);
        }
        values.retain(|key, _| read.span.contains(key));
        (values != read.found).then(|| format!("{read:?} should have found {values:?}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Puts its version.
    fn committed(version: u64, deleted: Range<u32>, keys: &[u32]) -> Transaction {
        Transaction {
            deleted: vec![deleted],
            puts: keys.iter().map(|key| (*key, version)).collect(),
            snapshot: None,
            checked: 0..0,
            outcome: Outcome::Committed(version),
            version: Some(version),
        }
    }

    #[test]
    fn a_read_shows_a_deletion_and_the_puts_inside_it_together() {
        let history = [committed(7, 0..4, &[2]), committed(3, 0..0, &[1, 2, 4])];
        let is_right = |version, found: &[(u32, u64)]| {
            let read = Read { span: 0..9, version, found: found.iter().copied().collect() };
            find_violation(&history, &[read]).is_none()
        };
        assert!(is_right(6, &[(1, 3), (2, 3), (4, 3)]) && is_right(7, &[(2, 7), (4, 3)]));
        assert!(!is_right(7, &[(4, 3)]) && !is_right(7, &[(1, 3), (2, 7), (4, 3)]));
    }

    #[test]
    fn a_missed_conflict_and_a_wrong_outcome_are_found() {
        let is_right = |later| find_violation(&[committed(5, 2..4, &[]), later], &[]).is_none();
        let after = |snapshot, deleted| Transaction { snapshot, ..committed(7, deleted, &[]) };
        assert!(is_right(after(None, 0..3)) && is_right(after(Some(5), 0..3)));
        assert!(is_right(after(Some(4), 0..2)) && !is_right(after(Some(4), 0..3)));
        assert!(!is_right(Transaction { checked: 3..9, ..after(Some(4), 0..2) }));
        assert!(!is_right(Transaction { outcome: Outcome::Aborted, ..after(None, 0..2) }));
    }
}
