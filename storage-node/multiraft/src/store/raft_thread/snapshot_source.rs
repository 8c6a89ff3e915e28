//! Takes the snapshots that a leader sends, and tells their sender what becomes of the range meanwhile.

use crate::snapshot::SentRange;
use crate::store::disk::range_state;
use crate::store::replicas::handle::ReplicaHandle;
use crate::store::replicas::range_size::CountedSize;
use crate::store::shared::Shared;
use rangedb_mvcc::state::DamageMark;
use rangedb_replica::log_storage::{SnapshotData, SnapshotSource};
use rangedb_types::{FeatureLevel, MonotonicClock, RangeDescriptor};
use std::sync::Arc;

/// A snapshot is withdrawn once it exceeds so many pieces, because its range was larger than counted.
const SNAPSHOT_PIECES_MAX: u64 = 2;
/// A smaller snapshot is never withdrawn for its size: it may consist of records that no split divides.
const WITHDRAWN_BYTES_MIN: u64 = 1 << 20;

/// Takes snapshots of one range's applied state, for its peers.
pub struct EngineSource {
    pub shared: Arc<Shared>,
    pub handle: Arc<ReplicaHandle>,
}

impl SnapshotSource for EngineSource {
    fn take(&self) -> Result<Option<SnapshotData>, String> {
        let Self { shared, handle } = self;
        let (range_id, now) = (handle.range_id(), shared.clock.now());
        let version = handle.descriptor().epoch.version;
        handle.snapshot_hold().record_need(now);
        if shared.is_large(handle) && awaits_cut(shared, handle, version) {
            if handle.snapshot_hold().begin(version, now) {
                tracing::info!(%range_id, "holding back a snapshot until its range is cut");
            }
            // Raft asks again with the next answer to a heartbeat.
            return Ok(None);
        }
        let data = shared.engine.snapshot();
        let loaded = range_state::load(data.as_ref(), range_id);
        let Some(applier) = loaded.map_err(|error| error.to_string())? else {
            // The range was merged into its left neighbour, or the replica was removed; this thread is notified next.
            return Ok(None);
        };
        let is_damaged = DamageMark::is_set(data.as_ref(), range_id, applier.replica_id);
        if is_damaged.map_err(|error| error.to_string())? {
            // Damaged data must not spread. This leader was just found to differ from its followers, and its node is
            // about to restart.
            return Ok(None);
        }
        let (position, descriptor) = (applier.applied, applier.descriptor);
        Ok(Some(SnapshotData { position, descriptor, data }))
    }
}

/// True if placement may still cut this version of the range, should it be large.
fn awaits_cut(shared: &Shared, handle: &ReplicaHandle, version: u64) -> bool {
    shared.levels.is_active(FeatureLevel::SIXTH)
        && !handle.snapshot_hold().has_ended(version, shared.clock.now())
}

/// The leader of a range, as the sender of one snapshot sees it.
pub struct SendingLeader {
    handle: Arc<ReplicaHandle>,
    clock: Arc<dyn MonotonicClock>,
    /// The range, the term and the counted size when the snapshot was taken.
    range: Arc<RangeDescriptor>,
    term: u64,
    counted: CountedSize,
    bytes_max: u64,
}

impl SendingLeader {
    pub fn new(
        shared: &Shared,
        handle: &Arc<ReplicaHandle>,
        range: &Arc<RangeDescriptor>,
        term: u64,
    ) -> Self {
        let bytes_max = if awaits_cut(shared, handle, range.epoch.version) {
            shared.piece_bytes().saturating_mul(SNAPSHOT_PIECES_MAX).max(WITHDRAWN_BYTES_MIN)
        } else {
            u64::MAX
        };
        Self {
            handle: Arc::clone(handle),
            clock: Arc::clone(&shared.clock),
            range: Arc::clone(range),
            term,
            counted: handle.counted_size(),
            bytes_max,
        }
    }
}

impl SentRange for SendingLeader {
    fn is_outdated(&self) -> bool {
        let status = self.handle.status();
        let range = status.descriptor;
        status.term > self.term
            || (range.epoch.version > self.range.epoch.version && range.span != self.range.span)
    }

    fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    fn report_excess(&self, bytes: u64) {
        self.handle.snapshot_hold().begin(self.range.epoch.version, self.clock.now());
        self.handle.correct_size(self.counted, bytes);
    }
}
