//! What placement's leader does for itself while `leader_region` is set (`docs/operate/regions.md`): it hands over to a
//! member of that region, and keeps the oracle ready. The planner moves the leaders of ranges.

use super::state::LeaderState;
use super::view::STEADY_AFTER;
use crate::oracle::TimestampService;
use crate::state::State;
use rangedb_host::poll_pause;
use rangedb_types::PlacementId;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

const ROUND_INTERVAL: Duration = Duration::from_millis(500);

/// Runs for as long as the leadership term.
pub(super) async fn run(leader: &LeaderState, timestamps: &TimestampService) {
    // The possible successors, and since when each has been one in every round.
    let mut fit_since = HashMap::new();
    loop {
        poll_pause(ROUND_INTERVAL).await;
        let Some(region) = leader.consensus.read(State::leader_region) else {
            fit_since.clear();
            continue;
        };
        // Keeps the lease and the window, so that the first write after a pause does not wait for other regions.
        if timestamps.batch_under_lease(1).is_none() {
            let _unused = timestamps.batch(1, tokio::time::Instant::now() + ROUND_INTERVAL).await;
        }
        let (fit, now) = (successors(leader, &region).await, leader.now());
        fit_since.retain(|id, _| fit.contains(id));
        let is_steady =
            |id: &PlacementId| now.since(*fit_since.entry(*id).or_insert(now)) >= STEADY_AFTER;
        let steady: BTreeSet<_> = fit.into_iter().filter(is_steady).collect();
        if !steady.is_empty() {
            tracing::info!(region, "handing the leadership to the preferred region");
            timestamps.hand_over(steady).await;
            fit_since.clear();
        }
    }
}

/// The possible successors in the region that would keep the leadership; none if it is to stay.
async fn successors(leader: &LeaderState, region: &str) -> BTreeSet<PlacementId> {
    let consensus = &leader.consensus;
    if consensus.region() == region {
        return BTreeSet::new();
    }
    let inside = consensus.members_in(region, leader.possible_successors()).await;
    consensus.lasting_successors(inside).await
}
