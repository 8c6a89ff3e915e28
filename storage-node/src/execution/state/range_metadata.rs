//! Caches the records of a range that almost every request needs, so that they are not read from the engine each time.
//!
//! A replica increments a generation before and after it applies a change, so it is odd during the change. A value
//! that was loaded from a snapshot is cached only if the generation was the same even number before and after the
//! snapshot was taken. The same rule decides whether a cached value belongs to another snapshot.

use parking_lot::Mutex;
use rangedb_mvcc::state::GcState;
use rangedb_mvcc::{FenceSet, TombstoneSet};
use std::sync::Arc;

/// The metadata that a request needs besides the keys it touches.
#[derive(Debug, Default)]
pub struct RangeMetadata {
    pub fences: FenceSet,
    pub tombstones: TombstoneSet,
    /// Garbage collection may have removed versions below these safe points.
    pub safe_points: GcState,
}

/// The metadata of one replica at its latest loaded generation.
#[derive(Default)]
pub struct RangeMetadataCache {
    cached: Mutex<Option<(u64, Arc<RangeMetadata>)>>,
}

impl RangeMetadataCache {
    /// The metadata at this generation, if it is cached.
    pub fn get(&self, generation: u64) -> Option<Arc<RangeMetadata>> {
        let cached = self.cached.lock();
        let (cached_generation, metadata) = cached.as_ref()?;
        (*cached_generation == generation).then(|| Arc::clone(metadata))
    }

    pub fn put(&self, generation: u64, metadata: Arc<RangeMetadata>) {
        *self.cached.lock() = Some((generation, metadata));
    }

    /// Drops metadata with fences. Those of earlier bounds would stay in the node's budget until the next request.
    pub fn release_fences(&self) {
        let released = self.cached.lock().take_if(|(_, metadata)| !metadata.fences.is_empty());
        drop(released);
    }
}
