//! Executes the steps of transactions on the leader of a range.
//!
//! A step reads the records of its keys, decides, and writes through Raft. Meanwhile other requests want the same keys,
//! and this replica may have lost its leadership without knowing it. So a step that may write takes this way:
//!
//! 1. **Latch** all its keys at once.
//! 2. **Evaluate** the step, from the leader's memory if possible, and otherwise on a local snapshot.
//! 3. **Fetch a timestamp**, if the step needs one for new intents or versions.
//! 4. **Propose** the mutations, or **answer** directly if there are none, as for a refused or repeated step.
//!
//! Invariants (`docs/internals/transactions.md` has those of the whole protocol):
//!
//! - The latch is held from the evaluation until the proposal is settled, so the step's checks still hold when its
//!   mutations are applied.
//! - An answer without a proposal comes from a state that the lease or a ReadIndex round has confirmed. A replaced
//!   leader could otherwise find a transaction's intent and report "prewritten", although the new leader has rolled the
//!   transaction back. A proposal needs no such confirmation, because a replaced leader cannot commit it.
//! - A step holds no latch while it waits for an intent, because removing that intent needs the same latch.
//!
//! A foreign intent usually fails a step with `KeyLocked`, and the gateway checks the status of the intent's
//! transaction. Two kinds of steps wait on the node first:
//!
//! - `Acquire` queues for the key in order of arrival. Such waits can form cycles, so they are reported to the deadlock
//!   detector. A wait may span several calls, which hand the queue position on to each other.
//! - A one-phase commit, or a prewrite with `waits_for_older`, waits briefly and only for older transactions, so these
//!   waits form no cycle.

use super::evaluate::{Evaluation, StepDecision};
use super::from_memory::record_proposal;
use super::resolutions::execute_resolutions;
use super::status_checks::StatusChecks;
use super::step::{StepResult, TransactionStep};
use crate::execution::deadlock::{WaitForEdges, queue_vertex};
use crate::execution::error::{KEYS_AWAITED, RequestError};
use crate::execution::latch::{Mode, Scope};
use crate::execution::read::{LocalRead, RangeSnapshot, Reader, confirm_lease, needs_confirmation};
use crate::execution::state::{HANDOVER_TIME, WaitGuard, WaitKind};
use crate::execution::target::Target;
use crate::execution::write_path::{Latched, PROPOSAL_TIMED_OUT, Proposal, Timestamped};
use bytes::Bytes;
use futures::FutureExt as _;
use rangedb_host::{boxed, fault_point};
use rangedb_mvcc::Mutation;
use rangedb_mvcc::txn::{PrimaryStatusQuery, load_intent};
use rangedb_types::limits::{AWAITED_AGE_MAX, WaitTime};
use rangedb_types::{Timestamp, planted};
use std::sync::Arc;
use std::time::Duration;
use std::{iter, slice};
use tokio::time::{Instant, timeout_at};

/// How often the head of a queue checks whether a lock or a reservation has expired. The others sleep until their turn.
const HOLDER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// [`HANDOVER_TIME`] behind the head of the queue, where the place delays no others yet.
const QUEUED_HANDOVER_TIME: WaitTime = WaitTime { millis: 1000, round_trips: 22 };

const TOO_MANY_WAITING: RequestError =
    RequestError::Overloaded("too many transactions wait in the range");

/// Executes the steps of transactions.
pub struct TransactionExecutor {
    reader: Arc<Reader>,
    edges: Arc<dyn WaitForEdges>,
    status_checks: StatusChecks,
}

/// Keeps an edge in the wait-for graph until this guard is dropped.
struct WaitForEdgeGuard {
    edges: Arc<dyn WaitForEdges>,
    waiter: Timestamp,
    holder: Timestamp,
}

impl WaitForEdgeGuard {
    fn new(edges: &Arc<dyn WaitForEdges>, waiter: Timestamp, holder: Timestamp) -> Self {
        edges.add(waiter, holder);
        Self { edges: Arc::clone(edges), waiter, holder }
    }
}

impl Drop for WaitForEdgeGuard {
    fn drop(&mut self) {
        self.edges.remove(self.waiter, self.holder);
    }
}

/// Keeps the place and the edges of a finished call for `time`, or until the next call takes the place over.
fn hand_over(waiter: Option<WaitGuard>, edges: Vec<WaitForEdgeGuard>, time: Duration) {
    tokio::spawn(boxed(async move {
        match waiter {
            Some(waiter) => waiter.stay(Instant::now() + time).await,
            None => tokio::time::sleep(time).await,
        }
        drop(edges);
    }));
}

impl TransactionExecutor {
    pub fn new(reader: Arc<Reader>, edges: Arc<dyn WaitForEdges>) -> Arc<Self> {
        Arc::new(Self { reader, edges, status_checks: StatusChecks::default() })
    }

    /// Executes a step whose keys all belong to the target. A proposal is completed even if the caller is dropped.
    pub async fn execute(
        &self,
        target: Target,
        mut step: TransactionStep,
        deadline: Instant,
    ) -> Result<StepResult, RequestError> {
        if let TransactionStep::TryAcquire { writes, has_waiters, .. } = &mut step {
            let first = |key| target.state().waiters.first(WaitKind::Lock, slice::from_ref(key));
            *has_waiters = writes.iter().map(|(key, _)| first(key).is_some()).collect();
        }
        // Rare paths are boxed, because every step would otherwise move a future as large as the largest path.
        if let TransactionStep::Resolutions(steps) = step {
            return Box::pin(execute_resolutions(&self.reader, target, steps, deadline)).await;
        }
        if let TransactionStep::Acquire { .. } = step {
            return Box::pin(self.acquire(target, step, deadline)).await;
        }
        if let TransactionStep::CheckStatus { query, without_intent } = step {
            return Box::pin(self.check_status(target, &query, without_intent, deadline)).await;
        }
        let (scope, state) = (step.scope(), target.state());
        let prewriting = step.prewriting_transaction().map(|it| it.id.start_ts);
        let result =
            self.execute_once(target.clone(), step, deadline).await.inspect_err(|error| {
                state.conflicts.record_refusal(error);
                // A pessimistic lock may have refused the prewrite while its holder waits for this transaction. Keep the
                // wait-for edge until the gateway repeats the step, so that the deadlock detector sees the cycle.
                if let (Some(id), RequestError::KeyLocked { lock, .. }) = (prewriting, error)
                    && lock.pessimistic
                {
                    let edge = WaitForEdgeGuard::new(&self.edges, id, lock.start_ts);
                    hand_over(None, vec![edge], target.limit(HANDOVER_TIME));
                }
            })?;
        if let Some(scope) = scope {
            // The step may have removed intents for which other steps wait.
            state.waiters.wake(&scope);
        }
        Ok(result)
    }

    /// Checks the status of a transaction at its primary. Equal checks share one answer.
    async fn check_status(
        &self,
        target: Target,
        query: &PrimaryStatusQuery,
        without_intent: bool,
        deadline: Instant,
    ) -> Result<StepResult, RequestError> {
        let check = |push_above| async move {
            // The time is fetched before the primary is latched, so that the fetch does not delay the transaction's own
            // steps. A transaction that has expired by `now` is still expired when it is rolled back.
            let now = self.reader.timestamps.get(deadline).await?;
            let state = Arc::clone(target.state());
            let query = PrimaryStatusQuery { now, push_above, ..query.clone() };
            let step = TransactionStep::CheckStatus { query, without_intent };
            let scope = step.scope();
            let result = self.execute_once(target, step, deadline).await?;
            // The check may have rolled back the primary's intent, for which other steps may wait.
            scope.iter().for_each(|scope| state.waiters.wake(scope));
            Ok(result)
        };
        self.status_checks.join(query, without_intent, deadline, check).await
    }

    /// Places pessimistic intents. Waits while other transactions hold the keys.
    // tidy: long because every outcome of an attempt decides what becomes of the place in the queue.
    async fn acquire(
        &self,
        mut target: Target,
        step: TransactionStep,
        deadline: Instant,
    ) -> Result<StepResult, RequestError> {
        let Some((id, mut key)) = step.acquiring_transaction() else {
            unreachable!("the caller passes only `Acquire`")
        };
        let state = Arc::clone(target.state());
        let join = |key: &Bytes| {
            state.waiters.join(WaitKind::Lock, id, slice::from_ref(key)).ok_or(TOO_MANY_WAITING)
        };
        let waits_end = target.wait_until(deadline);
        let mut waiter = self.join_earlier_locks(&target, &key, id, deadline).await?;
        loop {
            let found = match waiter.as_ref().and_then(WaitGuard::ahead) {
                Some(_) => None,
                None => match self.execute_once(target.clone(), step.clone(), deadline).await {
                    Err(RequestError::KeyLocked { key: locked, lock }) => {
                        if waiter.is_none() || locked != key {
                            // The key may be released before the transaction has joined, so it tries again first.
                            (waiter, key) = (Some(join(&locked)?), locked);
                            continue;
                        }
                        state.conflicts.record(&key);
                        Some(lock)
                    }
                    Err(RequestError::Reserved) if waiter.is_none() => {
                        waiter = Some(join(&key)?);
                        continue;
                    }
                    Err(RequestError::Reserved) => None,
                    Err(error) if Instant::now() >= waits_end => {
                        // The lock may still be placed. At the end of the queue, the next call would then wait for
                        // transactions that wait for it, which looks like a deadlock.
                        hand_over(waiter, Vec::new(), target.limit(HANDOVER_TIME));
                        return Err(error);
                    }
                    Ok(StepResult::Acquired { keys, version, .. }) if waiter.is_some() => {
                        return Ok(StepResult::Acquired {
                            keys,
                            version,
                            untouched_since: version,
                        });
                    }
                    result => return result.inspect_err(|it| state.conflicts.record_refusal(it)),
                },
            };
            let place = waiter.as_ref().expect("the transaction has joined");
            let (is_head, seen) = (found.is_some(), self.reader.timestamps.latest_seen());
            let is_expired = found.as_ref().is_some_and(|lock| lock.expires_at() < seen);
            let edges = self.add_edges(&target, &key, id, found.as_ref().map(|lock| lock.start_ts));
            place.holder(&key, found);
            if !is_expired {
                let check_at = waits_end.min(Instant::now() + HOLDER_CHECK_INTERVAL);
                place.wait(if place.ahead().is_none() { check_at } else { waits_end }).await;
            }
            if let Some(cycle) = place.deadlock() {
                return Err(RequestError::Deadlock { cycle });
            }
            if is_expired || Instant::now() >= waits_end || !place.is_queued() {
                // The gateway repeats the step. For the head, it first checks the status of the holder.
                let holder = place.holder(&key, None).filter(|lock| lock.start_ts != id);
                let time = if is_head { HANDOVER_TIME } else { QUEUED_HANDOVER_TIME };
                hand_over(waiter, if is_head { edges } else { Vec::new() }, target.limit(time));
                return Err(match holder {
                    Some(lock) if is_head => RequestError::KeyLocked { key, lock },
                    Some(lock) => RequestError::Queued { key, lock },
                    None => KEYS_AWAITED,
                });
            }
            target.refresh()?;
        }
    }

    /// Adds the edge from a waiter to the queue of its key. The head of the queue also adds the one to the `holder`.
    fn add_edges(
        &self,
        target: &Target,
        key: &[u8],
        waiter: Timestamp,
        holder: Option<Timestamp>,
    ) -> Vec<WaitForEdgeGuard> {
        let queue = queue_vertex(target.replica().replica_id(), key);
        let edges = iter::once((waiter, queue)).chain(holder.map(|holder| (queue, holder)));
        edges.map(|(from, to)| WaitForEdgeGuard::new(&self.edges, from, to)).collect()
    }

    /// Joins the queue of a key, if there is one and the transaction does not hold the key already.
    async fn join_earlier_locks(
        &self,
        target: &Target,
        key: &Bytes,
        id: Timestamp,
        deadline: Instant,
    ) -> Result<Option<WaitGuard>, RequestError> {
        let (waiters, keys) = (&target.state().waiters, [key.clone()]);
        if waiters.first(WaitKind::Lock, &keys).is_none() {
            return Ok(None);
        }
        // The place is taken over before the check, because the previous call may be about to get the lock.
        let waiter = waiters.join(WaitKind::Lock, id, &keys);
        let load = move |view: &RangeSnapshot| load_intent(&*view.snapshot, &keys[0]);
        // The leadership need not be confirmed, because the result only decides whether the call queues first.
        let intent = match self.reader.read_local(target, deadline, load).await {
            Ok(read) => read.value?,
            Err(error) => {
                hand_over(waiter, Vec::new(), target.limit(HANDOVER_TIME));
                return Err(error);
            }
        };
        let must_queue = intent.is_none_or(|lock| lock.start_ts != id);
        must_queue.then(|| waiter.ok_or(TOO_MANY_WAITING)).transpose()
    }

    async fn execute_once(
        &self,
        mut target: Target,
        step: TransactionStep,
        deadline: Instant,
    ) -> Result<StepResult, RequestError> {
        if let TransactionStep::Resolve { final_outcome, .. } = &step
            && final_outcome.commit_ts.is_some()
        {
            // A committed transaction places no more intents. If none is left in the span, as is usual, the step can
            // answer without a latch.
            let evaluation = self.evaluate_confirmed(&target, step.clone(), deadline);
            if let Evaluation::Ready { mutations, result, .. } = Box::pin(evaluation).await?
                && mutations.is_empty()
            {
                return Ok(result);
            }
        }
        if let TransactionStep::CheckReads { commit_ts: version, .. }
        | TransactionStep::CheckIntents { version, .. } = step
        {
            // Later writes get timestamps above `version`. Earlier ones are applied, or visible as intents.
            Box::pin(self.reader.await_writes(&target, version, deadline)).await?;
            // These checks propose nothing, so the lease or a ReadIndex round must prove that this replica still leads.
            return match Box::pin(self.evaluate_confirmed(&target, step, deadline)).await? {
                Evaluation::Ready { result, .. } => Ok(result),
                _ => unreachable!("a check of reads writes nothing"),
            };
        }
        if fault_point!(refuse "a step is refused for overload") {
            return Err(TOO_MANY_WAITING);
        }
        let (latched, from_memory) = self.latch(&mut target, &step, deadline).await?;
        step.check_precedence(&target)?;
        self.execute_latched(latched, &step, from_memory, deadline).await
    }

    /// Latches the keys of a step, and evaluates it from memory if that is possible.
    async fn latch(
        &self,
        target: &mut Target,
        step: &TransactionStep,
        deadline: Instant,
    ) -> Result<(Latched, Option<Evaluation>), RequestError> {
        let scope = step.scope().expect("a step that writes has a scope");
        let deadline = target.wait_until(deadline);
        if step.is_blind_commit() {
            let latch = target.state().latches.enqueue(scope.clone(), Mode::Shared)?;
            let latched = Latched::wait(target, latch, deadline).await?;
            if let Some(evaluation) = step.evaluate_from_memory(&self.reader, target, &scope) {
                return Ok((latched, Some(evaluation)));
            }
        }
        let latched = acquire_latch(target, step, &scope, deadline).await?;
        Ok((latched, step.evaluate_from_memory(&self.reader, target, &scope)))
    }

    /// Proposes or answers a step. Without an evaluation from memory, it reads a snapshot.
    async fn execute_latched(
        &self,
        latched: Latched,
        step: &TransactionStep,
        mut from_memory: Option<Evaluation>,
        deadline: Instant,
    ) -> Result<StepResult, RequestError> {
        let target = latched.target();
        let (mut must_confirm, mut is_closed) = (false, false);
        loop {
            // An evaluation from memory needs no confirmation: it leads to a proposal unless a write guard refuses it.
            let is_confirmed = must_confirm || from_memory.is_some();
            let LocalRead { value: evaluation, is_leased } = match from_memory.take() {
                Some(evaluation) => LocalRead { value: Ok(evaluation), is_leased: false },
                None => Box::pin(self.evaluate(target, step, must_confirm, deadline)).await?,
            };
            let (decision, timestamped) = self.decide(&latched, step, evaluation, deadline).await?;
            let answer = match decision {
                StepDecision::Answer(answer) => answer,
                StepDecision::Propose { mutations, version, result } => {
                    propose(step, latched, timestamped, mutations, version, deadline).await?;
                    return Ok(result);
                }
            };
            let is_confirmed = is_confirmed || planted!("woken-leader");
            if !is_confirmed && !is_leased {
                must_confirm = true;
                continue;
            }
            let undecided = answer.as_ref().ok().and_then(|result| step.undecided_read(result));
            let Some(read_ts) = undecided.filter(|_| !is_closed) else {
                drop(timestamped);
                if !is_confirmed && needs_confirmation(&answer) {
                    latched.release_and_confirm(deadline).await?;
                }
                return answer;
            };
            Box::pin(self.reader.await_writes(target, read_ts, deadline)).await?;
            is_closed = true;
        }
    }

    /// Turns an evaluation into an answer or a proposal, after fetching a timestamp if the step needs one.
    async fn decide(
        &self,
        latched: &Latched,
        step: &TransactionStep,
        evaluation: Result<Evaluation, RequestError>,
        deadline: Instant,
    ) -> Result<(StepDecision, Option<Timestamped>), RequestError> {
        let (target, oracle) = (latched.target(), &*self.reader.timestamps);
        let evaluation =
            match evaluation.map_err(|it| step.refusal(it, &target.state().write_guards)) {
                Ok(evaluation) if evaluation.needs_timestamp() => evaluation,
                other => return Ok((step.decide(other, Timestamp::ZERO), None)),
            };
        let timestamped = match latched.timestamp(oracle, &(step, &evaluation), deadline).await {
            // A guard's refusal needs a confirmed state like any answer: the latest state may show that the step was
            // already applied, and guards let repetitions pass.
            Err(error) if error.is_guarded() => {
                return Ok((StepDecision::Answer(Err(error)), None));
            }
            timestamped => timestamped?,
        };
        target.state().recent_transactions.init_floor(target.leadership, timestamped.version());
        Ok((step.decide(Ok(evaluation), timestamped.version()), Some(timestamped)))
    }

    /// Evaluates a latched step on a snapshot. Without a lease, a ReadIndex round confirms the leadership only if
    /// `must_confirm` is set.
    async fn evaluate(
        &self,
        target: &Target,
        step: &TransactionStep,
        must_confirm: bool,
        deadline: Instant,
    ) -> Result<LocalRead<Result<Evaluation, RequestError>>, RequestError> {
        let step = step.clone();
        let evaluate = move |view: &RangeSnapshot| step.evaluate(view);
        if !must_confirm {
            self.reader.load_intents(target, deadline).await;
            return self.reader.read_local(target, deadline, evaluate).await;
        }
        let read = move |view: &RangeSnapshot| Ok(evaluate(view));
        let value = self.reader.read_confirmed(target, deadline, read).await?;
        Ok(LocalRead { value, is_leased: true })
    }

    /// Evaluates the step on the latest snapshot. The leadership is confirmed unless the step has mutations.
    async fn evaluate_confirmed(
        &self,
        target: &Target,
        step: TransactionStep,
        deadline: Instant,
    ) -> Result<Evaluation, RequestError> {
        let leader = target.clone();
        let evaluate =
            move |view: &RangeSnapshot| Ok(step.evaluate_with_log(view, leader.replica()));
        let evaluation = self.reader.read_leased(target, deadline, evaluate).await?;
        let proposes =
            matches!(&evaluation, Ok(Evaluation::Ready { mutations, .. }) if !mutations.is_empty());
        if !proposes && needs_confirmation(&evaluation) {
            confirm_lease(target, deadline).await?;
        }
        evaluation
    }
}

/// Proposes the mutations of a step, and waits for the outcome. `version` is only used if `timestamped` is `None`.
async fn propose(
    step: &TransactionStep,
    latched: Latched,
    timestamped: Option<Timestamped>,
    mutations: Vec<Mutation>,
    version: Timestamp,
    deadline: Instant,
) -> Result<(), RequestError> {
    fault_point!(task "before a step is proposed");
    record_proposal(latched.target(), &mutations);
    if let (TransactionStep::DeleteSpan { identity, .. }, Some(at)) = (step, &timestamped) {
        // A gateway with other routes may send a copy of the deletion as a single write.
        latched.target().state().recent_requests.add(identity.request_id, at.version());
    }
    let proposal = match timestamped {
        Some(timestamped) => Proposal::new(latched, timestamped, mutations)?,
        None => Proposal::without_timestamp(latched, mutations, version)?,
    };
    let proposed = match step {
        TransactionStep::OnePhaseCommit { .. } => proposal.send_until_committed().left_future(),
        _ => proposal.send().right_future(),
    };
    match timeout_at(deadline, proposed).await.map_err(|_| PROPOSAL_TIMED_OUT)? {
        Err(RequestError::OutcomeUnknown(_)) if planted!("woken-leader") => Ok(()),
        outcome => outcome.map(drop),
    }
}

/// Latches the written keys of a step exclusively, after any wait for older transactions.
async fn acquire_latch(
    target: &mut Target,
    step: &TransactionStep,
    scope: &Scope,
    deadline: Instant,
) -> Result<Latched, RequestError> {
    let mut waiting: Option<WaitGuard> = None;
    loop {
        let latches = &target.state().latches;
        let latch = match step.latch_parts() {
            Some(parts) => latches.enqueue_all(parts),
            None => latches.enqueue(scope.clone(), Mode::Exclusive),
        };
        let latched = Latched::wait(target, latch?, deadline).await?;
        let Some((id, until)) = wait_for_older(target, step, scope.listed(), deadline) else {
            // Dropping `waiting` wakes the next commits of these keys, which then queue behind this latch.
            return Ok(latched);
        };
        // The step also queues on its free keys. Otherwise a younger commit could place an intent there meanwhile, to
        // which this one would have to yield.
        let waiters = &target.state().waiters;
        waiting = waiting.or_else(|| waiters.join(WaitKind::Commit, id, scope.listed()));
        let Some(waiter) = &waiting else { return Ok(latched) };
        // The latch is released during the wait, because resolving the awaited intent needs it.
        drop(latched);
        waiter.wait(until).await;
    }
}

/// Decides whether a step waits for an older transaction that has a recent intent on its keys or is queued for them. If
/// so, returns the id of the step's own transaction, and when to check again at the latest.
fn wait_for_older(
    target: &Target,
    step: &TransactionStep,
    keys: &[Bytes],
    deadline: Instant,
) -> Option<(Timestamp, Instant)> {
    let (TransactionStep::Prewrite { transaction, waits_for_older: true, .. }
    | TransactionStep::OnePhaseCommit { transaction, .. }) = step
    else {
        return None;
    };
    let (state, id) = (target.state(), transaction.id.start_ts);
    let age = if state.waiters.first(WaitKind::Commit, keys).is_some_and(|it| it < id) {
        Duration::ZERO
    } else {
        state.intents.age(target.leadership, keys, |it| it.start_ts < id && !it.pessimistic)?
    };
    let (now, wait) = (Instant::now(), target.limit(AWAITED_AGE_MAX).saturating_sub(age));
    let until = deadline.min(now + wait);
    (now < until).then_some((id, until))
}
