//! Runs one election, also if syncs outlast openraft's timeout for a vote (`docs/internals/slow-disks.md`).
//!
//! That timeout cannot exceed the leader's lease, and each new election asks for another sync. So with slow disks the
//! member first sends the request of its next term itself, and waits until a majority has stored the vote. openraft's
//! own request then needs no sync. Only the answers to that one count, so safety does not depend on this module.
//!
//! Invariant: a member begins no campaign while its own election is open. The early request for the next term would
//! depose it if it won.

use super::core::Core;
use super::types::Vote;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::error::Fatal;
use openraft::network::{RPCOption, RaftNetwork as _, RaftNetworkFactory as _};
use openraft::raft::VoteRequest;
use rangedb_types::slow_disk::{SLOW_SYNC, STALL_MAX};
use rangedb_types::{PlacementId, planted};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// A voter may have to finish another write before it stores its vote.
const VOTES_TIMEOUT: Duration = STALL_MAX.saturating_mul(2);

/// Campaigns. `voters` are the others that have just answered. Returns when the election has ended. With slow
/// disks, other members do not campaign meanwhile.
pub(super) async fn campaign(
    core: &Core,
    voters: BTreeSet<PlacementId>,
) -> Result<(), Fatal<PlacementId>> {
    if voters.is_empty() || core.sync_time() < SLOW_SYNC {
        core.raft.trigger().elect().await?;
        if planted!("campaigns-overlap") {
            return Ok(());
        }
        return is_elected(core).await.map(drop);
    }
    let _campaigning = core.slow_elections.token();
    let (before, _) = core.vote_and_membership().await?;
    let vote = Vote::new(before.leader_id.term + 1, core.own.id);
    let may_win = timeout(VOTES_TIMEOUT, request_votes(core, vote, voters)).await;
    let has_voted_for_other = core.vote_and_membership().await?.0.leader_id != before.leader_id;
    if may_win == Ok(false) || has_voted_for_other {
        return Ok(());
    }
    // Also without a majority, because openraft learns of higher terms only from the answers to its own requests.
    core.raft.trigger().elect().await?;
    if is_elected(core).await? {
        // The leader and then its followers each store the committed vote and the first entry of the term.
        let deadline = Instant::now() + core.tuning.election_timeout_max + core.disk_delay() * 2;
        while !core.has_live_leader() && core.newest_vote.is(&vote) && Instant::now() < deadline {
            sleep(core.tuning.heartbeat / 4).await;
        }
    }
    Ok(())
}

/// Returns when a majority has stored the vote, or all voters have answered. False if one of them has a longer log, and
/// should campaign instead.
async fn request_votes(core: &Core, vote: Vote, voters: BTreeSet<PlacementId>) -> bool {
    let last_log_id = core.raft.data_metrics().borrow().last_log;
    let stored = core.membership();
    let membership = stored.membership();
    let members = voters.into_iter().filter_map(|id| Some((id, membership.get_node(&id)?)));
    let mut answers: FuturesUnordered<_> = members
        .map(|(id, member)| async move {
            let mut peer = core.network.clone().new_client(id, member).await;
            let request = VoteRequest::new(vote, last_log_id);
            (id, peer.vote(request, RPCOption::new(VOTES_TIMEOUT)).await)
        })
        .collect();
    let mut granted = BTreeSet::from([core.own.id]);
    while let Some((id, answer)) = answers.next().await {
        match answer {
            Ok(answer) if answer.vote_granted => granted.extend([id]),
            Ok(answer) if answer.last_log_id > last_log_id => return false,
            _ => {}
        }
        if super::vote_check::is_majority(membership, &granted) {
            break;
        }
    }
    true
}

/// Waits for the answers to openraft's requests, which it sends when it has stored its own vote.
async fn is_elected(core: &Core) -> Result<bool, Fatal<PlacementId>> {
    let mut deadline = None;
    loop {
        let (own, _) = core.vote_and_membership().await?;
        let deadline = *deadline.get_or_insert(Instant::now() + core.tuning.election_timeout_min);
        if own.leader_id.voted_for() != Some(core.own.id) {
            return Ok(false);
        }
        if own.committed || Instant::now() >= deadline {
            return Ok(own.committed);
        }
        sleep(core.tuning.heartbeat / 4).await;
    }
}
