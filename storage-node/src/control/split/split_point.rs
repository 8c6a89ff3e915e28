//! Finds the keys that split a range into parts of equal size, and the sizes of the parts. Blocks on the engine.
//!
//! A range of up to one and a half slices is read, which gives exact sizes. A larger one is sampled.

use crate::control::size::{Survey, Surveyor, raised, share};
use rangedb_mvcc::Result;
use rangedb_types::Span;
use rangedb_types::key::{SYSTEM_PREFIX, is_system_key, prefix_end};

/// The keys of a split, and the bytes before, between and after them. Without keys, the range is not split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitKeys {
    pub keys: Vec<Vec<u8>>,
    pub sizes: Vec<u64>,
}

/// A range that is to be split.
pub struct SplitSearch<'a> {
    pub surveyor: Surveyor<'a>,
    pub span: &'a Span,
    /// The size that its replica has counted.
    pub counted_bytes: Option<u64>,
}

impl<'a> SplitSearch<'a> {
    /// The key that halves the range by the bytes of keys, versions and values. There is none if they are too few, or if
    /// all belong to one key.
    pub fn halves(&self) -> Result<SplitKeys> {
        let (survey, total) = self.survey(std::slice::from_ref(self.span), 2)?;
        Ok(with_sizes(&survey, total, self.equal_parts(&survey, 2)?))
    }

    /// The keys for the fewest equal parts that do not exceed a piece, but for at most `parts_max`.
    pub fn pieces(&self, parts_max: u64) -> Result<SplitKeys> {
        let (survey, total) = self.survey(std::slice::from_ref(self.span), parts_max)?;
        let parts = total.div_ceil(self.surveyor.piece_bytes).min(parts_max);
        Ok(with_sizes(&survey, total, self.equal_parts(&survey, parts)?))
    }

    /// The sizes for keys that ascend inside the range.
    pub fn at(&self, keys: Vec<Vec<u8>>) -> Result<SplitKeys> {
        let (mut spans, mut rest) = (Vec::new(), self.span.clone());
        for key in &keys {
            let start = std::mem::replace(&mut rest.start, key.clone());
            spans.push(Span { start, end: key.clone() });
        }
        spans.push(rest);
        if self.surveyor.has_damage() {
            // A split at the bounds of a damaged file must succeed.
            let survey = self.surveyor.estimate(&spans);
            return Ok(with_sizes(&survey, self.counted_bytes.unwrap_or(survey.bytes()), keys));
        }
        let (survey, total) = self.survey(&spans, spans.len() as u64)?;
        Ok(with_sizes(&survey, total, keys))
    }

    pub fn is_inside(&self, key: &[u8]) -> bool {
        key > self.span.start.as_slice() && self.span.contains(key)
    }

    /// Also returns the size of the range. Samples never lower it, because they may miss a region that compresses well.
    fn survey(&self, spans: &[Span], parts: u64) -> Result<(Survey<'a>, u64)> {
        let Surveyor { engine, slice_bytes, .. } = self.surveyor;
        // Covers a range of one slice that has grown while it waited for its split.
        let (counted, read_max) = (self.counted_bytes.unwrap_or(0), slice_bytes + slice_bytes / 2);
        let read = if counted <= read_max { self.surveyor.read(spans, read_max)? } else { None };
        let survey = match read {
            Some(survey) => survey,
            None => {
                // The estimates leave the write buffers out, and all of those may belong to one part.
                if engine.stats().memtable_bytes > counted.max(read_max) / parts.max(1) / 2
                    && let Err(error) = engine.flush()
                {
                    tracing::warn!(%error, "could not flush the engine");
                }
                self.surveyor.sample(spans, parts)?
            }
        };
        let total = if survey.is_exact() { survey.bytes() } else { raised(counted, &survey) };
        Ok((survey, total))
    }

    /// The keys that come nearest to so many equal parts. They are fewer if one key has the data of several parts.
    fn equal_parts(&self, survey: &Survey<'_>, parts: u64) -> Result<Vec<Vec<u8>>> {
        let bytes = survey.bytes();
        let targets: Vec<_> = (1..parts).map(|part| share(bytes, part, parts)).collect();
        let bounds =
            survey.bounds().map(|(key, before)| (outside_system_keys(key.to_vec()), before));
        let mut candidates: Vec<_> = bounds.filter(|(key, _)| self.is_inside(key)).collect();
        for target in &targets {
            candidates.extend(self.key_near(survey, *target)?);
        }
        if candidates.is_empty() && self.is_inside(SYSTEM_PREFIX) {
            // The range may end with the system keys, and have its middle among them.
            candidates.extend(self.key_near(survey, survey.bytes_before(SYSTEM_PREFIX) / 2)?);
        }
        let nearest = |target: &u64| candidates.iter().min_by_key(|it| it.1.abs_diff(*target));
        let mut keys: Vec<_> = targets.iter().filter_map(nearest).map(|it| it.0.clone()).collect();
        keys.sort_unstable();
        keys.dedup();
        Ok(keys)
    }

    /// A valid split key within an estimated segment, and the bytes before it.
    fn key_near(&self, survey: &Survey<'_>, target_bytes: u64) -> Result<Option<(Vec<u8>, u64)>> {
        let key = survey.key_inside(target_bytes)?.map(outside_system_keys);
        Ok(key.filter(|key| self.is_inside(key)).map(|key| {
            let before = survey.bytes_before(&key);
            (key, before)
        }))
    }
}

/// Divides `total` in proportion to what the survey has found between the keys.
fn with_sizes(survey: &Survey<'_>, total: u64, keys: Vec<Vec<u8>>) -> SplitKeys {
    let (found, mut start, mut sizes) = (survey.bytes(), 0, Vec::new());
    for key in &keys {
        let end = share(total, survey.bytes_before(key), found);
        sizes.push(end.saturating_sub(std::mem::replace(&mut start, end)));
    }
    sizes.push(total.saturating_sub(start));
    SplitKeys { keys, sizes }
}

/// Moves a split key behind the system keys if it is one. Clients see the bounds of ranges, and may not name such keys.
pub fn outside_system_keys(key: Vec<u8>) -> Vec<u8> {
    if is_system_key(&key) { prefix_end(SYSTEM_PREFIX) } else { key }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::size::testing::{RECORD_BYTES, TestEngine, key};
    use rangedb_engine::{EngineKind, Family};
    use rangedb_mvcc::slices::SLICE_BYTES;

    fn rocks() -> TestEngine {
        TestEngine::new(EngineKind::RocksDb)
    }

    /// It reads the whole range.
    fn search<'a>(data: &'a TestEngine, span: &'a Span) -> SplitSearch<'a> {
        let surveyor = Surveyor { slice_bytes: SLICE_BYTES, ..data.surveyor() };
        SplitSearch { surveyor, span, counted_bytes: None }
    }

    /// It samples a range of more than 1.5 MiB.
    fn scaled<'a>(data: &'a TestEngine, span: &'a Span, counted_bytes: u64) -> SplitSearch<'a> {
        SplitSearch { surveyor: data.surveyor(), span, counted_bytes: Some(counted_bytes) }
    }

    fn numbers(split: &SplitKeys) -> Vec<u32> {
        split.keys.iter().map(|key| u32::from_be_bytes(key[..].try_into().unwrap())).collect()
    }

    /// The number of keys in each part of a range that has those below `count`.
    fn counts(split: &SplitKeys, count: u32) -> Vec<u32> {
        let bounds = [vec![0], numbers(split), vec![count]].concat();
        bounds.iter().zip(&bounds[1..]).map(|(start, end)| end - start).collect()
    }

    #[test]
    fn a_split_reads_no_more_of_a_range_that_is_five_times_as_large() {
        let moves = [25_000_u32, 125_000].map(|keys| {
            let (data, all, bytes) = (rocks(), Span::all(), u64::from(keys) * RECORD_BYTES);
            (0..keys).step_by(1_000).for_each(|first| data.put_plain(first..first + 1_000));
            let (search, before) = (scaled(&data, &all, bytes), data.engine.stats().iterator_moves);
            let split = search.halves().unwrap();
            assert!(numbers(&split)[0].abs_diff(keys / 2) < keys / 10, "{split:?} of {keys}");
            assert!(split.sizes[0].abs_diff(bytes / 2) < bytes / 10, "{split:?}");
            assert_eq!(split.sizes[0] + split.sizes[1], bytes);
            let moves = data.engine.stats().iterator_moves - before;
            let sizes = search.at(vec![key(keys / 4)]).unwrap().sizes;
            assert!(sizes[0].abs_diff(bytes / 4) < bytes / 10, "{sizes:?}");
            moves
        });
        assert!(moves[0] > 0 && moves[1] < moves[0] * 3 / 2, "{moves:?}");
    }

    #[test]
    fn pieces_are_equal_although_their_values_compress_unevenly() {
        let (data, all, bytes) = (rocks(), Span::all(), 60_000 * RECORD_BYTES);
        data.put_random(0..17_000);
        data.put_plain(17_000..47_000);
        data.put_random(47_000..60_000);
        let split = scaled(&data, &all, bytes).pieces(12).unwrap();
        let counts = counts(&split, 60_000);
        assert!(counts.len() == 12 && counts.iter().all(|it| *it < 7_000), "{counts:?}");
        assert_eq!(split.sizes.iter().sum::<u64>(), bytes);
    }

    #[test]
    fn every_engine_gives_pieces_of_data_that_is_not_flushed() {
        for kind in EngineKind::ALL {
            let (data, all) = (TestEngine::new(kind), Span::all());
            data.put_plain(0..16_000);
            let split = scaled(&data, &all, 16_000 * RECORD_BYTES).pieces(4).unwrap();
            let counts = counts(&split, 16_000);
            assert!(counts.len() == 4 && counts.iter().all(|it| *it < 6_000), "{kind}: {counts:?}");
        }
    }

    #[test]
    fn a_range_that_is_read_gets_only_the_pieces_that_it_needs() {
        let (data, all) = (rocks(), Span::all());
        data.put_plain(0..40);
        let pieces = |piece_bytes, parts_max| {
            let search = search(&data, &all);
            let surveyor = Surveyor { piece_bytes, ..search.surveyor };
            counts(&SplitSearch { surveyor, ..search }.pieces(parts_max).unwrap(), 40)
        };
        assert_eq!(pieces(11_000, 256), [10; 4]);
        assert_eq!(pieces(11_000, 2), [20; 2]);
        assert_eq!(pieces(50_000, 256), [40]);
    }

    #[test]
    fn an_empty_part_of_a_large_range_gets_no_bytes() {
        let (data, all) = (rocks(), Span::all());
        data.put_random(0..8_000);
        data.engine.flush().unwrap();
        let mut batch = rangedb_engine::WriteBatch::new();
        let emptied = rangedb_mvcc::bounds(&Span { start: key(0), end: key(4_000) });
        batch.delete_span(Family::Write, &emptied.lower, &emptied.upper);
        data.engine.write(&batch, rangedb_engine::Durability::Buffered).unwrap();
        let split = scaled(&data, &all, 4_000 * RECORD_BYTES).at(vec![key(4_000)]).unwrap();
        assert!(split.sizes[0] == 0 && split.sizes[1] >= 3_900 * RECORD_BYTES, "{split:?}");
    }

    #[test]
    fn estimates_separate_neither_the_versions_of_a_key_nor_the_system_keys() {
        let (data, all) = (rocks(), Span::all());
        let unsplit = |bytes| SplitKeys { keys: Vec::new(), sizes: vec![bytes] };
        data.put(Family::Write, u32::from_be_bytes(*b"_/r1"), 4_000, 500);
        assert_eq!(scaled(&data, &all, 2 << 20).halves().unwrap(), unsplit(2 << 20));
        data.put(Family::Write, u32::from_be_bytes(*b"_/r2"), 4_000, 500);
        assert_eq!(scaled(&data, &all, 4 << 20).halves().unwrap().keys, [b"_0"]);
        let left = Span { start: Vec::new(), end: b"_0".to_vec() };
        assert_eq!(scaled(&data, &left, 4 << 20).halves().unwrap(), unsplit(4 << 20));
    }

    #[test]
    fn the_split_key_halves_both_column_families() {
        let (data, all) = (rocks(), Span::all());
        (0..4_000).for_each(|key| data.put(Family::Write, key, 1, 500));
        // The same amount again, all of it in the last quarter.
        (3_000..4_000).for_each(|key| data.put(Family::Data, key, 1, 2_000));
        let split = search(&data, &all).halves().unwrap();
        assert!((3_050..3_350).contains(&numbers(&split)[0]), "{split:?}");
        let total = split.sizes[0] + split.sizes[1];
        assert!(split.sizes[0].abs_diff(total / 2) < total / 20, "{split:?}");
        assert_eq!(search(&data, &all).at(split.keys.clone()).unwrap(), split);
    }

    #[test]
    fn every_version_counts_for_the_part_of_its_key() {
        let data = rocks();
        for key in [1, 2, 3, 7] {
            data.put(Family::Write, key, 3, 100);
        }
        let sizes = search(&data, &Span::all()).at([2, 4, 7, 9].map(key).to_vec()).unwrap().sizes;
        let one = sizes[0];
        assert!(one > 300);
        assert_eq!(sizes, [one, 2 * one, 0, one, 0]);
    }

    #[test]
    fn no_range_begins_among_the_system_keys() {
        let data = rocks();
        for key in [b"_/r1", b"_/r2", b"_/r3"] {
            data.put(Family::Write, u32::from_be_bytes(*key), 200, 500);
        }
        assert_eq!(search(&data, &Span::all()).halves().unwrap().keys, [b"_0"]);
        let left = Span { start: Vec::new(), end: b"_0".to_vec() };
        assert!(search(&data, &left).halves().unwrap().keys.is_empty());
    }

    #[test]
    fn versions_of_one_key_are_never_separated() {
        let data = rocks();
        data.put(Family::Write, 1, 2_000, 500);
        assert!(search(&data, &Span::all()).pieces(9).unwrap().keys.is_empty());
        assert!(search(&data, &Span::all()).halves().unwrap().keys.is_empty());
        data.put(Family::Write, 2, 1, 10);
        assert_eq!(numbers(&search(&data, &Span::all()).halves().unwrap()), [2]);
    }
}
