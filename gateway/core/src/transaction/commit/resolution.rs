//! Resolves the intents of a commit after the client has its answer.
//!
//! A committed transaction takes three stages: commit the primary, resolve the other keys, and mark the primary as
//! resolved. Each stage waits for the previous one, so the primary holds the outcome for as long as any intent is left.

use super::{ASYNC_KEYS_MAX, CLEAN_UP_TIMEOUT, Committer};
use crate::dispatch::{Resolution, StepError};
use crate::errors::Failure;
use crate::transaction::pessimistic::roll_back_in_background;
use crate::transaction::range_batches::{Keyed, first_batch, for_each_batch, small_batches};
use crate::transaction::status_check::{StatusCheck, TransactionOutcome};
use crate::transaction::steps::{
    Decided, commit_primary, commit_step, execute_step, mark, mark_resolved, resolve_spans,
};
use crate::transaction::write::Write;
use bytes::Bytes;
use futures::future::join_all;
use rangedb_host::fault_point;
use rangedb_types::{Timestamp, planted};
use tokio::time::Instant;

/// Values up to about this size are stored inside their intents, so resolving such an intent writes the value again.
const INLINE_BYTES_MAX: usize = 1 << 10;

/// A write whose intent is to be resolved. Resolving does not write a long value again, so only its key counts towards
/// the size of a batch.
struct ResolvedWrite<'a>(&'a Write);

impl Keyed for ResolvedWrite<'_> {
    fn key(&self) -> &Bytes {
        &self.0.key
    }

    fn byte_size(&self) -> usize {
        let bytes = self.0.byte_size();
        if bytes > INLINE_BYTES_MAX { self.0.key.len() } else { bytes }
    }
}

impl Committer {
    /// Resolves the intents after the client has its answer, which is `failure` unless the commit has succeeded.
    pub(super) fn resolve_in_background(&self, state: CommitState, failure: Option<&Failure>) {
        if let (Some(locks), Some(failure)) = (&self.plan.locks, failure) {
            // After other failures the locks stay, because the client may try again.
            if failure.is_conflict()
                || matches!(failure, Failure::ReadOnly { .. } | Failure::PrefixClosed { .. })
            {
                roll_back_in_background(&self.dispatcher, &locks.token);
            }
        } else if !matches!(state, CommitState::NothingPrewritten) {
            let committer =
                Self { budget: (Instant::now() + CLEAN_UP_TIMEOUT).into(), ..self.clone() };
            self.dispatcher.spawn_background(async move {
                if let Err(error) = committer.resolve_intents(state).await {
                    tracing::debug!(%error, id = %committer.plan.id, "some intents of a transaction were not resolved");
                }
            });
        }
    }

    async fn resolve_intents(&self, state: CommitState) -> Result<(), Failure> {
        fault_point!(task "before intents are resolved");
        let check = StatusCheck { without_intent: false, ..self.status_check(self.plan.id) };
        match state {
            CommitState::NothingPrewritten => Ok(()),
            // The primary must be resolved first. Garbage collection may remove the committed version of another key,
            // and then only the primary shows that the transaction was committed.
            CommitState::AllPrewritten(version) => {
                let resolved = self.commit_first_batch(version).await?;
                self.resolve_committed(resolved, version).await
            }
            CommitState::PrimaryCommitted(version) => self.resolve_committed(1, version).await,
            CommitState::Overwritten(key) => {
                let others = self.plan.writes.iter().filter(|write| write.key != key);
                self.resolve_writes(others.map(ResolvedWrite).collect(), None).await
            }
            CommitState::RolledBack => self.resolve_secondaries(1, None).await,
            CommitState::Undecided if planted!("resolver-assumes-rollback") => {
                self.resolve_secondaries(1, None).await
            }
            CommitState::Undecided => match Box::pin(check.run()).await? {
                TransactionOutcome::Committed(version) => self.resolve_committed(1, version).await,
                TransactionOutcome::RolledBack => self.resolve_secondaries(1, None).await,
                TransactionOutcome::Pending { .. } => Ok(()),
            },
        }
    }

    /// Commits the primary of an async commit. The same step commits the keys that follow it in its range: all or none.
    /// Returns the number of resolved writes.
    async fn commit_first_batch(&self, version: Timestamp) -> Result<usize, Failure> {
        let (Self { dispatcher, plan, .. }, deadline) = (self, self.budget.deadline);
        let count = first_batch(dispatcher, &plan.writes, deadline).await?;
        let (id, primary, spans) = (plan.id, plan.primary(), &plan.intent_spans());
        let step = || commit_step(id, (primary, &plan.writes[1..count]), version, spans);
        if dispatcher.try_resolve(step(), deadline).await {
            return Ok(count);
        }
        match Box::pin(execute_step(dispatcher, step().into(), deadline.into())).await {
            Ok(result) if result.secondaries_committed => Ok(count),
            Ok(_) | Err(StepError::Failed(Failure::AlreadyCommitted { .. })) => Ok(1),
            Err(StepError::SeveralRanges) => {
                Box::pin(commit_primary(dispatcher, id, primary, version, spans, deadline)).await?;
                Ok(1)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Resolves the other keys of a committed transaction, and then marks the primary as resolved, which allows garbage
    /// collection to remove the primary's version. The writes before the index `from` are resolved already.
    async fn resolve_committed(&self, from: usize, version: Timestamp) -> Result<(), Failure> {
        self.resolve_secondaries(from, Some(version)).await?;
        let Self { dispatcher, plan, budget } = self;
        if dispatcher.try_resolve(mark(plan.id, plan.primary(), version), budget.deadline).await {
            return Ok(());
        }
        Box::pin(mark_resolved(dispatcher, plan.id, plan.primary(), version, budget.deadline)).await
    }

    async fn resolve_secondaries(
        &self,
        from: usize,
        version: Option<Timestamp>,
    ) -> Result<(), Failure> {
        debug_assert!(from > 0, "the primary is decided before the other keys are resolved");
        let Self { dispatcher, plan, budget } = self;
        if plan.locks.is_some() {
            let decided = Decided { id: plan.id, primary: plan.primary(), version };
            let spans = plan.intent_spans();
            return Box::pin(resolve_spans(dispatcher, decided, spans.as_slice(), budget.deadline))
                .await;
        }
        self.resolve_writes(plan.writes[from..].iter().map(ResolvedWrite).collect(), version).await
    }

    /// Commits the intents of the writes `others`, and of any spans that the transaction deletes, at `version`. Rolls
    /// those intents back if `version` is `None`.
    async fn resolve_writes(
        &self,
        others: Vec<ResolvedWrite<'_>>,
        version: Option<Timestamp>,
    ) -> Result<(), Failure> {
        let decided = Decided { id: self.plan.id, primary: self.plan.primary(), version };
        let step = |part: &[usize]| {
            decided.keys_step(part.iter().map(|at| others[*at].key().clone()).collect())
        };
        let (dispatcher, is_paced) = (&self.dispatcher, self.plan.hooks.is_none());
        let left = if others.len() <= ASYNC_KEYS_MAX {
            let parts = small_batches(dispatcher, &others, self.budget.deadline).await?;
            let mut queued = Vec::with_capacity(parts.len());
            for part in &parts {
                let [first, last] = [0, part.len() - 1].map(|at| others[part[at]].key().clone());
                let step = Resolution { first, last, kind: step(part) };
                queued.push(dispatcher.try_resolve(step, self.budget.deadline));
            }
            let results = join_all(queued).await.into_iter().zip(parts);
            results.filter(|(is_executed, _)| !is_executed).flat_map(|(_, part)| part).collect()
        } else {
            (0..others.len()).collect()
        };
        let (_, done) =
            for_each_batch(dispatcher, &others, left, is_paced, self.budget, &step).await;
        if let Some(deletion) = &self.plan.deletion {
            Box::pin(resolve_spans(
                dispatcher,
                decided,
                deletion.spans.as_slice(),
                self.budget.deadline,
            ))
            .await?;
        }
        done
    }
}

/// The state of the transaction, as far as it is known when the client gets its answer.
#[derive(Debug)]
pub(super) enum CommitState {
    /// The commit has taken one phase, or has not begun.
    NothingPrewritten,
    /// An async commit has written all of its intents, and so is committed at this timestamp.
    AllPrewritten(Timestamp),
    PrimaryCommitted(Timestamp),
    /// This key of an async commit has a version above the snapshot, and no intent. No Commit of the transaction can ever
    /// place that intent, so the other keys are rolled back in one round, without asking the primary.
    Overwritten(Bytes),
    /// The primary is rolled back.
    RolledBack,
    Undecided,
}
