//! Commits the length of the oracle's lease that the quorum's rounds need.
//!
//! Invariant: the stored length covers every lease that has not ended. So a length is used only after it was committed
//! in the same term, and a shorter one is proposed only when the longer leases of this and earlier leaders have ended.

use super::core::Core;
use super::leadership::Term;
use super::lease::Lease;
use super::propose::propose;
use crate::state::{Command, State};
use parking_lot::Mutex;
use rangedb_host::{SystemClock, poll_pause};
use rangedb_types::{MonotonicClock as _, planted};
use std::time::Duration;
use tokio::time::Instant;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Never returns.
pub(super) async fn run(core: &Core, lease: &Mutex<Lease>, clock: SystemClock) {
    loop {
        poll_pause(CHECK_INTERVAL).await;
        if core.leadership().is_leader
            && let Some(length) = adjust(core, lease, clock).await
        {
            tracing::info!(?length, "changed the length of the oracle's lease");
        }
    }
}

/// Returns the new length, if one was due and is committed.
async fn adjust(core: &Core, lease: &Mutex<Lease>, clock: SystemClock) -> Option<Duration> {
    // Read before the vote, so it is not the record of a later leader.
    let stored = core.shared.read(State::stored_lease);
    let term = Term(core.leading_vote_and_membership().await.ok()?.0.leader_id.term);
    let length = lease.lock().begin_change(term, stored.length(), clock.now())?;
    if !planted!("lease-length-is-not-committed") {
        let next = stored.followed_by(length);
        let proposed =
            propose(core, Command::SetOracleLease(next), Instant::now() + PROPOSE_TIMEOUT);
        if proposed.await.ok()?.1 != term || core.shared.read(State::stored_lease) != next {
            return None;
        }
    }
    lease.lock().set_committed_length(term, length);
    Some(length)
}
