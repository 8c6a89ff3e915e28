//! Commits a transaction with the cheapest of three protocols (`docs/internals/transactions.md`).
//!
//! The writes must appear atomically, although each range has its own Raft log and the gateway may crash at any time.
//! So each protocol has one commit point, which any gateway can verify starting from the primary, the smallest key.
//!
//! 1. **One phase**, if all keys lie in one range and fit into one request. The leader checks them and writes their
//!    versions in one Raft entry, without intents.
//! 2. **Async commit**, if the writes are few and no reads have to be checked. All ranges prewrite their intents at
//!    once, and the primary's intent lists the other keys. The transaction is committed when the last intent is
//!    durable, at the greatest `min_commit_ts` of its intents.
//! 3. **Two phases** otherwise. The ranges prewrite, and the gateway fetches the commit timestamp and checks the reads
//!    at it. The transaction is committed when the primary has its version.
//!
//! A pessimistic transaction already holds its intents. It takes one phase or two, and its prewrites fill them.
//! A transaction that deletes spans always takes two.
//!
//! The client is answered at the commit point, and `resolution` turns the remaining intents into versions afterwards.
//! After a failure, `settlement` first makes sure that the transaction has not committed. Before that, `quota`
//! repeats a commit that a full key space has refused although the commit does not grow it.
//!
//! Invariants: if the step that would commit the transaction has an unknown outcome, so has the call, unless the
//! primary decides it; the primary of a committed transaction gets its version no later than any other key.
//!
//! Example: `a` and `z` lie in two ranges, which prewrite them with a `min_commit_ts` of 12 and 15. An async commit is
//! now committed at 15. If the gateway crashes, a reader that meets either intent finds both, and computes 15 too.
//! A two-phase commit is still pending at this point. After the same crash, it is rolled back once its intents expire.

mod deletion;
mod plan;
mod quota;
mod resolution;
mod settlement;

pub use plan::{CommitPlan, StepContent, StepHooks};

use super::commit_window::CommitWindow;
use super::loser::Loser;
use super::range_batches::{first_batch, for_each_batch, for_each_range, is_large};
use super::restarts::Setback;
use super::steps::{commit_primary, execute_at, execute_step, undecided};
use super::write::Write;
use crate::dispatch::{Dispatcher, KeyBound, StepError, TransactionStep};
use crate::errors::Failure;
use bytes::Bytes;
use futures::future::BoxFuture;
use plan::HeldLocks;
use rangedb_host::{boxed, fault_point};
use rangedb_proto::internal::v1::transaction_step::{self, Kind, LockedSpan};
use rangedb_service::Budget;
use rangedb_types::{Span, Timestamp, planted};
use resolution::CommitState;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// Maximum number of keys in an async commit, whose primary lists all others.
pub const ASYNC_KEYS_MAX: usize = 256;
/// Maximum number of locked keys that are committed in one phase.
const ONE_PHASE_LOCKS_MAX: u32 = 256;
/// Lifetime of intents that are not renewed, in the oracle's time.
const INTENT_LIFETIME: Duration = Duration::from_secs(3);
/// Time limit for resolving intents in the background. Intents that remain are resolved by the operations that
/// encounter them.
pub(super) const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes one attempt to commit. After `Unknown` the writes may have been committed; after any other failure they were
/// not.
pub fn commit(
    dispatcher: &Arc<Dispatcher>,
    plan: CommitPlan,
    budget: Budget,
) -> BoxFuture<'_, Result<Timestamp, Setback>> {
    Box::pin(async move {
        let committer = Committer { dispatcher: Arc::clone(dispatcher), plan, budget };
        let mut state = CommitState::NothingPrewritten;
        let result = match committer.run(&mut state).await {
            Err(failure) => Box::pin(committer.recover(failure, &mut state)).await,
            committed => committed,
        };
        committer.resolve_in_background(state, result.as_ref().err());
        let CommitPlan { id, writes, .. } = &committer.plan;
        result.map_err(|failure| Setback {
            loser: Loser::new(dispatcher, id.start_ts, writes, &failure),
            failure,
        })
    })
}

/// The commit of one plan.
#[derive(Clone)]
struct Committer {
    dispatcher: Arc<Dispatcher>,
    plan: CommitPlan,
    budget: Budget,
}

impl Committer {
    /// Chooses the protocol and runs it. Keeps in `state` what is known about the intents.
    async fn run(&self, state: &mut CommitState) -> Result<Timestamp, Failure> {
        let plan = &self.plan;
        debug_assert!(
            plan.writes.is_sorted_by(|one, next| one.key < next.key),
            "the writes are sorted, and their keys distinct"
        );
        if plan.is_expired {
            return Err(Failure::Expired);
        }
        self.check_deletion_level()?;
        // After a merge of ranges, one phase would wait for the intents of an earlier run.
        if matches!(state, CommitState::NothingPrewritten) && self.may_fit_one_request().await? {
            match self.one_phase().await {
                Err(StepError::SeveralRanges) => {}
                done => return Ok(done?),
            }
        }
        *state = CommitState::Undecided;
        // Both are boxed, so that the future of a one-phase commit stays small.
        if self.is_small() && plan.reads.is_none() && !plan.needs_two_phases {
            return Box::pin(self.async_commit(state)).await;
        }
        let version = Box::pin(self.two_phase()).await?;
        *state = CommitState::PrimaryCommitted(version);
        Ok(version)
    }

    async fn may_fit_one_request(&self) -> Result<bool, Failure> {
        let CommitPlan { writes, reads, locks, needs_two_phases, .. } = &self.plan;
        if *needs_two_phases || reads.as_ref().is_some_and(|reads| !reads.fit_in_one_request()) {
            return Ok(false);
        }
        Ok(match locks {
            Some(locks) => locks.state.keys <= ONE_PHASE_LOCKS_MAX,
            None => {
                first_batch(&self.dispatcher, writes, self.budget.deadline).await? == writes.len()
            }
        })
    }

    fn all_writes(&self) -> Vec<usize> {
        (0..self.plan.writes.len()).collect()
    }

    /// True if the intents are still to be placed, and so few that this takes no time in which they would have to be
    /// renewed.
    fn is_small(&self) -> bool {
        let CommitPlan { writes, locks, deletion, .. } = &self.plan;
        locks.is_none()
            && deletion.is_none()
            && writes.len() <= ASYNC_KEYS_MAX
            && !is_large(writes, &self.all_writes())
    }

    /// True if the commit is cheap to repeat, and so waits for older transactions and yields to younger ones. Other
    /// commits do the reverse: see `intent_conflict`.
    fn waits_for_older(&self) -> bool {
        self.is_small() && self.plan.hooks.is_none()
    }

    /// The content of a step with the writes at the indexes `part`. `decides_version`: the timestamp that the leader
    /// fetches for the step may become the commit timestamp.
    fn step_content(&self, part: &[usize], decides_version: bool) -> StepContent {
        let plan = &self.plan;
        let transaction = transaction_step::Transaction {
            id: Some(plan.id.into()),
            snapshot_version: plan.snapshot.0,
            primary: plan.primary().clone(),
            lifetime_ms: u64::try_from(plan.lifetime.as_millis()).unwrap_or(u64::MAX),
            sequence: 1,
            aligned: plan.is_aligned && decides_version,
            balanced_quotas: plan.balanced_quotas(),
            ..transaction_step::Transaction::default()
        };
        let mut content: StepContent =
            (transaction, part.iter().map(|at| plan.writes[*at].to_wire()).collect());
        if let Some(hooks) = &plan.hooks {
            hooks.amend(&mut content, part);
        }
        content
    }

    /// The content of a step on the locks from `start` to `end`.
    fn locked_span(&self, locks: &HeldLocks, start: &Bytes, end: &Bytes) -> LockedSpan {
        let span = Span { start: start.clone(), end: end.clone() };
        let inside = self.plan.writes.iter().filter(|write| span.contains(&write.key));
        let writes = inside.map(Write::to_wire).collect();
        let transaction = Some(transaction_step::Transaction {
            balanced_quotas: self.plan.balanced_quotas(),
            ..locks.transaction.clone()
        });
        LockedSpan { transaction, start: span.start, end: span.end, writes, ..Default::default() }
    }

    fn count_lost(&self, writes: u64) {
        if let Some(hooks) = &self.plan.hooks {
            hooks.count_lost(writes);
        }
    }

    /// One-phase commit: a single request, without prewrites.
    async fn one_phase(&self) -> Result<Timestamp, StepError> {
        let plan = &self.plan;
        let reads = plan.reads.as_ref().map(|reads| reads.to_wire());
        let (first, upper, kind) = if let Some(locks) = &plan.locks {
            let (spans, parts) = (locks.state.spans.as_slice(), locks.state.spans.to_wire());
            let (start, end) = (&spans[0].start, &spans[spans.len() - 1].end);
            let all = LockedSpan { parts, reads, ..self.locked_span(locks, start, end) };
            (start.clone(), KeyBound::Excluded(end.clone()), Kind::CommitSpan(all))
        } else {
            let (transaction, writes) = self.step_content(&self.all_writes(), true);
            let all =
                transaction_step::OnePhaseCommit { transaction: Some(transaction), writes, reads };
            let last = plan.writes[plan.writes.len() - 1].key.clone();
            (plan.primary().clone(), KeyBound::Included(last), Kind::OnePhaseCommit(all))
        };
        let (first, upper) = match &plan.reads {
            Some(reads) => reads.extend_bounds(first, upper),
            None => (first, upper),
        };
        let result =
            execute_step(&self.dispatcher, TransactionStep { first, upper, kind }, self.budget)
                .await?;
        self.count_lost(result.lost_writes);
        Ok(Timestamp(result.version))
    }

    /// Async commit: the transaction is committed as soon as all intents are replicated.
    async fn async_commit(&self, state: &mut CommitState) -> Result<Timestamp, Failure> {
        let others = self.plan.writes[1..].iter().map(|write| write.key.clone());
        let others = transaction_step::Keys { keys: others.collect() };
        if self.plan.balance.is_some() {
            Box::pin(self.check_freed_values(Some(&others))).await?;
        }
        let mut window = CommitWindow::default();
        let prewritten = self.prewrite(self.all_writes(), Some(&others), &mut window).await;
        *state = match &prewritten {
            Ok(()) => CommitState::AllPrewritten(window.start),
            // `Overwritten` rolls back without asking the primary, which is safe only if the conflicting key has no
            // intent of this transaction. If a value expires, the conflict may name a key with one.
            Err(Failure::WriteConflict { key, .. }) if window.end().is_none() => {
                CommitState::Overwritten(key.clone())
            }
            Err(Failure::Unknown(_)) if planted!("unknown-prewrite-counts-as-lost") => {
                CommitState::Overwritten(self.plan.primary().clone())
            }
            Err(_) => CommitState::Undecided,
        };
        prewritten.map(|()| window.start)
    }

    /// Writes the intents of the writes at `indexes`, and narrows the window of the commit timestamp.
    ///
    /// The transaction must commit before any value that it overwrites expires. A range that finds an expiry earlier
    /// than `commit_before` reports it and writes nothing. Those keys are sent again with the earliest expiry as their
    /// bound, so an async commit cannot become complete at or above that expiry.
    async fn prewrite(
        &self,
        mut indexes: Vec<usize>,
        secondaries: Option<&transaction_step::Keys>,
        window: &mut CommitWindow,
    ) -> Result<(), Failure> {
        let waits_for_older = self.waits_for_older();
        // A further round is needed only if a range has reported an earlier expiry.
        while !indexes.is_empty() {
            let commit_before = window.end().map_or(0, |end| end.0);
            let step = |part: &[usize]| {
                let (transaction, writes) = self.step_content(part, secondaries.is_some());
                Kind::Prewrite(transaction_step::Prewrite {
                    transaction: Some(transaction),
                    writes,
                    secondaries: secondaries.filter(|_| part[0] == 0).cloned(),
                    commit_before,
                    waits_for_older,
                })
            };
            let wanted = std::mem::take(&mut indexes);
            let Self { dispatcher, plan, budget } = self;
            let is_paced = plan.hooks.is_none();
            let (results, done) =
                for_each_batch(dispatcher, &plan.writes, wanted, is_paced, *budget, &step).await;
            done?;
            for (part, result) in results {
                window.start = window.start.max(Timestamp(result.version));
                self.count_lost(result.lost_writes);
                if result.expiry_version != 0 {
                    window.add_expiry(Timestamp(result.expiry_version), &plan.writes[part[0]].key);
                    indexes.extend(part);
                }
            }
            indexes.sort_unstable();
            if !indexes.is_empty() {
                window.check(window.start)?;
            }
        }
        Ok(())
    }

    /// Two-phase commit: first all intents, then the primary.
    async fn two_phase(&self) -> Result<Timestamp, Failure> {
        let Self { dispatcher, plan, budget } = self;
        let mut window = CommitWindow::default();
        if let Some(locks) = &plan.locks {
            // The client renews the primary.
            let step = |start: &Bytes, end: &Bytes| {
                Kind::PrewriteSpan(self.locked_span(locks, start, end))
            };
            for_each_range(dispatcher, locks.state.spans.as_slice(), *budget, &step)
                .await
                .map_err(undecided)?;
            self.prewrite_deletion().await.map_err(undecided)?;
            return self.commit_prewritten(&window).await;
        }
        // Dropping the handle stops the renewal of the primary's intent.
        let _renewal = AbortOnDropHandle::new(tokio::spawn(boxed(self.clone().renew())));
        // The primary's intent is written first, so that a status check caused by any other intent finds the primary.
        let first = first_batch(dispatcher, &plan.writes, budget.deadline).await?;
        let (first, rest) = ((0..first).collect(), (first..plan.writes.len()).collect());
        self.prewrite(first, None, &mut window).await.map_err(undecided)?;
        self.prewrite(rest, None, &mut window).await.map_err(undecided)?;
        if plan.balance.is_some() {
            Box::pin(self.check_freed_values(None)).await.map_err(undecided)?;
        }
        self.prewrite_deletion().await.map_err(undecided)?;
        self.commit_prewritten(&window).await
    }

    /// Fetches the commit timestamp, checks the reads at it, and commits the primary.
    async fn commit_prewritten(&self, window: &CommitWindow) -> Result<Timestamp, Failure> {
        let Self { dispatcher, plan, budget } = self;
        let (&CommitPlan { id, snapshot, .. }, deadline) = (plan, budget.deadline);
        loop {
            let version = if plan.is_aligned {
                dispatcher.aligned_timestamp(deadline).await?
            } else {
                dispatcher.timestamp(deadline).await?
            };
            window.check(version)?;
            debug_assert!(version > id.start_ts, "the commit timestamp is fetched after the start");
            if let Some(reads) = &plan.reads {
                let step = transaction_step::CheckReads {
                    id: Some(id.into()),
                    snapshot_version: snapshot.0,
                    commit_version: version.0,
                    waits_for_older: self.waits_for_older(),
                    ..Default::default()
                };
                reads.check(dispatcher, &step, *budget).await.map_err(undecided)?;
            }
            fault_point!(task "before the primary is committed");
            let spans = plan.intent_spans();
            match commit_primary(dispatcher, id, plan.primary(), version, &spans, deadline).await {
                Err(StepError::CommitTooEarly) => {}
                done => return Ok(done?),
            }
        }
    }

    /// Renews the primary's intent for as long as the commit takes.
    async fn renew(self) {
        let (id, primary) = (self.plan.id, self.plan.primary());
        loop {
            tokio::time::sleep(INTENT_LIFETIME / 3).await;
            let deadline = Instant::now() + INTENT_LIFETIME;
            let Ok(now) = self.dispatcher.timestamp(deadline).await else { continue };
            let lifetime = now.since(id.start_ts) + INTENT_LIFETIME;
            let kind = Kind::Renew(transaction_step::Renew {
                id: Some(id.into()),
                primary: primary.clone(),
                lifetime_ms: u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX),
                ..transaction_step::Renew::default()
            });
            match execute_at(&self.dispatcher, primary, kind, deadline).await {
                Ok(_) => {}
                Err(Failure::AlreadyCommitted { .. }) => return,
                // The primary's intent may not have been written yet.
                Err(error) => tracing::debug!(%error, %id, "could not renew a transaction"),
            }
        }
    }
}
