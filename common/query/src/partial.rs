//! The result of some of the rows of a query, in memory and as the bytes that a node sends.
//!
//! A page consists of [parts](crate::framing):
//!
//! | query | one element |
//! |---|---|
//! | rows in key order | a part for each cell, with its JSON |
//! | sorted rows | a part with the sort key, and a part with the cells as above |
//! | groups | a part with the exact encodings of the group's values, and the state of each aggregate |

use crate::aggregate::{Aggregate, State};
use crate::framing::write_part;
use std::collections::BTreeMap;

/// The memory of a cell, a row or a group besides its bytes.
pub const OVERHEAD_BYTES: usize = 48;

/// The first rows in the order of a query.
#[derive(Debug, Default)]
pub struct SortedRows {
    /// The cells by the sort key, which is unique because it ends with the row's key.
    pub rows: BTreeMap<Vec<u8>, Vec<u8>>,
    pub bytes: usize,
}

impl SortedRows {
    pub const fn row_bytes(sort_key: &[u8], cells: &[u8]) -> usize {
        sort_key.len() + cells.len() + 2 * OVERHEAD_BYTES
    }

    /// True if a row with this sort key is among the first `limit`.
    pub fn admits(&self, sort_key: &[u8], limit: u64) -> bool {
        (self.rows.len() as u64) < limit
            || self.rows.last_key_value().is_some_and(|(last, _)| sort_key < &last[..])
    }

    /// A row may be inserted twice.
    pub fn insert(&mut self, sort_key: &[u8], cells: &[u8], limit: u64) {
        self.bytes += Self::row_bytes(sort_key, cells);
        if let Some(replaced) = self.rows.insert(sort_key.to_vec(), cells.to_vec()) {
            self.bytes -= Self::row_bytes(sort_key, &replaced);
        }
        if self.rows.len() as u64 > limit
            && let Some((sort_key, cells)) = self.rows.pop_last()
        {
            self.bytes -= Self::row_bytes(&sort_key, &cells);
        }
    }

    /// Removes the first row, and returns its sort key and its cells.
    pub fn pop_first(&mut self) -> Option<(Vec<u8>, Vec<u8>)> {
        let (sort_key, cells) = self.rows.pop_first()?;
        self.bytes -= Self::row_bytes(&sort_key, &cells);
        Some((sort_key, cells))
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        for (sort_key, cells) in &self.rows {
            write_part(out, |out| out.extend_from_slice(sort_key));
            write_part(out, |out| out.extend_from_slice(cells));
        }
    }
}

/// The groups of a query.
#[derive(Debug, Default)]
pub struct Groups {
    /// The state of each aggregate, by the exact encodings of the group's values.
    pub states: BTreeMap<Vec<u8>, Vec<State>>,
    pub bytes: usize,
}

impl Groups {
    /// The size of a group that has seen no rows.
    pub const fn empty_bytes(group: &[u8], aggregates: usize) -> usize {
        group.len() + 2 * OVERHEAD_BYTES + aggregates * size_of::<State>()
    }

    /// Calls `change` with each aggregate and its state, until it returns `None`. Creates the group if it is new.
    pub fn update<'a>(
        &mut self,
        group: &[u8],
        aggregates: &'a [Aggregate],
        mut change: impl FnMut(&'a Aggregate, &mut State) -> Option<()>,
    ) -> Option<()> {
        let states = match self.states.get_mut(group) {
            Some(states) => states,
            None => {
                self.bytes += Self::empty_bytes(group, aggregates.len());
                let empty = vec![State::default(); aggregates.len()];
                self.states.entry(group.to_vec()).or_insert(empty)
            }
        };
        for (aggregate, state) in aggregates.iter().zip(states) {
            let before = state.bytes();
            change(aggregate, state)?;
            self.bytes = self.bytes + state.bytes() - before;
        }
        Some(())
    }

    pub fn write(&self, aggregates: &[Aggregate], out: &mut Vec<u8>) {
        for (group, states) in &self.states {
            write_part(out, |out| out.extend_from_slice(group));
            for (aggregate, state) in aggregates.iter().zip(states) {
                state.write(aggregate, out);
            }
        }
    }
}
