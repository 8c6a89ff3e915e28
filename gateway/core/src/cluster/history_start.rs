//! The version at which the history of the cluster starts, as placement last reported it.
//!
//! An older version may come from a cluster that this one has replaced. Reads at it would find no keys, and a watch
//! after it would not learn which keys are gone. The same holds for watches of a span that this cluster has taken over.

use crate::errors::Failure;
use parking_lot::RwLock;
use rangedb_proto::v1::RequestContext;
use rangedb_types::{Span, Timestamp};
use std::sync::atomic::{AtomicU64, Ordering};

/// Keys that this cluster has taken over from another one, by the promotion of a standby or by a restore.
#[derive(Clone, Debug)]
pub struct Takeover {
    pub span: Span,
    /// The writes of the other cluster above this version are lost.
    pub received: Timestamp,
    /// A version of this cluster, from which on the keys are its own.
    pub at: Timestamp,
}

/// The first versions of this cluster's history.
#[derive(Default)]
pub struct HistoryStart {
    /// Zero until placement has reported it.
    of_all_keys: AtomicU64,
    takeovers: RwLock<Vec<Takeover>>,
}

impl HistoryStart {
    pub fn get(&self) -> Timestamp {
        Timestamp(self.of_all_keys.load(Ordering::Acquire))
    }

    pub fn raise(&self, version: Timestamp) {
        self.of_all_keys.fetch_max(version.0, Ordering::AcqRel);
    }

    pub fn replace_takeovers(&self, takeovers: Vec<Takeover>) {
        *self.takeovers.write() = takeovers;
    }

    /// Fails with `VersionTooOld` if a watch of `span` began after a version that may be one of the cluster from which
    /// keys were taken over. A watch that `is_running` already fails only if its client may have seen a lost write.
    pub fn check_takeovers(
        &self,
        span: &Span,
        after: Timestamp,
        is_running: bool,
    ) -> Result<(), Failure> {
        let is_foreign = |it: &&Takeover| {
            let is_complete = is_running && after <= it.received;
            after.physical_ms() > 0 && after < it.at && !is_complete && it.span.overlaps(span)
        };
        let oldest = self.takeovers.read().iter().filter(is_foreign).map(|it| it.at).max();
        oldest.map_or(Ok(()), |oldest| Err(Failure::VersionTooOld { oldest }))
    }

    /// Fails with `Unknown` if a retried write was first sent before this cluster's history starts. Another
    /// cluster may have applied that attempt, and a restore does not bring the request id along.
    ///
    /// A retry with `search_kept_only` passes, because it does not ask about versions that are no longer kept.
    pub fn check_retry(&self, context: Option<&RequestContext>) -> Result<(), Failure> {
        let Some(context) = context.filter(|it| it.retry && !it.search_kept_only) else {
            return Ok(());
        };
        let seen = Timestamp(context.seen_version);
        self.check(seen).map_err(|_| Failure::unknown_write(context.request_id.clone(), seen))
    }

    /// Fails with `VersionTooOld` if the version of a read precedes this cluster's history. Zero means the latest.
    pub fn check_read(&self, version: Timestamp) -> Result<(), Failure> {
        let oldest = self.get();
        let is_too_old = !version.is_zero() && version < oldest;
        if is_too_old { Err(Failure::VersionTooOld { oldest }) } else { Ok(()) }
    }

    /// Fails with `VersionTooOld` if a client's version precedes this cluster's history. A version without a physical
    /// time passes: no oracle returns one, and clients send 1 to ask for everything.
    pub fn check(&self, version: Timestamp) -> Result<(), Failure> {
        let oldest = self.get();
        let is_foreign = version.physical_ms() > 0 && version < oldest;
        if is_foreign { Err(Failure::VersionTooOld { oldest }) } else { Ok(()) }
    }
}
