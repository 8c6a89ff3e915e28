//! The version at which the history of the cluster starts, as placement last reported it.
//!
//! An older version may come from a cluster that this one has replaced. Reads at it would find no keys, and a watch
//! after it would not learn which keys are gone.

use crate::errors::Failure;
use rangedb_proto::v1::RequestContext;
use rangedb_types::Timestamp;
use std::sync::atomic::{AtomicU64, Ordering};

/// Zero while it is not known.
#[derive(Default)]
pub struct HistoryStart(AtomicU64);

impl HistoryStart {
    pub fn get(&self) -> Timestamp {
        Timestamp(self.0.load(Ordering::Acquire))
    }

    pub fn raise(&self, version: Timestamp) {
        self.0.fetch_max(version.0, Ordering::AcqRel);
    }

    /// Checks the context of a write. Its first attempt may have been applied by another cluster, and restored here
    /// without its request id. A search of the kept versions only makes no claim about older ones.
    pub fn check_retry(&self, context: Option<&RequestContext>) -> Result<(), Failure> {
        let Some(context) = context.filter(|it| it.retry && !it.search_kept_only) else {
            return Ok(());
        };
        let seen = Timestamp(context.seen_version);
        self.check(seen)
            .map_err(|_| Failure::OutcomeUnknown { request_id: context.request_id.clone(), seen })
    }

    /// Checks a version that a client has sent. No oracle returns small numbers: 1 is how clients ask for everything.
    pub fn check(&self, version: Timestamp) -> Result<(), Failure> {
        let oldest = self.get();
        let is_foreign = version.physical_ms() > 0 && version < oldest;
        if is_foreign { Err(Failure::VersionTooOld { oldest }) } else { Ok(()) }
    }
}
