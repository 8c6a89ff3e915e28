//! Decides when a member is ready: its quorum is formed and works. Invariant: the last members of a quorum that has
//! lost its majority are not ready.

use crate::consensus::Consensus;
use crate::leader::CurrentLeaderState;
use crate::state::State;
use rangedb_service::{Health, Readiness};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Intervals of the checks, while the member is not ready and while it is.
const PROBE_PERIOD: Duration = Duration::from_millis(100);
const WATCH_PERIOD: Duration = Duration::from_secs(1);
/// How long the quorum may fail before a ready member is not ready any more. Longer than an election.
const FAILURE_TOLERANCE: Duration = Duration::from_secs(3);
const STALLED: &str = "this member makes no progress: its disk may be full or stalled";

/// Updates `health` by the state of the quorum, until cancelled. `only_member` is set in a `server` that is its own
/// quorum: such a member does not become ready before its recovery, if any, has ended.
pub(crate) async fn watch(
    consensus: Arc<Consensus>,
    mut only_member: Option<CurrentLeaderState>,
    health: Health,
    stop: CancellationToken,
) {
    let mut readiness = Readiness::new(health.clone(), FAILURE_TOLERANCE);
    let watching = async {
        loop {
            let result = if consensus.is_stalled() {
                // It has lasted for the tolerance already.
                health.set_not_ready(STALLED);
                Err(STALLED.to_owned())
            } else if !consensus.is_formed() {
                Err("the quorum is not formed yet".to_owned())
            } else if !consensus.has_working_quorum().await {
                Err(no_quorum(&consensus).await)
            } else if consensus.is_unreached() {
                Err("no other placement member has reached this one at its address".to_owned())
            } else if consensus.read(State::cluster_id).is_none() {
                Err("the cluster's metadata has not arrived yet".to_owned())
            } else if let Some(work) = only_member.as_ref().and_then(|it| recovery(&consensus, it))
            {
                Err(work)
            } else {
                only_member = None;
                Ok(())
            };
            if let Some(change) = readiness.update(result, Instant::now()) {
                tracing::info!(?change, reason = health.reason(), "readiness changed");
            }
            let period = if health.is_ready() { WATCH_PERIOD } else { PROBE_PERIOD };
            tokio::time::sleep(period).await;
        }
    };
    let _stopped: Option<()> = stop.run_until_cancelled(watching).await;
    health.stop();
}

/// What is left to do after `admin recover server`.
fn recovery(consensus: &Consensus, leader: &CurrentLeaderState) -> Option<String> {
    if consensus.read(|state| state.generation().number == 0) {
        return None;
    }
    let Some(leader) = leader.borrow().clone() else {
        return Some("the recovered placement member does not lead yet".to_owned());
    };
    consensus.read(|state| leader.recovery.unfinished_work(state))
}

/// The reason while this member has no leader. If no member has one, it cannot tell which of the others is missing.
async fn no_quorum(consensus: &Consensus) -> String {
    if consensus.others_have_a_leader().await {
        let fault = match (consensus.is_unreached(), consensus.has_live_leader()) {
            (true, _) => "no other placement member has reached this one at its address",
            (false, false) => "the leader cannot call this member",
            (false, true) => "this member cannot call the leader",
        };
        return format!("the other placement members have a leader, but {fault}");
    }
    let members = consensus.members();
    let names: Vec<_> =
        members.iter().map(|member| format!("{} at {}", member.id, member.address)).collect();
    format!(
        "placement has no leader: most of its {} members must run and reach each other ({})",
        members.len(),
        names.join(", ")
    )
}
