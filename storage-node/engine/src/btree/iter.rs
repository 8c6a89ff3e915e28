//! An iterator on a cursor of redb. The iterator stands on an entry, the cursor in the gap before or after it.

use super::Raw;
use super::tree::Tree;
use crate::{EngineError, Iter, Result, VERSION_BYTES, without_version};
use redb::{AccessGuard, Cursor, ReadOnlyTable, ReadableTable as _};
use std::ops::Bound;
use std::sync::atomic::Ordering;

/// Versions of one key that are stepped over before the iterator seeks to the next key.
const STEPS_BEFORE_SEEK: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Forward,
    Backward,
}

pub(super) struct BTreeIter<'a> {
    tree: &'a Tree,
    table: &'a ReadOnlyTable<Raw, Raw>,
    lower: Vec<u8>,
    /// Empty: unbounded.
    upper: Vec<u8>,
    /// `None` if the iterator is not valid.
    position: Option<Position<'a>>,
    /// A reused buffer of `next_prefix`.
    prefix: Vec<u8>,
    moves: u64,
}

struct Position<'a> {
    key: AccessGuard<'a, Raw>,
    value: AccessGuard<'a, Raw>,
    cursor: Cursor<'a, Raw, Raw>,
    /// The direction in which the cursor has passed the entry.
    direction: Direction,
}

impl<'a> BTreeIter<'a> {
    pub(super) fn new(
        tree: &'a Tree,
        table: &'a ReadOnlyTable<Raw, Raw>,
        lower: &[u8],
        upper: &[u8],
    ) -> Self {
        let (lower, upper) = (lower.to_vec(), upper.to_vec());
        Self { tree, table, lower, upper, position: None, prefix: Vec::new(), moves: 0 }
    }

    fn is_below_upper(&self, key: &[u8]) -> bool {
        self.upper.is_empty() || key < self.upper.as_slice()
    }

    /// The first entry in a direction from `from`, which must be within the bounds on the side where it begins.
    fn find(&self, from: Bound<&[u8]>, direction: Direction) -> Result<Option<Position<'a>>> {
        let table = self.table;
        self.tree.read(|| {
            let cursor = match direction {
                Direction::Forward => table.lower_bound(from)?,
                Direction::Backward => table.upper_bound(from)?,
            };
            self.pass_entry(cursor, direction)
        })
    }

    fn pass_entry(
        &self,
        mut cursor: Cursor<'a, Raw, Raw>,
        direction: Direction,
    ) -> Result<Option<Position<'a>>, redb::Error> {
        let entry = match direction {
            Direction::Forward => {
                cursor.next()?.filter(|(key, _)| self.is_below_upper(key.value()))
            }
            Direction::Backward => {
                cursor.prev()?.filter(|(key, _)| key.value() >= self.lower.as_slice())
            }
        };
        Ok(entry.map(|(key, value)| Position { key, value, cursor, direction }))
    }

    /// Takes the result of a move.
    fn move_to(&mut self, found: Result<Option<Position<'a>>>) -> Result<bool> {
        self.moves += 1;
        self.position = None;
        self.position = found?;
        Ok(self.position.is_some())
    }

    fn step(&mut self, direction: Direction) -> Result<bool> {
        let Some(Position { mut cursor, direction: before, .. }) = self.position.take() else {
            return Err(EngineError::Invalid { detail: "an invalid iterator was moved".into() });
        };
        let found = self.tree.read(|| {
            if before != direction {
                // Back over the current entry.
                match direction {
                    Direction::Forward => cursor.next()?,
                    Direction::Backward => cursor.prev()?,
                };
            }
            self.pass_entry(cursor, direction)
        });
        self.move_to(found)
    }
}

impl Drop for BTreeIter<'_> {
    fn drop(&mut self) {
        self.tree.iterator_moves.fetch_add(self.moves, Ordering::Relaxed);
    }
}

impl Iter for BTreeIter<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        let found = self.find(Bound::Included(key.max(self.lower.as_slice())), Direction::Forward);
        self.move_to(found)
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        if !self.is_below_upper(key) {
            return self.seek_to_last();
        }
        let found = self.find(Bound::Included(key), Direction::Backward);
        self.move_to(found)
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.seek(&[])
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        let upper = self.upper.as_slice();
        let from = if upper.is_empty() { Bound::Unbounded } else { Bound::Excluded(upper) };
        let found = self.find(from, Direction::Backward);
        self.move_to(found)
    }

    fn next(&mut self) -> Result<bool> {
        self.step(Direction::Forward)
    }

    fn prev(&mut self) -> Result<bool> {
        self.step(Direction::Backward)
    }

    fn next_prefix(&mut self) -> Result<bool> {
        let mut prefix = std::mem::take(&mut self.prefix);
        without_version(self.key()).clone_into(&mut prefix);
        self.prefix = prefix;
        for _ in 0..STEPS_BEFORE_SEEK {
            if !self.next()? || without_version(self.key()) != self.prefix {
                return Ok(self.valid());
            }
        }
        self.prefix.extend_from_slice(&[u8::MAX; VERSION_BYTES]);
        let found = self.find(Bound::Excluded(self.prefix.as_slice()), Direction::Forward);
        self.move_to(found)
    }

    fn valid(&self) -> bool {
        self.position.is_some()
    }

    fn key(&self) -> &[u8] {
        self.position.as_ref().map(|position| position.key.value()).unwrap_or_default()
    }

    fn value(&self) -> &[u8] {
        self.position.as_ref().map(|position| position.value.value()).unwrap_or_default()
    }
}
