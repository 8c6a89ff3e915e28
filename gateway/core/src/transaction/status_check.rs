//! Finds out whether a transaction is committed, rolled back or pending.
//!
//! The primary usually holds the answer. If the primary still has the intent of an async commit, the other keys decide:
//! the transaction is committed if all of them are prewritten, and the check then commits the primary.

use super::condensed_spans::CondensedSpans;
use super::range_batches::for_each_key_batch;
use super::steps::{
    Decided, commit_primary, execute_at, mark_resolved, resolve_keys, transaction_of,
};
use crate::dispatch::Dispatcher;
use crate::errors::Failure;
use bytes::Bytes;
use rangedb_proto::internal::v1::Intent;
use rangedb_proto::internal::v1::transaction_state::State;
use rangedb_proto::internal::v1::transaction_step::{self, Kind};
use rangedb_types::{Timestamp, TransactionId, planted};
use tokio::time::Instant;

/// The parameters of a status check.
#[derive(Clone, Copy)]
pub(super) struct StatusCheck<'a> {
    pub(super) dispatcher: &'a Dispatcher,
    pub(super) id: TransactionId,
    pub(super) primary: &'a Bytes,
    /// The version of a read that encountered an intent: the transaction must commit above it. Zero: no read is
    /// waiting.
    pub(super) push_above: Timestamp,
    pub(super) rollback: RollbackPolicy,
    /// True if the caller has encountered no intent of the transaction. Garbage collection may then have removed the
    /// primary's record, so a missing record does not prove a rollback: the check fails with `TransactionTooOld`.
    pub(super) without_intent: bool,
    pub(super) deadline: Instant,
}

/// When a pending transaction is rolled back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RollbackPolicy {
    /// Roll back if the transaction's lifetime has ended at `now`. The prewrite of a missing primary may still be in
    /// flight, so that case also needs `intent_expired`: the intent that the caller met has expired.
    IfExpired { now: Timestamp, intent_expired: bool },
    /// Roll back even if the transaction has not expired. For its own coordinator, and for callers that need a final
    /// outcome.
    Always,
}

impl RollbackPolicy {
    fn rolls_back_absent(self) -> bool {
        matches!(self, Self::Always | Self::IfExpired { intent_expired: true, .. })
    }

    fn rolls_back(self, primary: &Intent) -> bool {
        match self {
            Self::Always => true,
            Self::IfExpired { now, .. } => Timestamp(primary.expires_at) < now,
        }
    }
}

/// The outcome of a transaction. Unless it is pending, it is final, and the primary is resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransactionOutcome {
    Committed(Timestamp),
    RolledBack,
    /// The transaction commits at or above this timestamp; zero: not known.
    Pending {
        min_commit_ts: Timestamp,
    },
}

impl<'a> StatusCheck<'a> {
    /// A check that rolls the transaction back unless it has committed, for a caller that has met none of its intents.
    pub(super) const fn deciding(
        dispatcher: &'a Dispatcher,
        id: TransactionId,
        primary: &'a Bytes,
        deadline: Instant,
    ) -> Self {
        let (push_above, rollback) = (Timestamp::ZERO, RollbackPolicy::Always);
        Self { dispatcher, id, primary, push_above, rollback, without_intent: true, deadline }
    }

    pub(super) async fn run(&self) -> Result<TransactionOutcome, Failure> {
        let step = Kind::CheckStatus(transaction_step::CheckStatus {
            id: Some(self.id.into()),
            primary: self.primary.clone(),
            push_above: self.push_above.0,
            rollback_if_absent: self.rollback.rolls_back_absent(),
            without_intent: self.without_intent,
        });
        let result = execute_at(self.dispatcher, self.primary, step, self.deadline).await?;
        Ok(match result.state.and_then(|it| it.state).ok_or_else(Failure::unexpected_answer)? {
            State::Committed(version) => TransactionOutcome::Committed(Timestamp(version)),
            State::RolledBack(_) => TransactionOutcome::RolledBack,
            State::Absent(_) => self.pending(),
            State::Intent(primary) => {
                // The caller's id may lack the digest of the writes, which tells different Commits of one transaction
                // apart. The check then concerns the Commit that holds the primary.
                let id =
                    if self.id.writes_digest == 0 { transaction_of(&primary) } else { self.id };
                let found = StatusCheck { id, ..*self };
                found.outcome_of_intent(&primary).await?
            }
        })
    }

    async fn outcome_of_intent(&self, primary: &Intent) -> Result<TransactionOutcome, Failure> {
        if primary.secondaries.is_some() {
            return self.check_secondaries(primary).await;
        }
        // `IfExpired` needs no check here: the node would have rolled back a primary whose lifetime had ended.
        if self.rollback == RollbackPolicy::Always {
            return self.roll_back().await;
        }
        Ok(TransactionOutcome::Pending { min_commit_ts: Timestamp(primary.min_commit_version) })
    }

    /// The outcome of a transaction with intents that are not written yet. If a read is waiting, the ranges of those
    /// intents have promised to write them only above the read's version.
    const fn pending(&self) -> TransactionOutcome {
        let min_commit_ts =
            if self.push_above.is_zero() { Timestamp::ZERO } else { self.push_above.next() };
        TransactionOutcome::Pending { min_commit_ts }
    }

    /// Determines the outcome of an async commit, which is committed if all of its intents exist. It can be rolled back
    /// only after a rollback record has made one of the missing intents impossible.
    async fn check_secondaries(&self, primary: &Intent) -> Result<TransactionOutcome, Failure> {
        let roll_back = self.rollback.rolls_back(primary);
        let mut keys = primary.secondaries.clone().unwrap_or_default().keys;
        keys.sort_unstable();
        let step = |keys| {
            Kind::CheckSecondaries(transaction_step::CheckSecondaries {
                id: Some(self.id.into()),
                keys,
                rollback_if_absent: roll_back,
                push_above: self.push_above.0,
            })
        };
        let found = for_each_key_batch(self.dispatcher, &keys, self.deadline.into(), &step).await?;
        let mut version = Timestamp(primary.min_commit_version);
        let (mut committed_at, mut rolled_back, mut pending) = (None, false, false);
        let states = found.into_iter().flat_map(|(_, result)| result.states);
        for state in states.filter_map(|state| state.state) {
            match state {
                State::RolledBack(_) => rolled_back = true,
                State::Absent(_) => pending = true,
                State::Intent(found) if found.pessimistic => pending = true,
                State::Intent(_) if planted!("resolver-takes-version-of-primary") => {}
                State::Intent(found) => version = version.max(Timestamp(found.min_commit_version)),
                State::Committed(version) => committed_at = Some(Timestamp(version)),
            }
        }
        match committed_at {
            Some(version) => self.commit_and_resolve(&keys, version, roll_back).await,
            // A rollback record keeps one of the intents from being written, so the commit can never be complete.
            None if rolled_back => self.roll_back().await,
            None if pending && !planted!("reader-commits-too-early") => Ok(self.pending()),
            None => self.commit_and_resolve(&keys, version, roll_back).await,
        }
    }

    /// Commits the primary, which then determines the status of the other keys. If the coordinator may be gone, the
    /// other keys are resolved here, too.
    async fn commit_and_resolve(
        &self,
        keys: &[Bytes],
        version: Timestamp,
        resolve_others: bool,
    ) -> Result<TransactionOutcome, Failure> {
        let (id, primary, spans) = (self.id, self.primary, CondensedSpans::of_sorted(keys));
        let committed =
            commit_primary(self.dispatcher, id, primary, version, &spans, self.deadline).await;
        let version = match committed {
            Ok(version) => version,
            Err(error) => return self.outcome_after(error.into()),
        };
        if resolve_others && let Err(error) = self.resolve_secondaries(keys, version).await {
            // The transaction is committed regardless. Transactions that encounter the remaining intents resolve them.
            tracing::debug!(%error, %id, "some intents of a committed transaction were not resolved");
        }
        Ok(TransactionOutcome::Committed(version))
    }

    async fn resolve_secondaries(&self, keys: &[Bytes], version: Timestamp) -> Result<(), Failure> {
        let decided = Decided { id: self.id, primary: self.primary, version: Some(version) };
        resolve_keys(self.dispatcher, decided, keys, self.deadline).await?;
        mark_resolved(self.dispatcher, self.id, self.primary, version, self.deadline).await
    }

    async fn roll_back(&self) -> Result<TransactionOutcome, Failure> {
        let keys = vec![self.primary.clone()];
        let step = Kind::Rollback(transaction_step::Rollback { id: Some(self.id.into()), keys });
        match execute_at(self.dispatcher, self.primary, step, self.deadline).await {
            Ok(_) => Ok(TransactionOutcome::RolledBack),
            Err(failure) => self.outcome_after(failure),
        }
    }

    /// The outcome if the primary has refused its commit or its rollback.
    fn outcome_after(&self, refusal: Failure) -> Result<TransactionOutcome, Failure> {
        match refusal {
            Failure::AlreadyCommitted { version } => Ok(TransactionOutcome::Committed(version)),
            Failure::Aborted => Ok(TransactionOutcome::RolledBack),
            // A committed primary is collected only after all of its intents are resolved.
            Failure::TransactionTooOld if !self.without_intent => {
                Ok(TransactionOutcome::RolledBack)
            }
            failure => Err(failure),
        }
    }
}
