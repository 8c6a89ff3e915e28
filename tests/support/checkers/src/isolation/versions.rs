//! Derives the order of a key's versions, in three ways.
//!
//! 1. Lists show the order of their elements.
//! 2. A write that follows a read of the key comes after the version read.
//! 3. Commit versions are in commit order.
//!
//! If these orders contradict each other, the dependencies have a cycle.

use super::history::Key;
use super::index::{Index, Version};
use super::lists::Orders;
use std::collections::BTreeMap;

/// A version and a later one. Both are the last writes of committed transactions, and no other version is known
/// between them in the order that this pair comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Succession {
    pub key: Key,
    pub before: Version,
    pub after: u64,
}

pub fn successions(index: &Index<'_>, orders: &Orders<'_>) -> Vec<Succession> {
    let mut found = Vec::new();
    for (key, list) in orders {
        chain(*key, list.iter().copied(), index, &mut found);
    }
    let mut committed: BTreeMap<Key, Vec<(u64, u64)>> = BTreeMap::new();
    for (number, digest) in index.committed() {
        for write in &digest.writes {
            let (key, after) = (write.key, write.value);
            if let Some(before) = write.base
                && before.is_none_or(|value| index.committed_writer(key, value).is_some())
            {
                found.push(Succession { key, before, after });
            }
            match index.transactions[number].version() {
                Some(version) => committed.entry(key).or_default().push((version, after)),
                // Of a transaction without a known version, only the empty state is known to be earlier.
                None if write.base.is_none() => {
                    found.push(Succession { key, before: None, after });
                }
                None => {}
            }
        }
    }
    for (key, mut writes) in committed {
        writes.sort_unstable();
        chain(key, writes.into_iter().map(|(_, value)| value), index, &mut found);
    }
    found.sort_unstable();
    found.dedup();
    found
}

fn chain(
    key: Key,
    values: impl Iterator<Item = u64>,
    index: &Index<'_>,
    found: &mut Vec<Succession>,
) {
    let mut before = None;
    for after in values.filter(|value| index.committed_writer(key, *value).is_some()) {
        found.push(Succession { key, before, after });
        before = Some(after);
    }
}
