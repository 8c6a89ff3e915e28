//! Finds the key that splits a range into halves of equal size, and the sizes of the parts. Blocks on the engine.
//!
//! A small range is read, which gives exact sizes. The reading ends at one and a half slices, and the engine's estimates
//! then say where the bytes of the range are.

use rangedb_engine::{Engine, Family, Snapshot};
use rangedb_mvcc::bounds;
use rangedb_mvcc::key::{decode_key, encode_key, split_version};
use rangedb_mvcc::slices::Slicer;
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

/// A range that is to be split.
pub struct SplitSearch<'a> {
    pub engine: &'a dyn Engine,
    pub span: &'a Span,
    /// The size that its replica has counted.
    pub counted_bytes: Option<u64>,
    pub slice_bytes: u64,
}

impl SplitSearch<'_> {
    /// The key that halves the range by the bytes of keys, versions and values. Returns only the total size if there
    /// are too few bytes, or if all belong to one key.
    pub fn halves(&self) -> rangedb_mvcc::Result<Result<SplitPoint, u64>> {
        if let Some(exact) =
            read_halves(&*self.engine.snapshot(), self.span, self.read_bytes_max())?
        {
            return Ok(exact);
        }
        let (slicer, total) = self.slicer_and_total();
        let middle = |span: &Span| slicer.key_after(span, slicer.bytes(span) / 2);
        let mut key = middle(self.span)?.map(outside_system_keys);
        if key.as_ref().is_some_and(|key| !self.span.contains(key)) {
            // The range ends with the system keys, and its middle is among them.
            let before = Span { start: self.span.start.clone(), end: SYSTEM_PREFIX.to_vec() };
            key = if before.start < before.end { middle(&before)? } else { None };
        }
        let Some(key) = key else { return Ok(Err(total)) };
        let sizes = self.estimate_parts(&slicer, total, std::slice::from_ref(&key));
        Ok(Ok(SplitPoint { key, left_bytes: sizes[0], right_bytes: sizes[1] }))
    }

    /// The bytes before, between and after keys that lie inside the range, in order.
    pub fn part_sizes(&self, keys: &[Vec<u8>]) -> rangedb_mvcc::Result<Vec<u64>> {
        // A split at the bounds of a damaged file must succeed, and a failed read would move the leadership away.
        if !self.engine.damage().files.is_empty() {
            let slicer = Slicer::new(self.engine);
            let total = self.counted_bytes.unwrap_or_else(|| slicer.bytes(self.span));
            return Ok(self.estimate_parts(&slicer, total, keys));
        }
        let exact = read_parts(&*self.engine.snapshot(), self.span, keys, self.read_bytes_max())?;
        Ok(exact.unwrap_or_else(|| {
            let (slicer, total) = self.slicer_and_total();
            self.estimate_parts(&slicer, total, keys)
        }))
    }

    /// Covers a range of the default size that has grown while it waited for its split.
    const fn read_bytes_max(&self) -> u64 {
        self.slice_bytes + self.slice_bytes / 2
    }

    /// For a range that is too large to be read. The counted size is the better total: the engine knows only the mean
    /// compression of all ranges, and counts removed versions until they are compacted.
    fn slicer_and_total(&self) -> (Slicer<'_>, u64) {
        let slicer = Slicer::new(self.engine);
        let estimated = slicer.bytes(self.span);
        let total = self.counted_bytes.unwrap_or(estimated).max(self.read_bytes_max());
        if estimated >= total / 2 {
            return (slicer, total);
        }
        // Most of the range may be in write buffers, which the estimates leave out.
        if let Err(error) = self.engine.flush() {
            tracing::warn!(%error, "could not flush the engine");
        }
        (Slicer::new(self.engine), total)
    }

    /// Divides `total` in proportion to the estimates of the parts.
    fn estimate_parts(&self, slicer: &Slicer<'_>, total: u64, keys: &[Vec<u8>]) -> Vec<u64> {
        let starts = std::iter::once(&self.span.start).chain(keys);
        let parts = starts.zip(keys.iter().chain([&self.span.end]));
        let spans = parts.map(|(start, end)| Span { start: start.clone(), end: end.clone() });
        let weights: Vec<_> = spans.map(|span| u128::from(slicer.bytes(&span).max(1))).collect();
        let sum: u128 = weights.iter().sum();
        let share = |weight| u64::try_from(u128::from(total) * weight / sum).unwrap_or(total);
        weights.into_iter().map(share).collect()
    }
}

/// The bytes of one column family before certain keys, in key order.
struct CumulativeSizes {
    marks: Vec<(Vec<u8>, u64)>,
    total: u64,
}

impl CumulativeSizes {
    /// Reads a span of one family; `None` if it exceeds `bytes_max`. Marks are placed only at the first version of a key.
    fn of(
        snapshot: &dyn Snapshot,
        family: Family,
        span: &Span,
        bytes_max: u64,
    ) -> rangedb_mvcc::Result<Option<Self>> {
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
            if total > bytes_max {
                return Ok(None);
            }
            valid = iter.next()?;
        }
        Ok(Some(Self { marks, total }))
    }

    /// The bytes before `key`, accurate to about one step.
    fn before(&self, key: &[u8]) -> u64 {
        let after = self.marks.partition_point(|(mark, _)| mark.as_slice() <= key);
        after.checked_sub(1).map_or(0, |at| self.marks[at].1)
    }
}

/// [`SplitSearch::halves`] by reading the span; `None` if it exceeds `bytes_max`.
fn read_halves(
    snapshot: &dyn Snapshot,
    span: &Span,
    bytes_max: u64,
) -> rangedb_mvcc::Result<Option<Result<SplitPoint, u64>>> {
    let read = |family, bytes_max| CumulativeSizes::of(snapshot, family, span, bytes_max);
    let Some(writes) = read(Family::Write, bytes_max)? else { return Ok(None) };
    let Some(data) = read(Family::Data, bytes_max - writes.total)? else { return Ok(None) };
    let total = writes.total + data.total;
    let before = |key: &[u8]| writes.before(key) + data.before(key);
    let marks = writes.marks.iter().chain(&data.marks).map(|(key, _)| key);
    let inside = marks.filter(|key| **key > span.start && span.contains(key));
    let best = inside.min_by_key(|key| (before(key).abs_diff(total / 2), (*key).clone()));
    let cut = |key: &Vec<u8>| {
        let left_bytes = before(key);
        SplitPoint { key: key.clone(), left_bytes, right_bytes: total - left_bytes }
    };
    Ok(Some(best.map(cut).ok_or(total)))
}

/// Moves a split key behind the system keys if it is one. Clients see the bounds of ranges, and may not name such keys.
pub fn outside_system_keys(key: Vec<u8>) -> Vec<u8> {
    if is_system_key(&key) { prefix_end(SYSTEM_PREFIX) } else { key }
}

/// [`SplitSearch::part_sizes`] by reading the span; `None` if it exceeds `bytes_max`.
fn read_parts(
    snapshot: &dyn Snapshot,
    span: &Span,
    keys: &[Vec<u8>],
    bytes_max: u64,
) -> rangedb_mvcc::Result<Option<Vec<u64>>> {
    let held = bounds(span);
    let ends: Vec<_> = keys.iter().map(|key| encode_key(key)).collect();
    let (mut sizes, mut total) = (vec![0; keys.len() + 1], 0);
    for family in [Family::Write, Family::Data] {
        let mut iter = snapshot.iterator(family, &held.lower, &held.upper)?;
        let (mut part, mut valid) = (0, iter.seek_to_first()?);
        while valid {
            while ends.get(part).is_some_and(|end| iter.key() >= &end[..]) {
                part += 1;
            }
            let bytes = (iter.key().len() + iter.value().len()) as u64;
            sizes[part] += bytes;
            total += bytes;
            if total > bytes_max {
                return Ok(None);
            }
            valid = iter.next()?;
        }
    }
    Ok(Some(sizes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_engine::{Durability, EngineKind, EngineSettings, WriteBatch};
    use rangedb_mvcc::key::versioned_key;
    use rangedb_mvcc::slices::SLICE_BYTES;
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

    fn search<'a>(engine: &'a dyn Engine, span: &'a Span) -> SplitSearch<'a> {
        SplitSearch { engine, span, counted_bytes: None, slice_bytes: SLICE_BYTES }
    }

    /// It reads 240 KiB.
    fn scaled<'a>(engine: &'a dyn Engine, span: &'a Span, counted_bytes: u64) -> SplitSearch<'a> {
        SplitSearch { engine, span, counted_bytes: Some(counted_bytes), slice_bytes: 160 << 10 }
    }

    #[test]
    fn a_split_reads_no_more_of_a_range_that_is_ten_times_as_large() {
        let moves = [3_000_u32, 30_000].map(|keys| {
            let ((_folder, engine), all, bytes) = (engine(), Span::all(), u64::from(keys) * 515);
            (0..keys).for_each(|key| put(&*engine, Family::Write, key, 1, 500));
            let (search, before) = (scaled(&*engine, &all, bytes), engine.stats().iterator_moves);
            let cut = search.halves().unwrap().unwrap();
            let key = u32::from_be_bytes(cut.key.clone().try_into().unwrap());
            assert!(key.abs_diff(keys / 2) < keys / 10, "{key} of {keys}");
            assert!(cut.left_bytes.abs_diff(bytes / 2) < bytes / 10, "{cut:?}");
            assert!((cut.left_bytes + cut.right_bytes).abs_diff(bytes) <= 2, "{cut:?}");
            let sizes = search.part_sizes(&[(keys / 4).to_be_bytes().to_vec()]).unwrap();
            assert!(sizes[0].abs_diff(bytes / 4) < bytes / 10, "{sizes:?}");
            engine.stats().iterator_moves - before
        });
        assert!((500..2_000).contains(&moves[0]) && moves[1] < moves[0] * 3 / 2, "{moves:?}");
    }

    #[test]
    fn estimates_separate_neither_the_versions_of_a_key_nor_the_system_keys() {
        let ((_folder, engine), all) = (engine(), Span::all());
        put(&*engine, Family::Write, u32::from_be_bytes(*b"_/r1"), 2_000, 500);
        assert_eq!(scaled(&*engine, &all, 1 << 20).halves().unwrap(), Err(1 << 20));
        put(&*engine, Family::Write, u32::from_be_bytes(*b"_/r2"), 2_000, 500);
        assert_eq!(scaled(&*engine, &all, 2 << 20).halves().unwrap().unwrap().key, b"_0");
        let left = Span { start: Vec::new(), end: b"_0".to_vec() };
        assert_eq!(scaled(&*engine, &left, 2 << 20).halves().unwrap(), Err(2 << 20));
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
        let cut = search(&*engine, &Span::all()).halves().unwrap().unwrap();
        let key = u32::from_be_bytes(cut.key.clone().try_into().unwrap());
        assert!((3_050..3_350).contains(&key), "{key}");
        let total = cut.left_bytes + cut.right_bytes;
        assert!(cut.left_bytes.abs_diff(total / 2) < total / 20, "{cut:?}");
        let again = search(&*engine, &Span::all()).part_sizes(&[cut.key]).unwrap();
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
        let sizes = search(&*engine, &Span::all()).part_sizes(&keys).unwrap();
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
        let cut = search(&*engine, &Span::all()).halves().unwrap().unwrap();
        assert_eq!(cut.key, b"_0");
        let left = Span { start: Vec::new(), end: cut.key };
        assert!(search(&*engine, &left).halves().unwrap().is_err());
    }

    #[test]
    fn versions_of_one_key_are_never_separated() {
        let (_folder, engine) = engine();
        put(&*engine, Family::Write, 1, 2_000, 500);
        assert!(search(&*engine, &Span::all()).halves().unwrap().is_err());
        put(&*engine, Family::Write, 2, 1, 10);
        let cut = search(&*engine, &Span::all()).halves().unwrap().unwrap();
        assert_eq!(cut.key, 2_u32.to_be_bytes());
    }
}
