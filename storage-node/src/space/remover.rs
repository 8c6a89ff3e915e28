//! Removes keys from the ranges that this node leads, because they have expired or are evicted.

use crate::execution::txn::{StepResult, TransactionExecutor, TransactionStep};
use crate::execution::{
    ExecutionStates, LocalReplicas, RequestError, TimestampSource, resolve_target,
};
use bytes::Bytes;
use rangedb_engine::Engine;
use rangedb_types::{RangeDescriptor, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Keys of one proposal, and the proposals that are made at the same time.
pub(super) const KEYS_PER_PROPOSAL: usize = 256;
pub(super) const PROPOSALS_MAX: usize = 8;
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// What removals need of the node.
#[derive(Clone)]
pub struct KeyRemover {
    pub engine: Arc<dyn Engine>,
    pub replicas: Arc<dyn LocalReplicas>,
    pub states: Arc<ExecutionStates>,
    pub executor: Arc<TransactionExecutor>,
    pub timestamps: Arc<dyn TimestampSource>,
}

impl KeyRemover {
    /// Removes the keys that still have these versions and no lock, and returns their number.
    pub(super) async fn remove(
        &self,
        range: &RangeDescriptor,
        values: Vec<(Bytes, Timestamp)>,
    ) -> Result<u64, RequestError> {
        let span = || range.span.clone();
        let target =
            resolve_target(&self.replicas, &self.states, range.range_id, range.epoch, span)?;
        let step = TransactionStep::RemoveValues { values };
        let result = self.executor.execute(target, step, Instant::now() + TIMEOUT).await?;
        Ok(if let StepResult::Removed(count) = result { count as u64 } else { 0 })
    }
}
