//! A snapshot of the engine together with the range metadata that belongs to it.

use super::metrics;
use crate::execution::error::RequestError;
use crate::execution::replica::LocalReplica;
use crate::execution::state::RangeMetadata;
use crate::execution::target::Target;
use bytes::Bytes;
use rangedb_engine::{Engine, Snapshot};
use rangedb_host::fault_point;
use rangedb_multiraft::store::{IndexCursor, RangeIndexes};
use rangedb_mvcc::state::{AppliedState, DamageMark, GcState, RangeRecord as _, RangeState};
use rangedb_types::{RangeDescriptor, Span, Timestamp};
use std::sync::Arc;

/// The data and the metadata of one range at one moment.
#[derive(Clone)]
pub struct RangeSnapshot {
    pub snapshot: Arc<dyn Snapshot>,
    pub metadata: Arc<RangeMetadata>,
}

impl RangeSnapshot {
    /// A snapshot of a store that holds one range without metadata and that no replica changes.
    #[cfg(feature = "fault-injection")]
    pub fn without_metadata(snapshot: Arc<dyn Snapshot>) -> Self {
        Self { snapshot, metadata: Arc::default() }
    }

    /// Takes a snapshot without checking the lease. Use it after a ReadIndex round, or for a proposal, which consensus
    /// confirms. Blocks on the engine.
    pub fn open(engine: &dyn Engine, target: &Target) -> Result<Self, RequestError> {
        let replica = target.replica();
        let (before, cursor) = (replica.metadata_generation(), replica.index_cursor());
        Self::from_snapshot(engine.snapshot(), target, before, &cursor)
    }

    /// Takes a snapshot; `None` unless the lease holds before and afterwards. Blocks on the engine.
    pub fn open_leased(engine: &dyn Engine, target: &Target) -> Option<Result<Self, RequestError>> {
        let holds = || target.replica().lease_holds(target.term());
        let open = || {
            fault_point!(thread "between the lease check and the read");
            Self::open(engine, target)
        };
        holds().then(open).filter(|_| holds())
    }

    /// Takes a snapshot of one replica, whether it leads or not. Its bounds and its applied index are read from the same
    /// snapshot. `None` if the snapshot holds no state of this replica, or a damaged one.
    pub fn of_replica(
        engine: &dyn Engine,
        replica: &dyn LocalReplica,
    ) -> Result<Option<(Self, RangeDescriptor, u64)>, RequestError> {
        let (range_id, cursor) = (replica.range_id(), replica.index_cursor());
        let snapshot = engine.snapshot();
        let state = RangeState::load(&*snapshot, range_id)?;
        let (Some(state), Some(applied)) = (state, AppliedState::load(&*snapshot, range_id)?)
        else {
            return Ok(None);
        };
        if state.replica_id != replica.replica_id()
            || DamageMark::is_set(&*snapshot, range_id, state.replica_id)?
        {
            return Ok(None);
        }
        let safe_points = GcState::load(&*snapshot, range_id)?.unwrap_or_default();
        let RangeIndexes { fences, tombstones } =
            cursor.at(&*snapshot, range_id, &state.descriptor.span)?;
        let metadata = Arc::new(RangeMetadata { fences, tombstones, safe_points });
        Ok(Some((Self { snapshot, metadata }, state.descriptor, applied.index)))
    }

    /// Fails with `TooOld` if `read_version` is below a safe point of these keys or spans. The safe points belong to
    /// the snapshot, so a later garbage collection cannot affect a read that passes.
    pub fn check_version(
        &self,
        read_version: Timestamp,
        keys: &[Bytes],
        spans: &[Span],
    ) -> Result<(), RequestError> {
        let safe_points = &self.metadata.safe_points;
        let oldest = safe_points.of_keys(keys).max(safe_points.of_spans(spans));
        if read_version >= oldest { Ok(()) } else { Err(RequestError::TooOld { oldest }) }
    }

    /// As [`Self::check_version`], but erased spans refuse no version if the read accepts them. The spans must lie in the
    /// range.
    pub fn check_read(
        &self,
        read_version: Timestamp,
        keys: &[Bytes],
        spans: &[Span],
        accepts_erased: bool,
    ) -> Result<(), RequestError> {
        let checked = self.check_version(read_version, keys, spans);
        if checked.is_ok() || !accepts_erased {
            return checked;
        }
        let mut all: Vec<_> = keys.iter().map(|key| Span::of_key(key)).collect();
        all.extend_from_slice(spans);
        let oldest = self.metadata.safe_points.of_unerased(&all);
        if read_version >= oldest { Ok(()) } else { Err(RequestError::TooOld { oldest }) }
    }

    /// Adds the range's metadata to a snapshot of a leader. The caller must have read `cursor` and the metadata's
    /// `generation` before it took the snapshot.
    pub fn from_snapshot(
        snapshot: Arc<dyn Snapshot>,
        target: &Target,
        generation: u64,
        cursor: &IndexCursor,
    ) -> Result<Self, RequestError> {
        if !target.is_current() {
            return Err(target.outdated());
        }
        let cache = &target.state().metadata;
        let is_unchanged = generation == target.replica().metadata_generation();
        let generation = (is_unchanged && generation.is_multiple_of(2)).then_some(generation);
        if let Some(metadata) = generation.and_then(|generation| cache.get(generation)) {
            return Ok(Self { snapshot, metadata });
        }
        metrics::METADATA_LOADED.inc();
        let RangeIndexes { fences, tombstones } =
            cursor.at(&*snapshot, target.range_id(), target.span())?;
        let metadata = Arc::new(RangeMetadata {
            fences,
            tombstones,
            safe_points: GcState::load(&*snapshot, target.range_id())?.unwrap_or_default(),
        });
        if let Some(generation) = generation {
            cache.put(generation, Arc::clone(&metadata));
        }
        Ok(Self { snapshot, metadata })
    }
}
