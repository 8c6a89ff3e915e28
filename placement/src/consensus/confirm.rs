//! Confirms leadership in quorum rounds that all waiting callers share, and keeps the lease that they give.
//!
//! Invariants: a round counts only for callers that waited before it began. It is recorded in the lease before they
//! are answered. It renews the lease only if feature level 2 was active when it began: leaders of releases without that
//! level do not wait for leases.

use super::core::Core;
use super::error::LeadershipError;
use super::leadership::Term;
use super::lease::Lease;
use super::lease_keeper::LeaseKeeper;
use super::metrics::ROUNDS;
use super::types::Vote;
use super::vote_check::{VoteCheck, VoteChecker};
use openraft::error::{CheckIsLeaderError, RaftError};
use parking_lot::Mutex;
use rangedb_host::SystemClock;
use rangedb_types::{FeatureLevel, MonotonicClock as _};
use std::sync::Arc;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

/// Maximum number of callers that one round serves. Further ones wait for a place in the queue.
const CALLERS_MAX: usize = 4_096;

/// `None` asks for a round that only renews the lease.
type Caller = Option<oneshot::Sender<Result<Term, LeadershipError>>>;

pub(super) struct Confirmer {
    callers: mpsc::Sender<Caller>,
    lease: Arc<Mutex<Lease>>,
    start_keeper: Arc<Notify>,
    clock: SystemClock,
}

impl Confirmer {
    /// The confirmer, and the task that its owner must run.
    pub(super) fn new(core: Arc<Core>) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (callers, queue) = mpsc::channel(CALLERS_MAX);
        let (lease, clock) = (Arc::<Mutex<Lease>>::default(), SystemClock::new());
        let checker = VoteChecker::new(Arc::clone(&core));
        let rounds = Rounds { checker, verified: None, lease: Arc::clone(&lease), clock };
        let keeper = LeaseKeeper {
            core: Arc::clone(&core),
            lease: Arc::clone(&lease),
            start: Arc::default(),
            clock,
        };
        let confirmer = Self { callers, lease, start_keeper: Arc::clone(&keeper.start), clock };
        (confirmer, async move {
            tokio::join!(run(core, rounds, queue), keeper.run());
        })
    }

    /// The term of the lease, if it holds now. Starts the round that renews it when that is due.
    pub(super) fn leased_term(&self) -> Option<Term> {
        let mut lease = self.lease.lock();
        let now = self.clock.now();
        if lease.record_request(now) {
            self.start_keeper.notify_one();
        }
        let term = lease.valid_term(now)?;
        if lease.take_renewal(now) {
            // The callers in a full queue cause a round, too.
            let _full = self.callers.try_send(None);
        }
        Some(term)
    }

    /// Waits until the leases of all leaders before the last confirmed term have ended.
    pub(super) async fn outwait_leases(&self, deadline: Instant) -> Result<(), LeadershipError> {
        loop {
            let left = self.lease.lock().wait_left(self.clock.now());
            if left.is_zero() {
                return Ok(());
            }
            let waited = tokio::time::timeout_at(deadline, tokio::time::sleep(left)).await;
            waited.map_err(|_| LeadershipError::Timeout)?;
        }
    }

    /// Confirms that this member leads at some moment after the call, and that it has applied everything that any
    /// caller received as an answer before the call. Returns the term in which it leads.
    pub(super) async fn confirm(&self, deadline: Instant) -> Result<Term, LeadershipError> {
        loop {
            let (caller, result) = oneshot::channel();
            let round = async {
                self.callers.send(Some(caller)).await.map_err(|_| LeadershipError::Stopped)?;
                result.await.unwrap_or(Err(LeadershipError::Stopped))
            };
            match tokio::time::timeout_at(deadline, round).await {
                // A message of the round was lost or late, and there is time for another round.
                Ok(Err(LeadershipError::Timeout)) if Instant::now() < deadline => {}
                Ok(result) => return result,
                Err(_) => return Err(LeadershipError::Timeout),
            }
        }
    }
}

async fn run(core: Arc<Core>, mut rounds: Rounds, mut queue: mpsc::Receiver<Caller>) {
    let mut callers: Vec<Caller> = Vec::new();
    while queue.recv_many(&mut callers, CALLERS_MAX).await > 0 {
        callers.retain(|caller| caller.as_ref().is_none_or(|caller| !caller.is_closed()));
        if callers.is_empty() {
            continue;
        }
        ROUNDS.inc();
        let limit = core.tuning.election_timeout_max + core.disk_delay();
        let result = tokio::time::timeout(limit, rounds.next(&core)).await;
        let result = result.unwrap_or(Err(LeadershipError::Timeout));
        if result == Err(LeadershipError::Timeout) {
            // Members that did not answer are unlikely to answer immediately.
            tokio::time::sleep(core.tuning.heartbeat / 10).await;
        }
        for caller in callers.drain(..).flatten() {
            // The caller may have timed out; the send error is ignored.
            let _timed_out = caller.send(result.clone());
        }
    }
}

struct Rounds {
    checker: VoteChecker,
    /// The vote under which openraft's own round succeeded: everything of earlier terms is applied here.
    verified: Option<Vote>,
    lease: Arc<Mutex<Lease>>,
    clock: SystemClock,
}

impl Rounds {
    /// Runs one quorum round, and records it in the lease.
    async fn next(&mut self, core: &Core) -> Result<Term, LeadershipError> {
        let may_lease = core.own.levels().is_active(FeatureLevel::SECOND);
        let began = self.clock.now();
        let term = self.ask_quorum(core).await?;
        let mut lease = self.lease.lock();
        lease.record_round(term, self.clock.now());
        if may_lease {
            lease.renew(term, began, self.clock.now());
        }
        Ok(term)
    }

    /// The first round under a vote is openraft's, which also ensures that everything of earlier terms is applied here.
    /// Everything answered in this term was applied here before, so later rounds only check that no other leader was
    /// elected.
    async fn ask_quorum(&mut self, core: &Core) -> Result<Term, LeadershipError> {
        let (vote, membership) = core.leading_vote_and_membership().await?;
        if self.verified != Some(vote) {
            linearizable_round(core, vote).await?;
            self.verified = Some(vote);
            return Ok(Term(vote.leader_id.term));
        }
        let deadline = Instant::now() + core.tuning.heartbeat;
        match self.checker.check(&vote, membership.membership(), deadline).await {
            VoteCheck::Confirmed => Ok(Term(vote.leader_id.term)),
            // The next round is openraft's again, which also detects another leader.
            VoteCheck::Unconfirmed => {
                self.verified = None;
                Err(LeadershipError::Timeout)
            }
        }
    }
}

fn not_leader(core: &Core) -> LeadershipError {
    LeadershipError::NotLeader { address: core.leader_address() }
}

/// Runs openraft's own round. Votes never go back: if the vote is the same before and after the round, the round
/// succeeded under it.
async fn linearizable_round(core: &Core, before: Vote) -> Result<(), LeadershipError> {
    match core.raft.ensure_linearizable().await {
        Ok(_) => {}
        Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_))) => {
            return Err(LeadershipError::Timeout);
        }
        Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(_))) => {
            return Err(not_leader(core));
        }
        Err(RaftError::Fatal(_)) => return Err(LeadershipError::Stopped),
    }
    if core.leading_vote_and_membership().await?.0 == before {
        Ok(())
    } else {
        Err(not_leader(core))
    }
}
