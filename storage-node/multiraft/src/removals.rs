//! Asks placement about replicas that are reported as removed, or have no leader (CockroachDB: replica GC queue), and
//! about the keys of remainders.
//!
//! Invariant: the store receives placement's answer, never the report of another node; without an answer the replica
//! stays, and serves nothing.

use crate::store::{Store, may_await_merge, proves_removal};
use futures::future::{BoxFuture, join};
use rangedb_host::blocking;
use rangedb_placement_client::{PlacementClient, PlacementRpc};
use rangedb_proto::internal::v1::LookupRangesRequest;
use rangedb_types::{RangeDescriptor, RangeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Time between two rounds of lookups. Leaders report a change of replicas to placement within this time.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of lookups for one removal candidate. A replica that is really stale is reported again later.
const ROUNDS_MAX: u32 = 50;
/// Maximum number of replicas that are looked up in one round.
const LOOKUPS_MAX: usize = 64;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between two checks of the remainders, while there are any.
const REMAINDERS_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of ranges that are looked up for one remainder. Further ones follow when the keys of these are gone.
const REMAINDER_RANGES_MAX: u32 = 256;

/// Looks up the store's removal candidates and remainders in placement's range map, until `stop` is cancelled.
pub fn confirm(
    store: Store,
    placement: Arc<PlacementClient>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let checks =
            join(check_candidates(&store, &placement), check_remainders(&store, &placement));
        stop.run_until_cancelled(checks).await;
    })
}

async fn check_candidates(store: &Store, placement: &PlacementClient) {
    let candidates = store.removal_candidates();
    let mut pending: BTreeMap<RangeId, u32> = BTreeMap::new();
    let mut leaderless = BTreeSet::new();
    loop {
        if leaderless.is_empty() {
            leaderless = candidates.take_leaderless();
        }
        // Only one leaderless replica is looked up per round. After the loss of a majority all replicas of the node are
        // leaderless, and would flood placement.
        if let Some(range_id) = leaderless.pop_first() {
            check_candidate(store, placement, range_id, false).await;
            tokio::time::sleep(ROUND_INTERVAL).await;
        } else if pending.is_empty() {
            candidates.added().await;
        } else {
            tokio::time::sleep(ROUND_INTERVAL).await;
        }
        for range_id in candidates.take() {
            pending.entry(range_id).or_default();
        }
        let round: Vec<_> = pending.keys().copied().take(LOOKUPS_MAX).collect();
        for range_id in round {
            let done = check_candidate(store, placement, range_id, true).await;
            let rounds = pending.get_mut(&range_id).expect("inserted above");
            *rounds += 1;
            if done || *rounds >= ROUNDS_MAX {
                pending.remove(&range_id);
            }
        }
    }
}

/// Looks up a candidate. True if no further lookup is needed.
async fn check_candidate(
    store: &Store,
    placement: &PlacementClient,
    range_id: RangeId,
    is_reported: bool,
) -> bool {
    let Some(replica) = store.replica(range_id) else { return true };
    let own = replica.descriptor();
    let request = LookupRangesRequest {
        start: own.span.start.clone().into(),
        limit: 1,
        ..Default::default()
    };
    let Some(newer) = look_up(placement, range_id, request).await.into_iter().next() else {
        return false;
    };
    let removed = proves_removal(&own, replica.replica_id(), &newer)
        && (is_reported || !may_await_merge(&own, replica.replica_id(), &newer));
    if removed {
        store.confirm_removal(range_id, newer);
    }
    removed
}

async fn check_remainders(store: &Store, placement: &PlacementClient) {
    loop {
        let reader = store.clone();
        match blocking(move || reader.remainders()).await {
            Ok(remainders) if remainders.is_empty() => {
                store.removal_candidates().remainder_added().await;
            }
            Ok(remainders) => {
                for remainder in remainders {
                    let RangeDescriptor { range_id, span, .. } = remainder.range.clone();
                    let (start, end) = (span.start.into(), span.end.into());
                    let request = LookupRangesRequest { start, end, limit: REMAINDER_RANGES_MAX };
                    for newer in look_up(placement, range_id, request).await {
                        store.check_remainder(&remainder, newer);
                    }
                    tokio::time::sleep(ROUND_INTERVAL).await;
                }
            }
            Err(error) => tracing::debug!(%error, "cannot read the remainders"),
        }
        tokio::time::sleep(REMAINDERS_INTERVAL).await;
    }
}

/// The ranges that now have keys of the range `range_id`; none if placement does not answer.
async fn look_up(
    placement: &PlacementClient,
    range_id: RangeId,
    request: LookupRangesRequest,
) -> Vec<RangeDescriptor> {
    let lookup = |mut rpc: PlacementRpc| {
        let request = request.clone();
        async move { rpc.lookup_ranges(request).await }
    };
    match placement.call(lookup, Instant::now() + LOOKUP_TIMEOUT).await {
        Ok(found) => {
            let ranges = found.routes.iter().filter_map(|route| route.range.as_ref());
            ranges.filter_map(|range| RangeDescriptor::try_from(range).ok()).collect()
        }
        Err(error) => {
            tracing::debug!(%range_id, %error, "cannot look up whether a replica was removed");
            Vec::new()
        }
    }
}
