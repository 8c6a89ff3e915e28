//! Hands placement's leadership to a member that more nodes and gateways can call (`docs/internals/broken-links.md`),
//! or that gets clearly more processor time (`docs/internals/slow-disks.md`).

use super::state::LeaderState;
use crate::oracle::TimestampService;
use crate::state::State;
use rangedb_host::Backoff;
use rangedb_types::PlacementId;
use rangedb_types::starvation::STARVED_AFTER;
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

/// What another member may have more of than the leader.
#[derive(Clone, Copy)]
pub(super) enum Advantage {
    Callers,
    ProcessorTime,
}

/// Runs for as long as the leadership term.
pub(super) async fn run(leader: &LeaderState, timestamps: &TimestampService, advantage: Advantage) {
    let consensus = &leader.consensus;
    let mut rounds = interval(ROUND_INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut backoff = Backoff::new(RETRY_PAUSE_FIRST, RETRY_PAUSE_MAX);
    let mut outdone_since: Option<Instant> = None;
    loop {
        rounds.tick().await;
        let ids = leader.possible_successors();
        let (better, hand_over_after) = match advantage {
            Advantage::Callers => (Some(consensus.better_called(ids).await), HAND_OVER_AFTER),
            Advantage::ProcessorTime => {
                (consensus.with_more_processor_time(ids).await, STARVED_AFTER)
            }
        };
        let Some(better) = better else { continue };
        if better.is_empty() {
            outdone_since = None;
            backoff.reset();
        } else if outdone_since.get_or_insert_with(Instant::now).elapsed() >= hand_over_after {
            match advantage {
                Advantage::Callers => {
                    tracing::info!(successors = ?better, "more nodes and gateways can call other members; handing over");
                }
                Advantage::ProcessorTime => {
                    tracing::info!(successors = ?better, "this member gets too little processor time; handing over");
                    consensus.keep_processor_share();
                }
            }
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
