//! A snapshot that counts its work: each key that it looks up, and each move of an iterator.

use bytes::Bytes;
use rangedb_engine::{Family, Iter, Result, Snapshot, VersionEntry};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

pub(super) struct CountedSnapshot {
    inner: Arc<dyn Snapshot>,
    work: AtomicUsize,
}

impl CountedSnapshot {
    pub(super) fn new(inner: Arc<dyn Snapshot>) -> Self {
        Self { inner, work: AtomicUsize::new(0) }
    }

    pub(super) fn work(&self) -> usize {
        self.work.load(Ordering::Relaxed)
    }

    fn count(&self, work: usize) -> &dyn Snapshot {
        self.work.fetch_add(work, Ordering::Relaxed);
        &*self.inner
    }
}

impl Snapshot for CountedSnapshot {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.count(1).get(family, key)
    }

    fn multi_get(&self, family: Family, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>> {
        self.count(keys.len()).multi_get(family, keys)
    }

    fn iterator(&self, family: Family, lower: &[u8], upper: &[u8]) -> Result<Box<dyn Iter + '_>> {
        let inner = self.inner.iterator(family, lower, upper)?;
        Ok(Box::new(CountedIter { inner, work: &self.work }))
    }

    fn first_version(&self, family: Family, seek: &[u8]) -> Result<Option<VersionEntry>> {
        self.count(1).first_version(family, seek)
    }

    fn first_versions(&self, family: Family, seeks: &[&[u8]]) -> Result<Vec<Option<VersionEntry>>> {
        self.count(seeks.len()).first_versions(family, seeks)
    }
}

struct CountedIter<'a> {
    inner: Box<dyn Iter + 'a>,
    work: &'a AtomicUsize,
}

impl CountedIter<'_> {
    fn count(&mut self) -> &mut dyn Iter {
        self.work.fetch_add(1, Ordering::Relaxed);
        &mut *self.inner
    }
}

impl Iter for CountedIter<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        self.count().seek(key)
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        self.count().seek_for_prev(key)
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.count().seek_to_first()
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.count().seek_to_last()
    }

    fn next(&mut self) -> Result<bool> {
        self.count().next()
    }

    fn prev(&mut self) -> Result<bool> {
        self.count().prev()
    }

    fn valid(&self) -> bool {
        self.inner.valid()
    }

    fn key(&self) -> &[u8] {
        self.inner.key()
    }

    fn value(&self) -> &[u8] {
        self.inner.value()
    }
}
