//! An engine with records of a known size, for tests of sizes and split keys.

use super::Surveyor;
use rangedb_engine::{Durability, Engine, EngineKind, EngineSettings, Family, WriteBatch};
use rangedb_mvcc::key::versioned_key;
use rangedb_types::{Random as _, SeededRandom, Timestamp};
use std::ops::Range;
use std::sync::Arc;

const VALUE_BYTES: usize = 1_000;
/// About the size of a record of [`TestEngine::put_plain`] and [`TestEngine::put_random`].
pub const RECORD_BYTES: u64 = 1_016;

pub struct TestEngine {
    pub engine: Arc<dyn Engine>,
    _folder: tempfile::TempDir,
}

pub fn key(number: u32) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

impl TestEngine {
    pub fn new(kind: EngineKind) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("data");
        let engine = rangedb_engine::open(kind, &path, &EngineSettings::default()).unwrap();
        Self { engine, _folder: folder }
    }

    /// With slices and pieces of 1 MiB.
    pub fn surveyor(&self) -> Surveyor<'_> {
        Surveyor { engine: &*self.engine, slice_bytes: 1 << 20, piece_bytes: 1 << 20 }
    }

    /// Writes versions of one key.
    pub fn put(&self, family: Family, number: u32, versions: u64, bytes: usize) {
        let mut batch = WriteBatch::new();
        for version in 1..=versions {
            batch.put(family, &versioned_key(&key(number), Timestamp(version)), &vec![7; bytes]);
        }
        self.engine.write(&batch, Durability::Buffered).unwrap();
    }

    /// Writes values that compress well.
    pub fn put_plain(&self, numbers: Range<u32>) {
        self.put_each(numbers, || vec![7; VALUE_BYTES]);
    }

    /// Writes values that do not compress.
    pub fn put_random(&self, numbers: Range<u32>) {
        let mut random = SeededRandom::new(1);
        self.put_each(numbers, || {
            (0..VALUE_BYTES / 8).flat_map(|_| random.next_u64().to_le_bytes()).collect()
        });
    }

    fn put_each(&self, numbers: Range<u32>, mut value: impl FnMut() -> Vec<u8>) {
        let mut batch = WriteBatch::new();
        for number in numbers {
            batch.put(Family::Write, &versioned_key(&key(number), Timestamp(1)), &value());
        }
        self.engine.write(&batch, Durability::Buffered).unwrap();
    }
}
