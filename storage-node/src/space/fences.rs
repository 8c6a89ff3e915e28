//! Removes the expired fences of the ranges that this node leads.
//!
//! A new fence removes some expired ones of its range. A range without new fences would keep its old ones for ever, in the
//! budget that all ranges of the node share.

use crate::execution::write_path::command;
use crate::execution::{LocalReplica, TimestampSource, walk_pause};
use rangedb_multiraft::store::{ProposeError, Store};
use rangedb_mvcc::FenceSet;
use rangedb_mvcc::fence::remove_fence;
use rangedb_types::Timestamp;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const INTERVAL_MIN: Duration = Duration::from_secs(60);
/// After this time the next range gets its turn.
const RANGE_TIME_MAX: Duration = Duration::from_secs(30);
const REMOVALS_PER_ENTRY: usize = 500;

pub async fn sweep(store: Store, timestamps: Arc<dyn TimestampSource>) {
    loop {
        sleep(walk_pause(INTERVAL_MIN, store.replicas_count())).await;
        for handle in store.replicas() {
            tokio::task::consume_budget().await;
            let Some(fences) = handle.index_cursor().fences() else { continue };
            let removing = remove_expired(&*handle, &fences, timestamps.latest_seen());
            if let Ok(Err(error)) = timeout(RANGE_TIME_MAX, removing).await {
                let range_id = handle.range_id();
                tracing::debug!(%range_id, %error, "could not remove expired fences");
            }
        }
    }
}

/// `now` was allocated by the oracle. This needs no latch: an attempt that no longer finds its fence gets a later
/// timestamp, and is refused as too old.
async fn remove_expired(
    replica: &dyn LocalReplica,
    fences: &FenceSet,
    now: Timestamp,
) -> Result<(), ProposeError> {
    let Some(leadership) = replica.leadership() else { return Ok(()) };
    let expired: Vec<_> = fences.expired(now).collect();
    for ids in expired.chunks(REMOVALS_PER_ENTRY) {
        let removals = ids.iter().map(|id| remove_fence(replica.range_id(), *id)).collect();
        replica.propose(leadership, command(removals, Timestamp::ZERO)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{RANGE, TestNode};
    use rangedb_mvcc::fence::fence;
    use rangedb_types::RequestId;
    use rangedb_types::limits::REQUEST_ID_LIFETIME_MS;

    #[tokio::test]
    async fn a_range_without_new_fences_loses_only_its_expired_ones() {
        let node = TestNode::start();
        let (replica, count) = (&*node.replica, 2 * REMOVALS_PER_ENTRY as u64 + 10);
        let written =
            (1..=count).map(|ms| fence(RANGE, RequestId(ms.into()), Timestamp::new(ms, 0)));
        let written = command(written.collect(), Timestamp::ZERO);
        replica.propose(replica.leadership().unwrap(), written).await.unwrap();
        let stored = || FenceSet::load(&*node.engine.snapshot(), RANGE).unwrap();
        let now = Timestamp::new(REQUEST_ID_LIFETIME_MS + count - 1, 0);
        remove_expired(replica, &stored(), now).await.unwrap();
        assert_eq!(stored().len(), 2);
        assert!(stored().get(RequestId(count.into())).is_some());
    }
}
