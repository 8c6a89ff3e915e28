//! Finds the key that splits a range into halves of equal size. Blocks on the engine.

use rangedb_engine::{Family, Snapshot};
use rangedb_mvcc::bounds;
use rangedb_mvcc::key::{decode_key, encode_key, split_version};
use rangedb_types::Span;
use rangedb_types::key::{SYSTEM_PREFIX, is_system_key, prefix_end};

/// A cumulative size is recorded after this many bytes.
const STEP_BYTES: u64 = 64 << 10;

/// A split key, and the bytes on either side of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitPoint {
    pub key: Vec<u8>,
    pub left_bytes: u64,
    pub right_bytes: u64,
}

/// The bytes of one column family before certain keys, in key order.
struct CumulativeSizes {
    marks: Vec<(Vec<u8>, u64)>,
    total: u64,
}

impl CumulativeSizes {
    /// Reads a whole span of one family. Marks are placed only at the first version of a key.
    fn of(snapshot: &dyn Snapshot, family: Family, span: &Span) -> rangedb_mvcc::Result<Self> {
        let held = bounds(span);
        let mut iter = snapshot.iterator(family, &held.lower, &held.upper)?;
        let (mut marks, mut total, mut next) = (Vec::new(), 0_u64, STEP_BYTES);
        let mut last_key: Vec<u8> = Vec::new();
        let mut valid = iter.seek_to_first()?;
        while valid {
            if total >= next {
                let (key, _) = split_version(family, iter.key())?;
                if key != last_key.as_slice() {
                    marks.push((outside_system_keys(decode_key(family, key)?), total));
                    next = total + STEP_BYTES;
                }
            }
            let (key, _) = split_version(family, iter.key())?;
            last_key.clear();
            last_key.extend_from_slice(key);
            total += (iter.key().len() + iter.value().len()) as u64;
            valid = iter.next()?;
        }
        Ok(Self { marks, total })
    }

    /// The bytes before `key`, accurate to about one step.
    fn before(&self, key: &[u8]) -> u64 {
        let after = self.marks.partition_point(|(mark, _)| mark.as_slice() <= key);
        after.checked_sub(1).map_or(0, |at| self.marks[at].1)
    }
}

/// The key that halves a span by the bytes of keys, versions and values. Returns only the total size if there are too
/// few bytes, or if all belong to one key.
pub fn split_by_size(
    snapshot: &dyn Snapshot,
    span: &Span,
) -> rangedb_mvcc::Result<Result<SplitPoint, u64>> {
    let writes = CumulativeSizes::of(snapshot, Family::Write, span)?;
    let data = CumulativeSizes::of(snapshot, Family::Data, span)?;
    let total = writes.total + data.total;
    let before = |key: &[u8]| writes.before(key) + data.before(key);
    let marks = writes.marks.iter().chain(&data.marks).map(|(key, _)| key);
    let inside = marks.filter(|key| **key > span.start && span.contains(key));
    let best = inside.min_by_key(|key| (before(key).abs_diff(total / 2), (*key).clone()));
    let cut = |key: &Vec<u8>| {
        let left_bytes = before(key);
        SplitPoint { key: key.clone(), left_bytes, right_bytes: total - left_bytes }
    };
    Ok(best.map(cut).ok_or(total))
}

/// Moves a split key behind the system keys if it is one. Clients see the bounds of ranges, and may not name such keys.
pub fn outside_system_keys(key: Vec<u8>) -> Vec<u8> {
    if is_system_key(&key) { prefix_end(SYSTEM_PREFIX) } else { key }
}

/// The bytes of a span before, between and after keys that lie inside it, in order.
pub fn part_sizes(
    snapshot: &dyn Snapshot,
    span: &Span,
    keys: &[Vec<u8>],
) -> rangedb_mvcc::Result<Vec<u64>> {
    let held = bounds(span);
    let ends: Vec<_> = keys.iter().map(|key| encode_key(key)).collect();
    let mut sizes = vec![0; keys.len() + 1];
    for family in [Family::Write, Family::Data] {
        let mut iter = snapshot.iterator(family, &held.lower, &held.upper)?;
        let (mut part, mut valid) = (0, iter.seek_to_first()?);
        while valid {
            while ends.get(part).is_some_and(|end| iter.key() >= &end[..]) {
                part += 1;
            }
            sizes[part] += (iter.key().len() + iter.value().len()) as u64;
            valid = iter.next()?;
        }
    }
    Ok(sizes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_engine::{Durability, Engine, EngineKind, EngineSettings, WriteBatch};
    use rangedb_mvcc::key::versioned_key;
    use rangedb_types::Timestamp;
    use std::sync::Arc;

    fn engine() -> (tempfile::TempDir, Arc<dyn Engine>) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("data");
        let opened =
            rangedb_engine::open(EngineKind::RocksDb, &path, &EngineSettings::default()).unwrap();
        (folder, opened)
    }

    fn put(engine: &dyn Engine, family: Family, key: u32, versions: u64, bytes: usize) {
        let mut batch = WriteBatch::new();
        for version in 1..=versions {
            let key = versioned_key(&key.to_be_bytes(), Timestamp(version));
            batch.put(family, &key, &vec![7; bytes]);
        }
        engine.write(&batch, Durability::Buffered).unwrap();
    }

    #[test]
    fn the_split_key_halves_both_column_families() {
        let (_folder, engine) = engine();
        for key in 0..4_000 {
            put(&*engine, Family::Write, key, 1, 500);
        }
        // The same amount again, all of it in the last quarter.
        for key in 3_000..4_000 {
            put(&*engine, Family::Data, key, 1, 2_000);
        }
        let cut = split_by_size(&*engine.snapshot(), &Span::all()).unwrap().unwrap();
        let key = u32::from_be_bytes(cut.key.clone().try_into().unwrap());
        assert!((3_050..3_350).contains(&key), "{key}");
        let total = cut.left_bytes + cut.right_bytes;
        assert!(cut.left_bytes.abs_diff(total / 2) < total / 20, "{cut:?}");
        let again = part_sizes(&*engine.snapshot(), &Span::all(), &[cut.key]).unwrap();
        assert_eq!(again[0] + again[1], total);
        assert!(again[0].abs_diff(cut.left_bytes) < 4 * STEP_BYTES);
    }

    #[test]
    fn every_version_counts_for_the_part_of_its_key() {
        let (_folder, engine) = engine();
        for key in [1, 2, 3, 7] {
            put(&*engine, Family::Write, key, 3, 100);
        }
        let keys = [2_u32, 4, 7, 9].map(|key| key.to_be_bytes().to_vec());
        let sizes = part_sizes(&*engine.snapshot(), &Span::all(), &keys).unwrap();
        let one = sizes[0];
        assert!(one > 300);
        assert_eq!(sizes, [one, 2 * one, 0, one, 0]);
    }

    #[test]
    fn no_range_begins_among_the_system_keys() {
        let (_folder, engine) = engine();
        for key in [b"_/r1", b"_/r2", b"_/r3"] {
            put(&*engine, Family::Write, u32::from_be_bytes(*key), 200, 500);
        }
        let cut = split_by_size(&*engine.snapshot(), &Span::all()).unwrap().unwrap();
        assert_eq!(cut.key, b"_0");
        let left = Span { start: Vec::new(), end: cut.key };
        assert!(split_by_size(&*engine.snapshot(), &left).unwrap().is_err());
    }

    #[test]
    fn versions_of_one_key_are_never_separated() {
        let (_folder, engine) = engine();
        put(&*engine, Family::Write, 1, 2_000, 500);
        assert!(split_by_size(&*engine.snapshot(), &Span::all()).unwrap().is_err());
        put(&*engine, Family::Write, 2, 1, 10);
        let cut = split_by_size(&*engine.snapshot(), &Span::all()).unwrap().unwrap();
        assert_eq!(cut.key, 2_u32.to_be_bytes());
    }
}
