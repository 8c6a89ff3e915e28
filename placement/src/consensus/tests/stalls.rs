//! A leader that is alive but makes no progress is replaced, and catches up afterwards.

use super::harness::{LIMIT, Quorum, soon, until};
use crate::state::Command;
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
