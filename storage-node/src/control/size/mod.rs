//! Compares the counted sizes of the ranges that this node leads with their data, and corrects those that have drifted.

mod survey;
#[cfg(test)]
pub mod testing;

pub use survey::{Survey, Surveyor, share};

use rangedb_engine::Engine;
use rangedb_host::blocking;
use rangedb_multiraft::store::{ReplicaHandle, Store};
use rangedb_types::{RangeId, Span};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The pause between two comparisons on one node.
const CHECK_PAUSE: Duration = Duration::from_secs(2);
/// A size may be wrong by one of so many parts. It is compared again once as much was added or removed.
const TOLERANCE_PARTS: u64 = 4;
/// A change of less than this part of a piece causes no comparison, since placement steers by multiples of a piece.
const CHANGES_PER_PIECE: u64 = 16;
/// A comparison reads a range of up to this part of a slice, and samples a larger one.
const READS_PER_SLICE: u64 = 8;

/// Corrects the sizes of one node's ranges.
#[derive(Clone)]
pub struct SizeChecker {
    pub store: Store,
    pub engine: Arc<dyn Engine>,
    pub slice_bytes: u64,
}

impl SizeChecker {
    /// Checks one range at a time, first the one with the most unchecked bytes. It never ends.
    pub async fn run(self) {
        let (changes, mut due) = (self.store.replica_changes(), BTreeSet::<RangeId>::new());
        loop {
            tokio::time::sleep(CHECK_PAUSE).await;
            // A replica that becomes leader counts as changed.
            due.extend(changes.take());
            let mut worst: Option<(u64, Arc<ReplicaHandle>)> = None;
            for range_id in std::mem::take(&mut due) {
                let handle =
                    self.store.replica(range_id).filter(|it| it.is_leader() && self.is_due(it));
                let Some(handle) = handle else { continue };
                due.insert(range_id);
                let bytes = handle.counted_size().unchecked_bytes;
                worst = worst.filter(|(most, _)| *most > bytes).or(Some((bytes, handle)));
            }
            let Some((_, handle)) = worst else { continue };
            due.remove(&handle.range_id());
            let (checker, range_id) = (self.clone(), handle.range_id());
            let checked = blocking(move || checker.check(&handle)).catch_panic().await;
            if let Ok(Err(error)) = checked {
                // The engine reports damage itself. The range is checked again after its next change.
                tracing::debug!(%range_id, %error, "could not check the size of a range");
            }
        }
    }

    pub fn surveyor(&self) -> Surveyor<'_> {
        let (slice_bytes, piece_bytes) = (self.slice_bytes, self.store.piece_bytes());
        Surveyor { engine: &*self.engine, slice_bytes, piece_bytes }
    }

    fn is_due(&self, handle: &ReplicaHandle) -> bool {
        let counted = handle.counted_size();
        counted.is_known
            && is_doubtful(counted.bytes, counted.unchecked_bytes, self.store.piece_bytes())
    }

    /// Compares a size with the data, if it may have drifted. Blocks on the engine.
    pub fn check(&self, handle: &ReplicaHandle) -> rangedb_mvcc::Result<()> {
        let counted = handle.counted_size();
        if !self.is_due(handle) || self.surveyor().has_damage() {
            return Ok(());
        }
        let bytes = checked_size(self.surveyor(), &handle.descriptor().span, counted.bytes)?;
        if bytes != counted.bytes {
            let range_id = handle.range_id();
            tracing::debug!(%range_id, counted = counted.bytes, bytes, "corrected the size of a range");
        }
        handle.correct_size(counted, bytes);
        Ok(())
    }
}

fn is_doubtful(bytes: u64, unchecked_bytes: u64, piece_bytes: u64) -> bool {
    unchecked_bytes > (bytes / TOLERANCE_PARTS).max(piece_bytes / CHANGES_PER_PIECE)
}

/// The counted size of a span, unless its data clearly differs.
fn checked_size(surveyor: Surveyor<'_>, span: &Span, counted: u64) -> rangedb_mvcc::Result<u64> {
    let (spans, read_max) = (std::slice::from_ref(span), surveyor.slice_bytes / READS_PER_SLICE);
    // Before the samples, so that a flush in between hides nothing.
    let buffered = surveyor.engine.stats().memtable_bytes;
    let read = if counted <= read_max { surveyor.read(spans, read_max)? } else { None };
    let survey = read.map_or_else(|| surveyor.sample(spans, 1), Ok)?;
    let at_most = survey.bytes() + if survey.is_exact() { 0 } else { buffered };
    Ok(if counted > at_most + at_most / TOLERANCE_PARTS {
        at_most
    } else {
        raised(counted, &survey)
    })
}

/// The counted size, unless a survey has found clearly more.
pub fn raised(counted: u64, survey: &Survey<'_>) -> u64 {
    let found = survey.bytes();
    if found > counted.saturating_add(counted / TOLERANCE_PARTS) { found } else { counted }
}

#[cfg(test)]
mod tests {
    use super::testing::{RECORD_BYTES, TestEngine, key};
    use super::*;
    use rangedb_engine::{Durability, EngineKind, Family, WriteBatch};
    use rangedb_mvcc::key::versioned_key;
    use rangedb_mvcc::slices::Slicer;
    use rangedb_types::Timestamp;

    fn assert_near(bytes: u64, records: u64) {
        let expected = records * RECORD_BYTES;
        assert!(bytes.abs_diff(expected) < expected / 4, "{bytes} instead of {expected}");
    }

    #[test]
    fn a_size_is_checked_after_a_quarter_of_it_has_changed() {
        let is_due = |mib: u64, unchecked: u64| is_doubtful(mib << 20, unchecked << 20, 256 << 20);
        assert!(is_due(4_000, 4_000) && is_due(4_000, 1_001) && is_due(0, 17));
        assert!(!is_due(4_000, 1_000) && !is_due(1, 16));
    }

    #[test]
    fn the_mean_compression_is_corrected_in_both_directions() {
        let data = TestEngine::new(EngineKind::RocksDb);
        data.put_plain(0..20_000);
        data.put_random(20_000..40_000);
        data.engine.flush().unwrap();
        for span in [0, 20_000].map(|first| Span { start: key(first), end: key(first + 20_000) }) {
            let (mean, real) = (Slicer::new(&*data.engine).bytes(&span), 20_000 * RECORD_BYTES);
            assert!(mean.abs_diff(real) > real / 2, "{mean}");
            assert_near(checked_size(data.surveyor(), &span, mean).unwrap(), 20_000);
            assert_eq!(checked_size(data.surveyor(), &span, real).unwrap(), real);
        }
    }

    #[test]
    fn removed_records_do_not_count_before_their_compaction() {
        let (data, all) = (TestEngine::new(EngineKind::RocksDb), Span::all());
        data.put_random(0..20_000);
        data.engine.flush().unwrap();
        for (removed, left) in [(0..12_000, 8_000), (12_000..19_990, 10)] {
            let mut batch = WriteBatch::new();
            removed
                .for_each(|it| batch.delete(Family::Write, &versioned_key(&key(it), Timestamp(1))));
            data.engine.write(&batch, Durability::Buffered).unwrap();
            data.engine.flush().unwrap();
            assert_near(
                data.surveyor().sample(std::slice::from_ref(&all), 1).unwrap().bytes(),
                left,
            );
        }
        assert_near(checked_size(data.surveyor(), &all, 20_000 * RECORD_BYTES).unwrap(), 10);
    }

    #[test]
    fn a_right_size_stays_on_every_engine_while_its_data_is_not_flushed() {
        for kind in EngineKind::ALL {
            let (data, bytes) = (TestEngine::new(kind), 16_000 * RECORD_BYTES);
            data.put_plain(0..16_000);
            assert_eq!(
                checked_size(data.surveyor(), &Span::all(), bytes).unwrap(),
                bytes,
                "{kind}"
            );
            assert!(checked_size(data.surveyor(), &Span::all(), 9 * bytes).unwrap() < 2 * bytes);
        }
    }
}
