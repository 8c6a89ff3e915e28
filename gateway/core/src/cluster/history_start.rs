//! The version at which the history of the cluster starts, as placement last reported it.
//!
//! An older version may come from a cluster that this one has replaced. Reads at it would find no keys, and a watch
//! after it would not learn which keys are gone.

use crate::errors::Failure;
use rangedb_proto::v1::RequestContext;
use rangedb_types::Timestamp;
use std::sync::atomic::{AtomicU64, Ordering};

/// The first version of this cluster's history; zero until placement has reported it.
#[derive(Default)]
pub struct HistoryStart(AtomicU64);

impl HistoryStart {
    pub fn get(&self) -> Timestamp {
        Timestamp(self.0.load(Ordering::Acquire))
    }

    pub fn raise(&self, version: Timestamp) {
        self.0.fetch_max(version.0, Ordering::AcqRel);
    }

    /// Fails with `OutcomeUnknown` if a retried write was first sent before this cluster's history starts. Another
    /// cluster may have applied that attempt, and a restore does not bring the request id along.
    ///
    /// A retry with `search_kept_only` passes, because it does not ask about versions that are no longer kept.
    pub fn check_retry(&self, context: Option<&RequestContext>) -> Result<(), Failure> {
        let Some(context) = context.filter(|it| it.retry && !it.search_kept_only) else {
            return Ok(());
        };
        let seen = Timestamp(context.seen_version);
        self.check(seen)
            .map_err(|_| Failure::OutcomeUnknown { request_id: context.request_id.clone(), seen })
    }

    /// Fails with `VersionTooOld` if a client's version precedes this cluster's history. A version without a physical
    /// time passes: no oracle returns one, and clients send 1 to ask for everything.
    pub fn check(&self, version: Timestamp) -> Result<(), Failure> {
        let oldest = self.get();
        let is_foreign = version.physical_ms() > 0 && version < oldest;
        if is_foreign { Err(Failure::VersionTooOld { oldest }) } else { Ok(()) }
    }
}
