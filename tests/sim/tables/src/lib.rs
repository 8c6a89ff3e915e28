//! The contents of an engine in memory, for the simulations of a cluster and of a store of replicas.

mod map;

use bytes::Bytes;
use map::{Map, Row};
use rangedb_engine::{
    BatchOp, EngineError, Family, Iter, Result, Snapshot, VERSION_BYTES, VersionEntry, WriteBatch,
};

/// All families. A clone is a snapshot, and takes constant time.
#[derive(Clone, Default)]
pub struct Tables([Map; Family::ALL.len()]);

impl Tables {
    pub fn apply(&mut self, batch: &WriteBatch) {
        for op in batch.iter() {
            match op {
                BatchOp::Put { family, key, value } => self.map_mut(family).put(key, value),
                BatchOp::Delete { family, key } => {
                    self.map_mut(family).remove_while(key, |other| other == key)
                }
                BatchOp::DeleteSpan { family, start, end } => {
                    self.map_mut(family).remove_while(start, |key| key < end)
                }
            }
        }
    }

    /// The keys from `start` on, with their values.
    pub fn rows_from(&self, family: Family, start: &[u8]) -> impl Iterator<Item = &Row> + use<'_> {
        self.map(family).rows_from(start)
    }

    /// The size of all keys and values.
    pub fn size_bytes(&self) -> u64 {
        self.0.iter().map(|map| map.bytes as u64).sum()
    }

    fn map(&self, family: Family) -> &Map {
        &self.0[family as usize - 1]
    }

    fn map_mut(&mut self, family: Family) -> &mut Map {
        &mut self.0[family as usize - 1]
    }
}

impl Snapshot for Tables {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let row = self.map(family).first_after(|other| other < key);
        Ok(row.filter(|row| row.0 == key).map(|row| row.1.clone()))
    }

    fn multi_get(&self, family: Family, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>> {
        keys.iter().map(|key| self.get(family, key)).collect()
    }

    fn iterator(&self, family: Family, lower: &[u8], upper: &[u8]) -> Result<Box<dyn Iter + '_>> {
        let (lower, upper) = (lower.to_vec(), upper.to_vec());
        Ok(Box::new(Cursor { map: self.map(family), lower, upper, row: None }))
    }

    fn first_version(&self, family: Family, seek: &[u8]) -> Result<Option<VersionEntry>> {
        let parts = seek.split_last_chunk::<VERSION_BYTES>().filter(|_| family.is_versioned());
        let (prefix, _) = parts.ok_or_else(|| misuse("the key has no version"))?;
        Ok(self.map(family).first_after(|key| key < seek).and_then(|(key, value)| {
            let version = key.strip_prefix(prefix)?.try_into().ok()?;
            Some(VersionEntry { version, value: value.clone() })
        }))
    }

    fn first_versions(&self, family: Family, seeks: &[&[u8]]) -> Result<Vec<Option<VersionEntry>>> {
        seeks.iter().map(|seek| self.first_version(family, seek)).collect()
    }
}

fn misuse(detail: &str) -> EngineError {
    EngineError::Invalid { detail: detail.to_owned() }
}

struct Cursor<'a> {
    map: &'a Map,
    lower: Vec<u8>,
    /// Empty if there is no bound.
    upper: Vec<u8>,
    row: Option<&'a Row>,
}

impl<'a> Cursor<'a> {
    fn is_below_upper(&self, key: &[u8]) -> bool {
        self.upper.is_empty() || key < self.upper.as_slice()
    }

    fn move_after(&mut self, is_before: impl Fn(&[u8]) -> bool) -> bool {
        let row = self.map.first_after(|key| is_before(key) || key < self.lower.as_slice());
        self.row = row.filter(|row| self.is_below_upper(&row.0));
        self.valid()
    }

    fn move_before(&mut self, is_before: impl Fn(&[u8]) -> bool) -> bool {
        let row = self.map.last_before(|key| is_before(key) && self.is_below_upper(key));
        self.row = row.filter(|row| row.0 >= self.lower);
        self.valid()
    }

    fn current_key(&self) -> Result<&'a [u8]> {
        self.row.map(|row| &row.0[..]).ok_or_else(|| misuse("an invalid iterator was moved"))
    }
}

impl Iter for Cursor<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        Ok(self.move_after(|other| other < key))
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        Ok(self.move_before(|other| other <= key))
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        Ok(self.move_after(|_| false))
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        Ok(self.move_before(|_| true))
    }

    fn next(&mut self) -> Result<bool> {
        self.current_key().map(|key| self.move_after(|other| other <= key))
    }

    fn prev(&mut self) -> Result<bool> {
        self.current_key().map(|key| self.move_before(|other| other < key))
    }

    fn valid(&self) -> bool {
        self.row.is_some()
    }

    fn key(&self) -> &[u8] {
        self.row.map_or(&[], |(key, _)| key)
    }

    fn value(&self) -> &[u8] {
        self.row.map_or(&[], |(_, value)| value)
    }
}
