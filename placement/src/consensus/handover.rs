//! Hands the leadership to another member, which openraft 0.9 cannot do by itself.
//!
//! A follower refuses its vote while its leader's lease lasts, but neither the leader nor a candidate does, and of two
//! candidates in one term the one with the higher id gets the vote of the other. So the leader asks followers to
//! campaign, in the order of their ids, until they are a majority with it. The last one wins at once. If the wanted
//! successors are too few for that, other followers campaign first, and the successors in a higher term. A leader that
//! the successors cannot call gives no vote, so then one more follower campaigns.
//!
//! These are ordinary elections, so safety does not depend on this module. If it fails, `pre_vote` follows.

use super::core::Core;
use super::handle::Consensus;
use super::types::Campaign;
use rangedb_host::detached;
use rangedb_types::PlacementId;
use rangedb_types::distance::ROUND_TRIP_MAX;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// The limit for followers to receive the whole log, for each call, and for each election, besides two round trips.
const STEP_TIMEOUT: Duration = Duration::from_millis(300);
/// A follower probes its leader once a second, so one that has not called within this time probably cannot.
const CALLED_WITHIN: Duration = Duration::from_secs(2);

impl Consensus {
    /// If this member leads, has one of the `successors` elected. Returns when another member leads, or in bounded time.
    pub(crate) async fn hand_over(&self, successors: BTreeSet<PlacementId>) {
        let (core, voters) = (Arc::clone(&self.core), self.voters());
        let Ok(call) = core.begin_call() else { return };
        let needed = voters.len() / 2;
        let followers = voters.into_iter().filter(|id| *id != core.own.id);
        let (successors, others): (Vec<_>, Vec<_>) =
            followers.partition(|id| successors.contains(id));
        // The caller may be cancelled when this member stops leading, which the first candidate already causes.
        let handing = detached(async move {
            let _call = call;
            hand_over(&core, &successors, &others, needed).await;
        });
        // The task has no result.
        let _ = handing.await;
    }
}

/// `needed` is the number of followers that are a majority with the leader.
async fn hand_over(core: &Core, successors: &[PlacementId], others: &[PlacementId], needed: usize) {
    if successors.is_empty() || !core.leadership().is_leader || !core.has_live_leader() {
        return;
    }
    let round_trips =
        successors.iter().chain(others).map(|id| core.network.contacts.round_trip(*id));
    let limit = STEP_TIMEOUT + 2 * round_trips.max().unwrap_or_default().min(ROUND_TRIP_MAX);
    let _holds_proposals = core.handovers.token();
    let mut metrics = core.raft.metrics();
    let complete =
        |metrics: &openraft::RaftMetrics<_, _>, ids: &[PlacementId]| -> Vec<PlacementId> {
            let matched =
                |id: &PlacementId| Some(metrics.replication.as_ref()?.get(id)?.as_ref()?.index);
            ids.iter().copied().filter(|id| matched(id) == metrics.last_log_index).collect()
        };
    let has_enough = |metrics: &openraft::RaftMetrics<_, _>, count: usize| {
        let ready = complete(metrics, successors).len();
        ready > 0 && ready + complete(metrics, others).len() >= count
    };
    let calling = core.network.callers.members(CALLED_WITHIN);
    let wanted = needed + usize::from(!successors.iter().any(|id| calling.contains(id)));
    // After the timeout, the smaller number may still do.
    let _waited = timeout(limit, metrics.wait_for(|it| has_enough(it, wanted))).await.is_ok();
    let possible = (needed..=wanted).rfind(|count| has_enough(&metrics.borrow(), *count));
    let Some(needed) = possible else { return };
    let (vote, successors, mut others) = {
        let metrics = metrics.borrow();
        (metrics.vote, complete(&metrics, successors), complete(&metrics, others))
    };
    others.truncate(needed.saturating_sub(successors.len().max(1)));
    let mut campaigning = 0;
    for id in others.iter().chain(&successors) {
        let campaign = Campaign { vote, skips_term: !others.is_empty() && !others.contains(id) };
        let asked = timeout(limit, ask_to_campaign(core, *id, &campaign)).await;
        campaigning += usize::from(asked == Ok(Some(())));
        let elected = metrics.wait_for(|it| it.current_leader.is_some_and(|id| id != core.own.id));
        if campaigning >= needed && timeout(limit, elected).await.is_ok() {
            tracing::info!("handed the leadership over");
            return;
        }
    }
}

/// `None` if the member refuses, or runs a release without this call.
async fn ask_to_campaign(core: &Core, id: PlacementId, campaign: &Campaign) -> Option<()> {
    let mut client = core.network.client(&core.address_of(id)?).ok()?;
    let payload = serde_json::to_vec(campaign).ok()?.into();
    let request = core.network.request(core.network.envelope(id, core.store_of(id)?, payload));
    client.campaign(request).await.ok().map(drop)
}
