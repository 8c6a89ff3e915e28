//! Pre-vote, which openraft lacks: this member campaigns only after it has asked the other voters. openraft's own
//! election timer is off.
//!
//! Invariant: a member campaigns only if it reaches a quorum and none of the members that answer has a live leader. So
//! a member that returns, or that is disconnected from the leader, does not depose it.

use super::callers::{Probed, members_with};
use super::core::Core;
use super::metrics::CAMPAIGNS;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::ServerState;
use rangedb_host::SystemRandom;
use rangedb_types::{PlacementId, Random as _};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};

/// A member waits this many election timeouts longer if no other one reaches it, or if more nodes and gateways reach
/// another one. As the leader it would serve fewer of them; but it may be the only one that can win.
const UNREACHED_TIMEOUTS: u32 = 3;

/// True if this member may campaign. `configs` are the voter sets that must each agree (two in a joint configuration);
/// `answers` are those of the other voters.
fn may_campaign(own: PlacementId, configs: &[BTreeSet<PlacementId>], answers: &[Probed]) -> bool {
    is_quorum(own, configs, &members_with(answers, &|_| true))
        && !answers.iter().any(|(_, answer)| answer.leader_alive)
}

fn is_quorum(
    own: PlacementId,
    configs: &[BTreeSet<PlacementId>],
    others: &BTreeSet<PlacementId>,
) -> bool {
    let counts = |id: &&PlacementId| **id == own || others.contains(*id);
    configs.iter().all(|voters| voters.iter().filter(counts).count() > voters.len() / 2)
}

/// True if every quorum of the members that have answered has a longer log than this member's. Its campaign would
/// probably fail, and its higher term would spoil that of a member which can win. A longer log may be of an older term,
/// so this only delays a campaign, by one election timeout.
fn is_behind(
    (own, last_log_index): (PlacementId, u64),
    configs: &[BTreeSet<PlacementId>],
    answers: &[Probed],
) -> bool {
    !is_quorum(own, configs, &members_with(answers, &|it| it.last_log_index <= last_log_index))
}

/// The voter sets, while this member is a voter and does not lead.
fn voters(core: &Core) -> Option<Vec<BTreeSet<PlacementId>>> {
    let metrics = core.raft.server_metrics();
    let metrics = metrics.borrow();
    let configs = metrics.membership_config.membership().get_joint_config();
    let votes = configs.iter().any(|voters| voters.contains(&core.own.id));
    (votes && metrics.state != ServerState::Leader).then(|| configs.clone())
}

/// Starts elections when there is no leader.
pub(super) async fn run(core: Arc<Core>) {
    core.network.folder_check.admitted().await;
    let tuning = &core.tuning;
    let spread = tuning.election_timeout_max.saturating_sub(tuning.election_timeout_min);
    let mut jitter = SystemRandom.jitter(spread);
    let mut not_before = Instant::now();
    // Since when this member could have campaigned.
    let mut quorum_since = None;
    loop {
        tokio::time::sleep(tuning.heartbeat / 4).await;
        let Some(configs) = voters(&core).filter(|_| !core.network.watchdog.is_stalled()) else {
            quorum_since = None;
            let mut metrics = core.raft.server_metrics();
            let _stopped = metrics.wait_for(|it| it.state != ServerState::Leader).await.is_err();
            continue;
        };
        let others: BTreeSet<PlacementId> =
            configs.iter().flatten().copied().filter(|id| *id != core.own.id).collect();
        // Otherwise a member with a long delay would keep it, and lose every election.
        if core.has_live_leader() {
            (jitter, quorum_since) = (SystemRandom.jitter(spread), None);
        }
        // The lease that voters granted to the last leader, and a random time, so that not all members campaign at
        // once.
        let election_delay =
            if others.is_empty() { Duration::ZERO } else { tuning.election_timeout_max + jitter };
        if Instant::now() < not_before.max(core.no_leader_since() + election_delay) {
            if core.has_live_leader() {
                sleep_until(core.no_leader_since() + tuning.election_timeout_min).await;
            }
            continue;
        }
        // Before the others count theirs, because the callers of a failed server drop out meanwhile.
        let callers = Some(core.network.callers.count());
        let term = core.raft.metrics().borrow().current_term;
        let answers = ask_voters(&core, &configs, &others).await;
        if core.raft.metrics().borrow().current_term != term {
            // A candidate has asked for this member's vote meanwhile, and may have won since it answered.
            continue;
        }
        // A leader may have sent a message while the other voters were asked.
        let still_no_leader = core.no_leader_since() + election_delay <= Instant::now();
        let unreached_delay = tuning.election_timeout_max * UNREACHED_TIMEOUTS;
        let could_win = still_no_leader && may_campaign(core.own.id, &configs, &answers);
        let waited = quorum_since.map_or(Duration::ZERO, |since: Instant| since.elapsed());
        let log = (core.own.id, core.raft.metrics().borrow().last_log_index.unwrap_or_default());
        let defers = could_win
            && !others.is_empty()
            && waited < unreached_delay
            && ((waited < tuning.election_timeout_max && is_behind(log, &configs, &answers))
                || !core.network.is_reached()
                || (answers.iter().any(|(_, answer)| answer.callers > callers)
                    && !core.better_called(&answers).await.is_empty()));
        quorum_since = could_win.then(|| quorum_since.unwrap_or_else(Instant::now));
        let began = Instant::now();
        let pause = if could_win && !defers {
            tracing::info!(reachable = answers.len() + 1, "no leader; starting an election");
            CAMPAIGNS.inc();
            let reachable = members_with(&answers, &|_| true);
            if super::election::campaign(&core, reachable).await.is_err() {
                return;
            }
            tuning.election_timeout_min / 2
        } else {
            tuning.heartbeat
        };
        jitter = SystemRandom.jitter(spread);
        not_before = Instant::now().max(began + pause) + jitter;
    }
}

/// Waits long for a quorum, which may be distant, and briefly for the other voters, of which one has usually failed.
async fn ask_voters(
    core: &Core,
    configs: &[BTreeSet<PlacementId>],
    others: &BTreeSet<PlacementId>,
) -> Vec<Probed> {
    let (began, mut limit) = (Instant::now(), core.tuning.election_timeout_max);
    let mut probes = FuturesUnordered::new();
    for id in others {
        probes.push(core.probe_member(*id, limit));
    }
    let (mut answers, mut answered) = (Vec::new(), BTreeSet::new());
    while let Ok(Some(answer)) = timeout_at(began + limit, probes.next()).await {
        if let Some((id, answer)) = answer {
            // In the order of the ids.
            answers
                .insert(answers.partition_point(|(other, _): &Probed| *other < id), (id, answer));
            answered.insert(id);
        }
        if is_quorum(core.own.id, configs, &answered) {
            limit = core.tuning.heartbeat * 2;
        }
    }
    for id in others.difference(&answered) {
        core.network.write_times.forget(*id);
    }
    answers
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::internal::v1::ProbeResponse;

    fn set(ids: &[u64]) -> BTreeSet<PlacementId> {
        ids.iter().copied().map(PlacementId).collect()
    }

    fn campaigns_with(configs: &[&[u64]], answers: &[(u64, bool)]) -> bool {
        let configs: Vec<_> = configs.iter().map(|ids| set(ids)).collect();
        let answer = |leader_alive| ProbeResponse { leader_alive, ..Default::default() };
        let answers: Vec<_> =
            answers.iter().map(|(id, alive)| (PlacementId(*id), answer(*alive))).collect();
        may_campaign(PlacementId(1), &configs, &answers)
    }

    #[test]
    fn a_returning_member_does_not_depose_a_live_leader() {
        assert!(campaigns_with(&[&[1, 2, 3]], &[(2, false)]));
        assert!(campaigns_with(&[&[1, 2, 3]], &[(2, false), (3, false)]));
        assert!(!campaigns_with(&[&[1, 2, 3]], &[(2, false), (3, true)]), "one has a live leader");
    }

    #[test]
    fn a_member_is_behind_only_if_it_needs_the_vote_of_a_longer_log() {
        let is_behind_of = |indexes: &[u64]| {
            let answer = |&last_log_index| ProbeResponse { last_log_index, ..Default::default() };
            let answers: Vec<_> = (2..).map(PlacementId).zip(indexes.iter().map(answer)).collect();
            is_behind((PlacementId(1), 7), &[set(&[1, 2, 3])], &answers)
        };
        assert!(is_behind_of(&[8]) && is_behind_of(&[8, 9]));
        assert!(!is_behind_of(&[7]) && !is_behind_of(&[8, 6]));
    }

    #[test]
    fn no_campaign_without_a_quorum() {
        assert!(!campaigns_with(&[&[1, 2, 3]], &[]));
        assert!(!campaigns_with(&[&[1, 2, 3, 4]], &[(2, false)]));
        assert!(campaigns_with(&[&[1]], &[]));
        // Each part of a joint configuration needs a quorum.
        assert!(!campaigns_with(&[&[1, 2, 3], &[1, 4, 5]], &[(2, false), (3, false)]));
        assert!(campaigns_with(&[&[1, 2, 3], &[1, 4, 5]], &[(2, false), (5, false)]));
    }
}
