//! An iterator over the write family that reads the engine only for what the cache lacks.

use super::CacheView;
use super::chunk::Chunk;
use crate::{Family, Iter, Result, Snapshot};
use std::sync::Arc;

enum Position {
    /// On a record of a chunk, by its index.
    Cached(Arc<Chunk>, usize),
    /// Where the iterator of the engine is.
    Stored,
    Invalid,
}

/// Behaves like [`Snapshot::iterator`]. Forward seeks and [`Iter::next_prefix`] use the cache.
pub struct CachedIter<'a> {
    view: CacheView<'a>,
    snapshot: &'a dyn Snapshot,
    lower: Vec<u8>,
    upper: Vec<u8>,
    /// Created when it is first needed.
    stored: Option<Box<dyn Iter + 'a>>,
    position: Position,
    /// The cache is asked again from this key on; `None` if no chunk follows.
    retry_at: Option<Vec<u8>>,
}

impl<'a> CachedIter<'a> {
    pub fn new(
        view: CacheView<'a>,
        snapshot: &'a dyn Snapshot,
        lower: &[u8],
        upper: &[u8],
    ) -> Self {
        let (lower, upper, position) = (lower.to_vec(), upper.to_vec(), Position::Invalid);
        Self { view, snapshot, lower, upper, stored: None, position, retry_at: None }
    }

    fn is_below_upper(&self, key: &[u8]) -> bool {
        self.upper.is_empty() || key < self.upper.as_slice()
    }

    /// Makes a move with the iterator of the engine, from the present position.
    fn move_stored(&mut self, step: impl FnOnce(&mut dyn Iter) -> Result<bool>) -> Result<bool> {
        let before = std::mem::replace(&mut self.position, Position::Invalid);
        if matches!(before, Position::Invalid) {
            self.stored = None;
        }
        let stored = self.open_stored()?;
        if let Position::Cached(chunk, at) = before {
            stored.seek(chunk.records[at].key())?;
        }
        let moved = step(stored);
        self.position = Position::Stored;
        moved
    }

    /// Makes a seek with the iterator of the engine.
    fn seek_stored(&mut self, seek: impl FnOnce(&mut dyn Iter) -> Result<bool>) -> Result<bool> {
        self.position = Position::Stored;
        seek(self.open_stored()?)
    }

    fn open_stored(&mut self) -> Result<&mut (dyn Iter + 'a)> {
        let snapshot = self.snapshot;
        let stored = match self.stored.take() {
            Some(stored) => stored,
            None => snapshot.iterator(Family::Write, &self.lower, &self.upper)?,
        };
        Ok(&mut **self.stored.insert(stored))
    }

    fn enter(&mut self, chunk: Arc<Chunk>, at: usize) -> bool {
        let is_inside = self.is_below_upper(chunk.records[at].key());
        self.position = if is_inside { Position::Cached(chunk, at) } else { Position::Invalid };
        is_inside
    }

    fn current(&self) -> Option<&(dyn Iter + 'a)> {
        self.stored.as_deref().filter(|_| matches!(self.position, Position::Stored))
    }
}

impl Iter for CachedIter<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        let mut key = key.max(self.lower.as_slice()).to_vec();
        self.retry_at = Some(Vec::new());
        while self.is_below_upper(&key) {
            let chunk = match self.view.chunk(&key) {
                Ok(chunk) => chunk,
                Err(next) => {
                    self.retry_at = next;
                    return self.seek_stored(|stored| stored.seek(&key));
                }
            };
            let at = chunk.position(&key);
            let wants_older = at > 0 && key.starts_with(chunk.records[at - 1].prefix());
            if wants_older {
                return self.seek_stored(|stored| stored.seek(&key));
            }
            if at < chunk.records.len() {
                return Ok(self.enter(chunk, at));
            }
            key.clone_from(&chunk.end);
        }
        self.position = Position::Invalid;
        Ok(false)
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        self.seek_stored(|stored| stored.seek_for_prev(key))
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.seek(&[])
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.seek_stored(|stored| stored.seek_to_last())
    }

    fn next(&mut self) -> Result<bool> {
        self.move_stored(|stored| stored.next())
    }

    fn prev(&mut self) -> Result<bool> {
        self.move_stored(|stored| stored.prev())
    }

    fn next_prefix(&mut self) -> Result<bool> {
        match std::mem::replace(&mut self.position, Position::Invalid) {
            Position::Cached(chunk, at) if at + 1 < chunk.records.len() => {
                return Ok(self.enter(chunk, at + 1));
            }
            Position::Cached(chunk, _) => return self.seek(&chunk.end),
            other => self.position = other,
        }
        if !self.move_stored(|stored| stored.next_prefix())? {
            return Ok(false);
        }
        if self.retry_at.as_deref().is_some_and(|retry_at| retry_at <= self.key()) {
            match self.view.chunk(self.key()) {
                Ok(chunk) => {
                    let at = chunk.position(self.key());
                    self.retry_at = Some(Vec::new());
                    return Ok(self.enter(chunk, at));
                }
                Err(next) => self.retry_at = next,
            }
        }
        Ok(true)
    }

    fn valid(&self) -> bool {
        matches!(self.position, Position::Cached(..)) || self.current().is_some_and(|it| it.valid())
    }

    fn key(&self) -> &[u8] {
        match &self.position {
            Position::Cached(chunk, at) => chunk.records[*at].key(),
            _ => self.current().map(|it| it.key()).unwrap_or_default(),
        }
    }

    fn value(&self) -> &[u8] {
        match &self.position {
            Position::Cached(chunk, at) => chunk.records[*at].value(),
            _ => self.current().map(|it| it.value()).unwrap_or_default(),
        }
    }
}
