//! Formation, elections, membership and failures of whole quorums.

use super::harness::{LIMIT, Quorum, soon, tuning, until};
use crate::consensus::types::Vote;
use crate::consensus::vote_check::VoteChecker;
use crate::consensus::{LeadershipError, MemberRole, ProposeError, StartError, Tuning};
use crate::state::{Command, State};
use rangedb_types::{ClusterLevels, PlacementId, SupportedLevels};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::Instant;

#[tokio::test(flavor = "multi_thread")]
async fn members_form_one_quorum_in_any_order_of_starts() {
    let mut quorum = Quorum::prepare(1..=3).await;
    for id in [3, 1, 2] {
        assert!(quorum.running.values().all(|one| !one.consensus.is_formed()));
        quorum.start(id).await;
    }
    let leader = quorum.leader().await;
    until("the metadata names the members", || {
        quorum.consensus(leader).read(|state| state.members().count() == 3).then_some(())
    })
    .await;
    quorum.converge().await;
    let clusters: BTreeSet<_> = quorum
        .running
        .values()
        .map(|one| (one.consensus.cluster_id(), one.consensus.read(State::cluster_id)))
        .collect();
    assert_eq!(clusters.len(), 1);
    let (own, replicated) = clusters.into_iter().next().unwrap();
    assert!(own.is_some() && own == replicated);
    let roles: Vec<_> =
        quorum.consensus(leader).members().iter().map(|member| member.role).collect();
    assert_eq!(roles.iter().filter(|role| **role == MemberRole::Leader).count(), 1);
    assert_eq!(roles.len(), 3);
    quorum.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_leader_is_replaced_and_catches_up_when_it_returns() {
    let mut quorum = Quorum::formed(1..=3).await;
    let mut ids = BTreeSet::from([quorum.allocate().await]);
    for _ in 0..2 {
        let old = quorum.leader().await;
        quorum.stop(old).await;
        assert!(ids.insert(quorum.allocate().await), "an id was allocated twice");
        quorum.start(old).await;
        assert!(ids.insert(quorum.allocate().await), "an id was allocated twice");
        quorum.converge().await;
    }
    quorum.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_returns_does_not_depose_the_leader() {
    let mut quorum = Quorum::formed(1..=3).await;
    let leader = quorum.leader().await;
    let before = quorum.consensus(leader).confirm_leadership(soon()).await.unwrap();
    let follower = quorum.running.keys().copied().find(|id| *id != leader).unwrap();
    quorum.stop(follower).await;
    quorum.allocate().await;
    quorum.start(follower).await;
    quorum.converge().await;
    // Long enough for an election.
    let end = Instant::now() + 4 * tuning().election_timeout_max;
    while Instant::now() < end {
        let term = quorum.consensus(leader).confirm_leadership(soon()).await;
        assert_eq!(term, Ok(before));
    }
    quorum.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_member_forms_its_quorum_and_leads_in_a_new_term_after_a_restart() {
    let mut quorum = Quorum::formed([1]).await;
    let first = quorum.allocate().await;
    let term = quorum.consensus(1).confirm_leadership(soon()).await.unwrap();
    let cluster = quorum.consensus(1).cluster_id();
    quorum.stop(1).await;
    quorum.start(1).await;
    assert_eq!(quorum.allocate().await, first + 1);
    let again = quorum.consensus(1).confirm_leadership(soon()).await.unwrap();
    assert!(again > term, "a restarted leader must hold an election");
    assert_eq!(quorum.consensus(1).cluster_id(), cluster);
    quorum.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_whole_quorum_restarts_with_everything_it_answered() {
    let mut quorum = Quorum::formed(1..=3).await;
    let last = quorum.allocate().await;
    let before = quorum.converge().await;
    for id in 1..=3 {
        quorum.stop(id).await;
    }
    for id in 1..=3 {
        quorum.start(id).await;
    }
    assert_eq!(quorum.allocate().await, last + 1);
    assert_ne!(quorum.converge().await, before);
    quorum.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_member_is_refused_under_its_old_id() {
    let mut quorum = Quorum::formed(1..=3).await;
    quorum.allocate().await;
    quorum.converge().await;
    let follower = {
        let leader = quorum.leader().await;
        quorum.running.keys().copied().find(|id| *id != leader).unwrap()
    };
    quorum.stop(follower).await;
    std::fs::remove_dir_all(quorum.path(follower)).unwrap();
    quorum.start(follower).await;
    let failure = tokio::time::timeout(LIMIT, quorum.consensus(follower).failed()).await.unwrap();
    let text = failure.to_string();
    assert!(text.contains("wiped") && text.contains("placement remove"), "{text}");
    assert!(!quorum.consensus(follower).is_formed());
    quorum.stop(follower).await;
    quorum.allocate().await;
    quorum.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_far_behind_catches_up_by_snapshot() {
    let mut quorum = Quorum::formed(1..=3).await;
    let leader = quorum.leader().await;
    let follower = quorum.running.keys().copied().find(|id| *id != leader).unwrap();
    quorum.stop(follower).await;
    for _ in 0..120 {
        quorum.allocate().await;
    }
    let leader = quorum.leader().await;
    until("the leader's log is purged", || {
        let purged = quorum.consensus(leader).core.raft.metrics().borrow().purged;
        purged.filter(|purged| purged.index > 60).map(|_| ())
    })
    .await;
    quorum.start(follower).await;
    quorum.converge().await;
    let installed = quorum.consensus(follower).core.raft.metrics().borrow().snapshot;
    assert!(installed.is_some(), "the log was too short to catch up");
    // The member is complete: it can be restarted, and lead.
    quorum.stop(follower).await;
    quorum.start(follower).await;
    quorum.allocate().await;
    quorum.converge().await;
    quorum.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_nothing_is_confirmed_and_nothing_hangs() {
    let mut quorum = Quorum::formed(1..=3).await;
    let leader = quorum.leader().await;
    for id in (1..=3).filter(|id| *id != leader) {
        quorum.stop(id).await;
    }
    let deadline = || Instant::now() + Duration::from_millis(300);
    let consensus = quorum.consensus(leader);
    let command = Command::AllocateIds { count: 1 };
    let error = consensus.propose(command, deadline()).await.unwrap_err();
    assert_eq!(error, ProposeError::OutcomeUnknown);
    let error = consensus.confirm_leadership(deadline()).await.unwrap_err();
    assert!(matches!(error, LeadershipError::Timeout | LeadershipError::NotLeader));
    quorum.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_is_not_confirmed_by_members_that_voted_for_another_since() {
    let quorum = Quorum::formed(1..=3).await;
    let leader = quorum.leader().await;
    let core = Arc::clone(&quorum.consensus(leader).core);
    let (vote, members) = core
        .raft
        .with_raft_state(|state| {
            (*state.vote_ref(), state.membership_state.effective().membership().clone())
        })
        .await
        .unwrap();
    let checker = VoteChecker::new(Arc::clone(&core));
    let check = |limit| tokio::time::timeout_at(limit, checker.check(&vote, &members));
    assert_eq!(check(soon()).await, Ok(Ok(())));
    // As if both had just voted for member 3 in the next term, and their responses were still on the way.
    let others: Vec<_> = (1..=3).filter(|id| *id != leader).collect();
    let newer = Vote::new(vote.leader_id.term + 1, PlacementId(3));
    quorum.consensus(others[0]).core.newest_vote.set(newer);
    assert_eq!(check(soon()).await, Ok(Ok(())), "two still confirm");
    quorum.consensus(others[1]).core.newest_vote.set(newer);
    let limit = Instant::now() + 2 * tuning().heartbeat;
    assert_ne!(check(limit).await, Ok(Ok(())));
    quorum.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_quorum_writes_nothing() {
    let quorum = Quorum::formed(1..=3).await;
    let leader = quorum.leader().await;
    let consensus = quorum.consensus(leader);
    until("the leader has written the metadata", || {
        consensus.read(|state| state.members().count() == 3).then_some(())
    })
    .await;
    let last = || consensus.core.raft.metrics().borrow().last_log_index;
    let before = last();
    let end = Instant::now() + 8 * tuning().heartbeat;
    while Instant::now() < end {
        consensus.confirm_leadership(soon()).await.unwrap();
    }
    assert_eq!(last(), before);
    quorum.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_are_added_and_removed() {
    let mut quorum = Quorum::formed(1..=3).await;
    let new_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = new_listener.local_addr().unwrap().to_string();
    let id = PlacementId(4);
    let leader = quorum.leader().await;
    let missing = quorum.consensus(leader).add_member(id, "127.0.0.1:1".to_owned(), soon()).await;
    assert!(missing.unwrap_err().to_string().contains("nothing answers"));

    quorum.addresses.insert(id, address.clone());
    quorum.listeners.insert(id, new_listener);
    quorum.start(4).await;
    quorum.consensus(leader).add_member(id, address, soon()).await.unwrap();
    until("the metadata has the new member", || {
        let named = |state: &State| state.members().any(|member| member.id == id);
        quorum.consensus(4).read(named).then_some(())
    })
    .await;
    let member = quorum.consensus(leader).members().into_iter().find(|one| one.id == id);
    assert_eq!(member.unwrap().role, MemberRole::Follower);

    quorum.consensus(leader).remove_member(id, soon()).await.unwrap();
    quorum.stop(4).await;
    until("the metadata no longer has it", || {
        quorum.consensus(leader).read(|state| state.members().count() == 3).then_some(())
    })
    .await;
    let unknown = quorum.consensus(leader).remove_member(PlacementId(9), soon()).await;
    assert!(unknown.unwrap_err().to_string().contains("no member 9"));
    let (stopped, running) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    quorum.stop(stopped).await;
    for id in [running, leader].map(PlacementId) {
        let refused = quorum.consensus(leader).remove_member(id, soon()).await;
        assert!(refused.unwrap_err().to_string().contains("no running majority"));
    }
    quorum.allocate().await;
    quorum.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_storage_error_stops_the_member_with_a_reason() {
    let quorum = Quorum::formed([1]).await;
    let consensus = quorum.consensus(1);
    let store = consensus.core.store().unwrap();
    let damage = store.blocking(|store| {
        let mut batch = crate::consensus::store::Batch::default();
        batch.put_entry(u64::MAX - 1, &"no entry");
        store.write(batch)
    });
    damage.await.unwrap();
    drop(store);
    let deadline = Instant::now() + Duration::from_secs(2);
    consensus.propose(Command::AllocateIds { count: 1 }, deadline).await.unwrap_err();
    let failure = tokio::time::timeout(LIMIT, consensus.failed()).await.unwrap();
    assert!(failure.to_string().contains("start the process again"), "{failure}");
    quorum.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_does_not_know_a_command_stops_alone_and_catches_up_after_its_upgrade() {
    let mut quorum = Quorum::prepare(1..=3).await;
    quorum.upgraded = BTreeSet::from([1, 2]);
    for id in 1..=3 {
        quorum.start(id).await;
    }
    while quorum.leader().await == 3 {
        quorum.stop(3).await;
        quorum.start(3).await;
    }
    quorum.allocate().await;
    let level = SupportedLevels::THIS_RELEASE.max.next();
    let next = ClusterLevels { target: level, active: level };
    // A bug of the next release: it writes by a level that is not active.
    (1..3).for_each(|id| quorum.consensus(id).core.own.levels().raise(next));
    let first = quorum.allocate().await;
    let failure = tokio::time::timeout(LIMIT, quorum.consensus(3).failed()).await.unwrap();
    assert!(failure.to_string().contains(&format!("feature level {level} is needed")), "{failure}");
    assert_eq!(quorum.allocate().await, first + 1, "the other members continue");
    quorum.stop(3).await;
    quorum.upgraded.insert(3);
    quorum.start(3).await;
    quorum.converge().await;
    quorum.shutdown().await;
}

#[test]
fn openraft_is_configured_as_the_guards_demand() {
    let tuning = Tuning::default();
    let config = tuning.config().unwrap();
    assert!(!config.enable_elect, "only `pre_vote` starts elections");
    // A leader must not purge entries that a member needs after the snapshot that it receives.
    assert!(config.max_in_snapshot_log_to_keep >= tuning.entries_per_snapshot);
    assert!(config.replication_lag_threshold > tuning.entries_per_snapshot);
    assert!(tuning.election_timeout_min >= 3 * tuning.heartbeat);
    let workspace = include_str!("../../../../Cargo.toml");
    assert!(!workspace.contains("loosen-follower-log-revert"));
    let wrong = Tuning { election_timeout_min: tuning.heartbeat, ..tuning };
    assert!(matches!(wrong.config(), Err(StartError::Timing(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_settings_are_refused_at_once() {
    let mut quorum = Quorum::prepare(1..=3).await;
    let others: BTreeMap<_, _> =
        quorum.addresses.clone().into_iter().filter(|(id, _)| id.get() != 1).collect();
    let error = quorum.start_with(1, others).await.unwrap_err();
    assert!(matches!(error, StartError::NotInPeers { id: PlacementId(1) }));
    let mut bad = quorum.addresses.clone();
    bad.insert(PlacementId(2), "nowhere".to_owned());
    let error = quorum.start_with(1, bad).await.unwrap_err();
    assert!(error.to_string().contains("member 2 a bad address"), "{error}");
    // The data folder belongs to another member.
    quorum.start(1).await;
    quorum.stop(1).await;
    std::fs::rename(quorum.path(1), quorum.path(2)).unwrap();
    let peers = quorum.addresses.clone();
    let error = quorum.start_with(2, peers).await.unwrap_err();
    assert!(matches!(error, StartError::DataDir(_)), "{error}");
}
