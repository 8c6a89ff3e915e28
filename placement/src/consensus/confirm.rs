//! Confirms leadership in quorum rounds that all waiting callers share, and keeps the lease that they give.
//!
//! A near quorum has one round at a time. Those of a distant one overlap: otherwise a caller would wait for two, and the
//! lease would have gaps.
//!
//! Invariants: a round counts only for callers that waited before it began. It is recorded in the lease before they
//! are answered. No round ends while the state is below the floor of feature levels.

use super::core::Core;
use super::error::LeadershipError;
use super::leadership::Term;
use super::lease::{LEASE_LENGTH_MAX, Lease, ROUND_INTERVAL};
use super::lease_length;
use super::metrics::ROUNDS;
use super::types::Vote;
use super::vote_check::VoteChecker;
use crate::state::State;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use rangedb_host::SystemClock;
use rangedb_types::{MonotonicClock as _, planted};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

/// Maximum number of callers that one round serves. Further ones wait for a place in the queue.
const CALLERS_MAX: usize = 4_096;
/// How long callers wait for a running round to end before another one begins for them.
const OVERLAP_AFTER: Duration = Duration::from_millis(5);
/// Maximum number of rounds at a time.
const ROUNDS_MAX: usize = 128;

/// `None` asks for a round that only renews the lease.
type Caller = Option<oneshot::Sender<Result<Term, LeadershipError>>>;

pub(super) struct Confirmer {
    callers: mpsc::Sender<Caller>,
    lease: Arc<Mutex<Lease>>,
    clock: SystemClock,
}

impl Confirmer {
    /// The confirmer, and the task that its owner must run.
    pub(super) fn new(core: Arc<Core>) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (callers, queue) = mpsc::channel(CALLERS_MAX);
        let (lease, clock) = (Arc::<Mutex<Lease>>::default(), SystemClock::new());
        let checker = VoteChecker::new(Arc::clone(&core));
        let rounds =
            Rounds { core, checker, applied: Mutex::default(), lease: Arc::clone(&lease), clock };
        (Self { callers, lease, clock }, async move {
            tokio::join!(rounds.run(queue), lease_length::run(&rounds.core, &rounds.lease, clock));
        })
    }

    /// The term of the lease, if it holds now. Starts the round that renews it when that is due.
    pub(super) fn leased_term(&self) -> Option<Term> {
        let mut lease = self.lease.lock();
        let now = self.clock.now();
        let term = lease.valid_term(now);
        if lease.record_request(now) || (term.is_some() && lease.take_renewal(now)) {
            // The callers in a full queue cause a round, too.
            let _full = self.callers.try_send(None);
        }
        term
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

/// A lease is wrong if the clock of its machine stops. That does no harm where no other member can be elected.
pub(super) fn uses_lease(core: &Core) -> bool {
    let is_sole_voter = || {
        let metrics = core.raft.server_metrics();
        let membership = &metrics.borrow().membership_config;
        let mut voters = membership.membership().get_joint_config().iter().flatten();
        voters.all(|id| *id == core.own.id)
    };
    core.shared.lease_reads.load(Ordering::Relaxed)
        || planted!("oracle-trusts-lease")
        || is_sole_voter()
}

struct Rounds {
    core: Arc<Core>,
    checker: VoteChecker,
    /// The vote under which everything of earlier terms is applied here, and the length of their leases.
    applied: Mutex<Option<(Vote, Duration)>>,
    lease: Arc<Mutex<Lease>>,
    clock: SystemClock,
}

impl Rounds {
    async fn run(&self, mut queue: mpsc::Receiver<Caller>) {
        let (mut running, mut began) = (FuturesUnordered::new(), Instant::now());
        loop {
            let is_kept = self.lease.lock().is_kept(self.clock.now());
            let next = began + OVERLAP_AFTER;
            let renew_at = began + ROUND_INTERVAL + self.lease.lock().spare_time();
            let is_renewal_due = renew_at <= Instant::now();
            let (is_due, has_room) = (next <= Instant::now(), running.len() < ROUNDS_MAX);
            let may_begin = running.is_empty() || (is_due && has_room);
            let mut callers: Vec<Caller> = Vec::new();
            tokio::select! {
                biased;
                Some(()) = running.next() => {}
                count = queue.recv_many(&mut callers, CALLERS_MAX), if may_begin => if count == 0 { return },
                () = std::future::ready(()), if is_kept && is_renewal_due && has_room => callers.push(None),
                () = sleep_until(next), if !is_due && !may_begin => {}
                () = sleep_until(renew_at), if is_kept && !is_renewal_due => {}
            }
            callers.retain(|caller| caller.as_ref().is_none_or(|caller| !caller.is_closed()));
            if !callers.is_empty() {
                began = Instant::now();
                running.push(self.serve(callers));
            }
        }
    }

    async fn serve(&self, callers: Vec<Caller>) {
        ROUNDS.inc();
        let limit = self.core.tuning.election_timeout_max + self.core.disk_delay();
        let result = tokio::time::timeout(limit, self.ask_quorum()).await;
        let result = result.unwrap_or(Err(LeadershipError::Timeout));
        if result.as_ref().is_err_and(|error| *error != LeadershipError::Timeout) {
            self.lease.lock().stop_keeping();
        }
        for caller in callers.into_iter().flatten() {
            // The caller may have timed out; the send error is ignored.
            let _timed_out = caller.send(result.clone());
        }
    }

    /// Runs one quorum round, and records it in the lease. Everything that was answered in this term was applied here
    /// before, so only earlier terms are waited for.
    async fn ask_quorum(&self) -> Result<Term, LeadershipError> {
        let core = &self.core;
        let began = self.clock.now();
        let (vote, membership) = core.leading_vote_and_membership().await?;
        self.checker.check(&vote, membership.membership()).await?;
        let stored = self.apply_earlier_terms(vote).await?;
        // Votes never go back, so this member has had this one throughout, and no round of a later term has ended.
        if !core.newest_vote.is(&vote) {
            return Err(LeadershipError::NotLeader);
        }
        let is_lease_used = uses_lease(core);
        let (mut lease, term) = (self.lease.lock(), Term(vote.leader_id.term));
        lease.record_round(term, stored, self.clock.now());
        if is_lease_used {
            lease.set_busy_percent(rangedb_host::busy_percent());
            lease.renew(term, began, self.clock.now());
        } else {
            lease.record_unused_round();
        }
        Ok(term)
    }

    /// Waits until everything of earlier terms is applied, and the state has reached the floor. Returns the length
    /// of their leases.
    async fn apply_earlier_terms(&self, vote: Vote) -> Result<Duration, LeadershipError> {
        let known = *self.applied.lock();
        if let Some((_, length)) = known.filter(|(applied, _)| *applied == vote) {
            return Ok(length);
        }
        self.core.wait_for_first_entry(vote).await?;
        let mut revisions = self.core.shared.revisions();
        while self.core.shared.read(State::is_below_floor) {
            revisions.changed().await.map_err(|_| LeadershipError::Stopped)?;
        }
        let length = self.core.shared.read(earlier_lease_length);
        *self.applied.lock() = Some((vote, length));
        Ok(length)
    }
}

/// A recovered state may be older than the last change of the length.
fn earlier_lease_length(state: &State) -> Duration {
    if state.generation().awaits_survey { LEASE_LENGTH_MAX } else { state.stored_lease().length() }
}
