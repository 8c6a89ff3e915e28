//! Slices: parts of a span with about equal amounts of data, for work that must not grow with the size of a range.
//!
//! Sizes come from the indexes of the engine's files, or from its samples, and a key is found by bisection over them.
//! So no span is read. Slices are neither stored nor replicated: they differ between nodes and between calls, and only
//! the cost of work may depend on them. RocksDB does not count data that it has not flushed yet.
//!
//! Invariant: a bound is a key without a version, so all records of one key are in one slice.

use crate::Result;
use crate::key::{bounds, decode_key, encode_key, split_version};
use rangedb_engine::{Engine, Family, Iter};
use rangedb_types::Span;

/// The uncompressed bytes of a slice, unless a test scales it down.
pub const SLICE_BYTES: u64 = 256 << 20;
/// A span with more data gets larger slices.
const SLICES_MAX: u64 = 4096;
/// The steps of one bisection. Only keys that branch at very many positions need all, and get a less exact result.
const STEPS_MAX: usize = 256;
/// A bisection ends once it misses its target by at most one part in so many.
const TOLERANCE_PARTS: u64 = 64;

/// Estimates sizes and finds keys by size. All calls block on the engine.
pub struct Slicer<'a> {
    engine: &'a dyn Engine,
    compression_ratio: f64,
}

impl<'a> Slicer<'a> {
    /// Reads the properties of all files, so use one slicer for many spans.
    pub fn new(engine: &'a dyn Engine) -> Self {
        Self { engine, compression_ratio: engine.compression_ratio() }
    }

    /// The uncompressed bytes of a span, with all versions.
    pub fn bytes(&self, span: &Span) -> u64 {
        let bounds = bounds(span);
        if bounds.lower >= bounds.upper {
            return 0;
        }
        let stored = self.engine.approximate_size(&bounds.lower, &bounds.upper);
        (stored as f64 * self.compression_ratio) as u64
    }

    /// Divides a span into the fewest slices of at most about `slice_bytes`, in key order.
    pub fn slices(&self, span: &Span, slice_bytes: u64) -> Result<Vec<Span>> {
        let (mut slices, mut rest, mut rest_bytes) = (Vec::new(), span.clone(), self.bytes(span));
        let slice_bytes = slice_bytes.max(rest_bytes.div_ceil(SLICES_MAX)).max(1);
        for count in (2..=rest_bytes.div_ceil(slice_bytes)).rev() {
            // Less is left than planned if one key had the data of several slices.
            let count = count.min(rest_bytes.div_ceil(slice_bytes));
            if count < 2 {
                break;
            }
            let Some(key) = self.key_after(&rest, rest_bytes / count)? else { break };
            let slice = Span { start: std::mem::replace(&mut rest.start, key.clone()), end: key };
            rest_bytes = rest_bytes.saturating_sub(self.bytes(&slice));
            slices.push(slice);
        }
        slices.push(rest);
        Ok(slices)
    }

    /// The stored key that has most nearly `target_bytes` of the span before it. It is never the first stored key, so
    /// the result is `None` if the span has fewer than two.
    pub fn key_after(&self, span: &Span, target_bytes: u64) -> Result<Option<Vec<u8>>> {
        let (snapshot, bounds) = (self.engine.snapshot(), bounds(span));
        let mut stored = StoredKeys(Vec::new());
        for family in [Family::Write, Family::Data] {
            stored.0.push((family, snapshot.iterator(family, &bounds.lower, &bounds.upper)?));
        }
        let first = stored.find(|iter| iter.seek_to_first())?.into_iter().min();
        let last = stored.find(|iter| iter.seek_to_last())?.into_iter().max();
        // The remaining candidates lie in `(low, high]`. Both are stored keys, so a common prefix costs no steps.
        let (Some(mut low), Some(mut high)) = (first, last) else { return Ok(None) };
        let (mut best, mut best_error) = (None, u64::MAX);
        for _ in 0..STEPS_MAX {
            if low >= high || best_error <= target_bytes / TOLERANCE_PARTS {
                break;
            }
            let probe = encode_key(&key_between(&low, &high));
            let Some(key) = stored.find(|iter| iter.seek(&probe))?.into_iter().min() else { break };
            let before = self.bytes(&Span { start: span.start.clone(), end: key.clone() });
            // Of two keys with one estimate, the later candidate is nearer to the target.
            if before.abs_diff(target_bytes) <= best_error {
                (best, best_error) = (Some(key.clone()), before.abs_diff(target_bytes));
            }
            if before < target_bytes {
                low = key;
            } else {
                let below = stored.find(|iter| iter.seek_for_prev(&probe))?;
                high = below.into_iter().max().unwrap_or_default();
            }
        }
        Ok(best)
    }
}

/// An iterator for each family that holds versions or values.
struct StoredKeys<'a>(Vec<(Family, Box<dyn Iter + 'a>)>);

impl StoredKeys<'_> {
    /// The keys at which a seek ends in the families.
    fn find(
        &mut self,
        seek: impl Fn(&mut dyn Iter) -> rangedb_engine::Result<bool>,
    ) -> Result<Vec<Vec<u8>>> {
        let mut keys = Vec::new();
        for (family, iter) in &mut self.0 {
            if seek(iter.as_mut())? {
                keys.push(decode_key(*family, split_version(*family, iter.key())?.0)?);
            }
        }
        Ok(keys)
    }
}

/// A key in `(low, high]` that halves the first byte in which they differ. `low` must be below `high`.
fn key_between(low: &[u8], high: &[u8]) -> Vec<u8> {
    let common = low.iter().zip(high).take_while(|(low, high)| low == high).count();
    let from = low.get(common).copied().unwrap_or(0);
    let mut key = high[..=common].to_vec();
    key[common] = from + (high[common] - from).div_ceil(2);
    key
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::versioned_key;
    use proptest::prelude::*;
    use rangedb_engine::{Durability, EngineKind, EngineSettings, WriteBatch};
    use rangedb_types::{Random as _, SeededRandom, Timestamp};

    proptest! {
        #[test]
        fn a_probe_lies_between_its_bounds(
            a in prop::collection::vec(prop::sample::select(vec![0_u8, 1, 2, 0xff]), 0..4),
            b in prop::collection::vec(prop::sample::select(vec![0_u8, 1, 2, 0xff]), 0..4),
        ) {
            let (low, high) = (a.clone().min(b.clone()), a.max(b));
            if low < high {
                let key = key_between(&low, &high);
                prop_assert!(low < key && key <= high);
            }
        }
    }

    #[test]
    fn slices_cover_a_span_in_about_equal_parts_on_every_engine() {
        const KEYS: u32 = 100;
        // The samples of a B+tree are exact for values of this size.
        const VALUE_BYTES: usize = 64 << 10;
        let key = |number: u32| format!("a/long/common/prefix/{:05}", number * number).into_bytes();
        // Incompressible, so that sizes stay the same while RocksDB compresses the flushed file again in the background.
        let mut random = SeededRandom::new(1);
        let value: Vec<u8> = (0..VALUE_BYTES).map(|_| random.next_u64().to_le_bytes()[0]).collect();
        for kind in EngineKind::ALL {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("data");
            let engine = rangedb_engine::open(kind, &path, &EngineSettings::default()).unwrap();
            assert_eq!(Slicer::new(&*engine).slices(&Span::all(), 1).unwrap(), [Span::all()]);
            let mut batch = WriteBatch::new();
            for number in 0..KEYS {
                batch.put(Family::Data, &versioned_key(&key(number), Timestamp(1)), &value);
            }
            engine.write(&batch, Durability::Buffered).unwrap();
            engine.flush().unwrap();

            let slicer = Slicer::new(&*engine);
            let slices = slicer.slices(&Span::all(), 22 * VALUE_BYTES as u64).unwrap();
            assert!((4..=6).contains(&slices.len()), "{kind}: {slices:?}");
            assert!(slices[0].start.is_empty() && slices[slices.len() - 1].end.is_empty());
            assert!(slices.iter().zip(&slices[1..]).all(|(left, right)| left.end == right.start));
            for slice in &slices {
                let keys = (0..KEYS).filter(|number| slice.contains(&key(*number))).count();
                assert!((10..=33).contains(&keys), "{kind}: {keys} keys in {slice:?}");
            }
            let one_key = Span::of_key(&key(7));
            assert_eq!(slicer.slices(&one_key, 1).unwrap(), std::slice::from_ref(&one_key));
        }
    }
}
