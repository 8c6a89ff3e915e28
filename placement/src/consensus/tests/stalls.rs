//! A leader that is alive but makes no progress is replaced, and catches up afterwards.

use super::harness::{LIMIT, Quorum, pause, soon, until};
use crate::consensus::types::{LogId, Vote};
use crate::state::Command;
use openraft::raft::VoteRequest;
use rangedb_types::PlacementId;
use std::sync::{Arc, mpsc};

async fn expect_replacement(quorum: Quorum, stalled: u64, release: mpsc::Sender<()>) {
    let leads = |id: u64| id != stalled && quorum.consensus(id).leadership().borrow().is_leader;
    until("another member leads", || (1..=3).find(|id| leads(*id))).await;
    until("the member reports its stall", || quorum.consensus(stalled).is_stalled().then_some(()))
        .await;
    drop(release);
    until("the stall ends", || (!quorum.consensus(stalled).is_stalled()).then_some(())).await;
    quorum.allocate().await;
    quorum.converge().await;
    quorum.shutdown().await;
}

/// openraft's core waits like this for every write of its log.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_core_is_stalled_is_replaced() {
    let quorum = Quorum::formed(1..=3).await;
    quorum.allocate().await;
    let leader = quorum.leader().await;
    let (release, released) = mpsc::channel();
    quorum.consensus(leader).core.raft.external_request(move |_| {
        let _ended = tokio::task::block_in_place(|| released.recv_timeout(2 * LIMIT));
    });
    expect_replacement(quorum, leader, release).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_cannot_apply_is_replaced() {
    let quorum = Quorum::formed(1..=3).await;
    let leader = quorum.leader().await;
    let member = Arc::clone(quorum.consensus(leader));
    let ((release, released), (blocked, is_blocked)) =
        (mpsc::channel(), tokio::sync::oneshot::channel());
    let state = member.core.shared.clone();
    std::thread::spawn(move || {
        state.block_apply(|| {
            blocked.send(()).unwrap();
            let _ended = released.recv();
        });
    });
    is_blocked.await.unwrap();
    tokio::spawn(async move { member.propose(Command::AllocateIds { count: 1 }, soon()).await });
    expect_replacement(quorum, leader, release).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_meets_its_own_early_vote_steps_down() {
    let quorum = Quorum::formed(1..=2).await;
    let id = quorum.leader().await;
    let [leader, follower] = [id, 3 - id].map(|id| quorum.consensus(id).core.raft.clone());
    let early = Vote::new(1000, PlacementId(id));
    // The follower grants the vote when the lease of its leader has ended.
    leader.runtime_config().heartbeat(false);
    follower.runtime_config().heartbeat(false);
    let last_log_id = Some(LogId::new(early.leader_id, 1000));
    let deadline = soon();
    while !follower.vote(VoteRequest::new(early, last_log_id)).await.unwrap().vote_granted {
        assert!(tokio::time::Instant::now() < deadline, "the vote is not granted");
        pause().await;
    }
    leader.runtime_config().heartbeat(true);
    follower.runtime_config().heartbeat(true);
    let learned = || Some(leader.metrics().borrow().clone()).filter(|it| it.current_term >= 1000);
    let metrics = until("the leader learns of the term", learned).await;
    assert!(metrics.vote.committed || !metrics.state.is_leader(), "{metrics}");
    quorum.allocate().await;
    quorum.shutdown().await;
}
