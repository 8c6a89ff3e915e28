//! A member stops in order: openraft logs no trouble about calls that are cancelled, or that meet the shutdown.

use super::harness::{Quorum, soon};
use crate::consensus::ProposeError;
use crate::state::{Command, Response};
use futures::FutureExt as _;
use parking_lot::Mutex;
use std::sync::Arc;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// Collects the warnings and errors of one thread, those of openraft included.
#[derive(Clone, Default)]
struct Warnings(Arc<Mutex<Vec<String>>>);

impl Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        self.0.lock().push(format!("{event:?}"));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// Regression: "to-Raft tx send error". The runtime has one thread, so openraft cannot answer before a call is dropped.
#[tokio::test]
async fn calls_that_are_cancelled_or_meet_the_shutdown_log_no_trouble() {
    let warnings = Warnings::default();
    let _subscribed = tracing::subscriber::set_default(warnings.clone());
    let mut quorum = Quorum::formed(1..=1).await;
    let member = Arc::clone(quorum.consensus(1));
    let allocate = || member.propose(Command::AllocateIds { count: 1 }, soon());

    assert!(member.core.vote_and_membership().now_or_never().is_none());
    assert!(allocate().now_or_never().is_none());
    quorum.allocate().await;

    let mut in_progress = Box::pin(allocate());
    assert!((&mut in_progress).now_or_never().is_none());
    quorum.stop(1).await;
    assert!(matches!(in_progress.await, Ok(Response::Ids { .. })));
    assert!(matches!(allocate().await, Err(ProposeError::Stopped)));
    assert_eq!(*warnings.0.lock(), Vec::<String>::new());

    // The same collector does see openraft's complaint about a call that bypasses the order.
    assert!(member.core.raft.with_raft_state(|_| ()).await.is_err());
    assert!(!warnings.0.lock().is_empty());
}

/// The old leader runs on, so no lease ends and only the handover can replace it.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_hands_over_while_the_followers_grant_it_a_lease() {
    for members in [3, 4, 5] {
        let quorum = Quorum::formed(1..=members).await;
        let (old, deadline) = (quorum.leader().await, soon());
        let leader = quorum.consensus(old);
        // A member also grants itself a lease, after its election.
        while leader.core.raft.metrics().borrow().vote.leader_id.node_id.get() == old {
            assert!(tokio::time::Instant::now() < deadline, "another member is elected");
            if leader.core.raft.metrics().borrow().current_leader.is_some() {
                leader.hand_over(leader.voters()).await;
            }
            super::harness::pause().await;
        }
        quorum.allocate().await;
        quorum.shutdown().await;
    }
}

/// The successor has the lowest id, so in one term it would lose against the other candidate that a majority needs.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_of_five_hands_over_to_one_chosen_member() {
    let (quorum, deadline) = (Quorum::formed(1..=5).await, soon());
    let chosen = if quorum.leader().await == 1 { 2 } else { 1 };
    loop {
        let leader = quorum.leader().await;
        if leader == chosen {
            break quorum.shutdown().await;
        }
        assert!(tokio::time::Instant::now() < deadline, "member {chosen} is elected");
        let leader = quorum.consensus(leader);
        // A new leader refuses its vote for the time of a lease.
        let elected_at = leader.core.raft.with_raft_state(|it| it.vote_last_modified()).await;
        if elected_at
            .unwrap()
            .is_some_and(|at| at.elapsed() > leader.core.tuning.election_timeout_max)
        {
            leader.hand_over([chosen.into()].into()).await;
        }
        super::harness::pause().await;
    }
}
