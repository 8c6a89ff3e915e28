//! Starts consistency checks at the leader of a range, each for at most about one slice.

use rangedb_engine::Engine;
use rangedb_host::blocking;
use rangedb_multiraft::store::consistency_checks::{CheckPlan, CheckedSlice};
use rangedb_multiraft::store::{ProposeError, ReplicaHandle};
use rangedb_mvcc::slices::Slicer;
use rangedb_types::{FeatureGate, FeatureLevel, Span, reaches};
use std::sync::Arc;

/// What a check is to cover.
pub enum CheckScope {
    /// The whole range, for a gateway that knows no slices.
    WholeRange,
    /// The first slice of these keys, for a caller that asks for the rest itself.
    Requested(Span),
    /// The first slice of these keys. Every replica records that the rest of the range is still to be compared.
    Periodic(Span),
}

#[derive(Clone)]
pub struct CheckStarter {
    pub engine: Arc<dyn Engine>,
    pub levels: FeatureGate,
    pub slice_bytes: u64,
}

impl CheckStarter {
    /// Proposes a check, and waits until the leader has applied it. Returns the keys of the scope that it leaves out.
    pub async fn start(
        &self,
        replica: &ReplicaHandle,
        check_id: u64,
        scope: CheckScope,
    ) -> Result<Option<Span>, ProposeError> {
        let range = replica.descriptor();
        let is_periodic = matches!(scope, CheckScope::Periodic(_));
        let (span, end) = match scope {
            CheckScope::WholeRange => (range.span.clone(), range.span.end.clone()),
            CheckScope::Requested(keys) | CheckScope::Periodic(keys) => {
                (self.first_slice(&range.span, replica.size_bytes(), &keys).await?, keys.end)
            }
        };
        let rest = (!reaches(&span.end, &end)).then_some(Span { start: span.end.clone(), end });
        let slice = (span != range.span).then_some(CheckedSlice { span, is_periodic });
        replica.consistency_check(range.epoch.version, CheckPlan { check_id, slice }).await?;
        Ok(rest)
    }

    /// The span of the next check of `keys`, in a range whose replica has counted `range_bytes`.
    async fn first_slice(
        &self,
        range: &Span,
        range_bytes: Option<u64>,
        keys: &Span,
    ) -> Result<Span, ProposeError> {
        // Keys before the range would be skipped.
        let keys = keys.intersect(range).filter(|within| within.start == keys.start);
        let keys = keys.ok_or(ProposeError::EpochMismatch)?;
        if !self.levels.is_active(FeatureLevel::SIXTH) {
            return Ok(range.clone());
        }
        // A range of the default size is one check, even if it has grown while it waited for its split.
        let (slice_bytes, bytes_max) = (self.slice_bytes, self.slice_bytes + self.slice_bytes / 2);
        if range_bytes.is_some_and(|bytes| bytes <= bytes_max) {
            return Ok(keys);
        }
        let engine = Arc::clone(&self.engine);
        let cutting = blocking(move || {
            let slicer = Slicer::new(&*engine);
            if slicer.bytes(&keys) <= bytes_max {
                return keys;
            }
            match slicer.key_after(&keys, slice_bytes) {
                Ok(Some(end)) => Span { start: keys.start, end },
                // The checksum reads the same records, and reports their error. The other replicas are still compared.
                Ok(None) | Err(_) => keys,
            }
        });
        Ok(cutting.await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_engine::{Durability, EngineKind, EngineSettings, Family, Snapshot, WriteBatch};
    use rangedb_multiraft::store::consistency_checks::ConsistencyChecks;
    use rangedb_mvcc::key::versioned_key;
    use rangedb_mvcc::state::fence_bounds;
    use rangedb_mvcc::{RangeChecksum, slice_checksum};
    use rangedb_types::{ClusterLevels, Epoch, RangeDescriptor, RangeId, Timestamp};

    const SLICE_KEYS: u32 = 400;
    const RECORD_BYTES: u64 = 515;

    fn key(number: u32) -> Vec<u8> {
        versioned_key(&number.to_be_bytes(), Timestamp(1))
    }

    fn range() -> RangeDescriptor {
        let epoch = Epoch { version: 1, conf_version: 1 };
        RangeDescriptor { range_id: RangeId(1), span: Span::all(), epoch, replicas: Vec::new() }
    }

    fn checksum_of(snapshot: &dyn Snapshot, slice: &Span) -> RangeChecksum {
        slice_checksum(snapshot, &range(), slice, || true).unwrap().unwrap()
    }

    fn put(starter: &CheckStarter, family: Family, key: &[u8]) {
        let mut batch = WriteBatch::new();
        batch.put(family, key, &[7; 500]);
        starter.engine.write(&batch, Durability::Buffered).unwrap();
    }

    fn filled(keys: u32, level: FeatureLevel) -> (tempfile::TempDir, CheckStarter) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("data");
        let engine =
            rangedb_engine::open(EngineKind::RocksDb, &path, &EngineSettings::default()).unwrap();
        let levels = FeatureGate::default();
        levels.raise(ClusterLevels { target: level, active: level });
        let slice_bytes = u64::from(SLICE_KEYS) * RECORD_BYTES;
        let starter = CheckStarter { engine, levels, slice_bytes };
        (0..keys).for_each(|number| put(&starter, Family::Write, &key(number)));
        starter.engine.flush().unwrap();
        // RocksDB would compress the flushed file again in the background, and change its size amid a search.
        starter.engine.compact(&[], &[0xff]).unwrap();
        (folder, starter)
    }

    async fn slices(starter: &CheckStarter) -> Vec<Span> {
        let (mut slices, mut rest) = (Vec::new(), Span::all());
        loop {
            let slice = starter.first_slice(&Span::all(), None, &rest).await.unwrap();
            rest.start.clone_from(&slice.end);
            slices.push(slice);
            if rest.start.is_empty() {
                return slices;
            }
        }
    }

    #[tokio::test]
    async fn a_check_reads_no_more_of_a_range_that_is_ten_times_as_large() {
        for keys in [2_000, 20_000] {
            let (_folder, starter) = filled(keys, FeatureLevel::SIXTH);
            put(&starter, Family::Meta, &fence_bounds(RangeId(1)).lower);
            let before = starter.engine.stats().iterator_moves;
            let slices = slices(&starter).await;
            let snapshot = starter.engine.snapshot();
            let read = |slice: &Span| checksum_of(&*snapshot, slice).entries;
            let entries: Vec<u64> = slices.iter().map(read).collect();
            assert!(entries.iter().all(|it| *it <= u64::from(2 * SLICE_KEYS)), "{entries:?}");
            assert_eq!(entries.iter().sum::<u64>(), u64::from(keys) + 1, "each record once");
            let moves = starter.engine.stats().iterator_moves - before;
            assert!(moves < u64::from(2 * keys), "{moves} moves for {keys} keys");
        }
    }

    #[test]
    fn a_checksum_ends_soon_after_later_checks_have_displaced_its_own() {
        let (_folder, starter) = filled(20_000, FeatureLevel::SIXTH);
        let checks = ConsistencyChecks::default();
        checks.begin(0, 0);
        let moves = || {
            let (before, snapshot) =
                (starter.engine.stats().iterator_moves, starter.engine.snapshot());
            let is_wanted = || {
                let is_kept = checks.index_of(0).is_some();
                (1..100).for_each(|id| checks.begin(id, id));
                is_kept
            };
            assert_eq!(
                slice_checksum(&*snapshot, &range(), &Span::all(), is_wanted).unwrap(),
                None
            );
            starter.engine.stats().iterator_moves - before
        };
        assert!(moves() < 2_000, "displaced while it runs");
        assert_eq!(moves(), 0, "displaced before its start");
    }

    #[tokio::test]
    async fn slices_cover_every_family_and_the_state_of_the_range() {
        let (_folder, starter) = filled(2_000, FeatureLevel::SIXTH);
        let slices = slices(&starter).await;
        assert!(slices.len() > 2, "{slices:?}");
        let sums = || {
            let snapshot = starter.engine.snapshot();
            let sum = |slice: &Span| checksum_of(&*snapshot, slice).checksum;
            slices.iter().map(sum).collect::<Vec<_>>()
        };
        let changed_by = |family: Family, key: &[u8]| {
            let before = sums();
            put(&starter, family, key);
            before.into_iter().zip(sums()).filter(|(before, after)| before != after).count()
        };
        let bound = versioned_key(&slices[1].start, Timestamp(2));
        for family in [Family::Data, Family::Lock, Family::Write, Family::RangeTombstone] {
            assert_eq!(changed_by(family, &bound), 1, "{family:?}");
        }
        assert_eq!(changed_by(Family::Meta, &fence_bounds(RangeId(1)).lower), slices.len());
    }

    #[tokio::test]
    async fn a_small_range_is_one_check_and_so_is_any_range_below_level_6() {
        let (_folder, small) = filled(SLICE_KEYS * 5 / 4, FeatureLevel::SIXTH);
        assert_eq!(slices(&small).await, [Span::all()]);
        let (_other_folder, large) = filled(2_000, FeatureLevel::FLOOR);
        assert_eq!(slices(&large).await, [Span::all()]);
    }

    #[tokio::test]
    async fn a_check_ends_with_its_range_and_never_skips_keys_before_it() {
        let (_folder, starter) = filled(0, FeatureLevel::SIXTH);
        let span = |start: &str, end: &str| Span { start: start.into(), end: end.into() };
        let range = span("c", "m");
        assert_eq!(starter.first_slice(&range, None, &span("f", "")).await, Ok(span("f", "m")));
        for keys in [span("a", "f"), span("m", "")] {
            let refused = starter.first_slice(&range, None, &keys).await;
            assert_eq!(refused, Err(ProposeError::EpochMismatch));
        }
    }
}
