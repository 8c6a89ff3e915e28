//! Hands placement's leadership to a member that more nodes and gateways can call (`docs/internals/broken-links.md`).

use super::state::LeaderState;
use crate::oracle::TimestampService;
use crate::state::State;
use rangedb_host::Backoff;
use rangedb_types::PlacementId;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

const ROUND_INTERVAL: Duration = Duration::from_millis(400);
/// How long another member must have more callers. After a pause of this member, all callers are counted again within
/// a second.
const HAND_OVER_AFTER: Duration = Duration::from_millis(1200);
/// The pauses after hand-overs that have failed. Each attempt delays proposals and timestamps.
const RETRY_PAUSE_FIRST: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);

/// Runs for as long as the leadership term.
pub(super) async fn run(leader: &LeaderState, timestamps: &TimestampService) {
    let mut rounds = interval(ROUND_INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut backoff = Backoff::new(RETRY_PAUSE_FIRST, RETRY_PAUSE_MAX);
    let mut outdone_since: Option<Instant> = None;
    loop {
        rounds.tick().await;
        let better = leader.consensus.better_called(leader.possible_successors()).await;
        if better.is_empty() {
            outdone_since = None;
            backoff.reset();
        } else if outdone_since.get_or_insert_with(Instant::now).elapsed() >= HAND_OVER_AFTER {
            tracing::info!(successors = ?better, "more nodes and gateways can call other members; handing over");
            timestamps.hand_over(better).await;
            sleep(backoff.pause()).await;
        }
    }
}

impl LeaderState {
    /// The voters that have caught up and are not being removed; none during a recovery.
    pub(super) fn possible_successors(&self) -> BTreeSet<PlacementId> {
        let consensus = &self.consensus;
        if consensus.read(State::is_recovering) {
            return BTreeSet::new();
        }
        let voters =
            self.roster_in_motion().map_or_else(|| consensus.voters(), |it| it.staying_voters());
        &voters & &consensus.caught_up_members()
    }
}
