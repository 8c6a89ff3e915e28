//! Decides the outcome of a commit whose steps have failed.
//!
//! A failure does not always show that the transaction has not committed: a step may have been applied although its
//! answer is missing, or a copy of the Commit may succeed at another gateway. In these cases the primary decides, by
//! rolling the transaction back unless it has committed. That is what the end of a call's [`rangedb_service::Budget`]
//! is kept for.

use super::Committer;
use super::plan::Copies;
use super::resolution::CommitState;
use crate::errors::Failure;
use crate::transaction::status_check::{RollbackPolicy, StatusCheck, TransactionOutcome};
use rangedb_types::{Timestamp, TransactionId, planted};
use tokio::time::Instant;

impl Committer {
    /// The result of a commit that has ended with `failure`. Updates `state` if the primary was asked.
    pub(super) async fn settle(
        &self,
        failure: Failure,
        state: &mut CommitState,
    ) -> Result<Timestamp, Failure> {
        let (id, copies) = (self.plan.id, self.plan.copies);
        let needs_proof = match (&failure, copies) {
            (Failure::AlreadyCommitted { version }, _) => return Ok(*version),
            (Failure::Unknown(_), _) => true,
            (Failure::Invalid { .. }, _) | (_, Copies::None) => false,
            (_, Copies::OfClient) => true,
            _ if planted!("first-commit-has-no-copies") => false,
            // After these, the caller runs the transaction again, so no copy may succeed.
            (Failure::KeyLocked { .. } | Failure::Expired | Failure::TransactionTooOld, _) => true,
            // A copy with an earlier commit timestamp may pass the checks that this one has failed.
            (Failure::WriteConflict { .. }, _) => matches!(state, CommitState::Undecided),
            // A node without room has not looked for a copy's records. The same Commit may succeed later, so it is not
            // rolled back.
            (Failure::StorageFull { .. } | Failure::KeyspaceFull { .. }, _) => {
                let rollback =
                    RollbackPolicy::IfExpired { now: Timestamp::ZERO, intent_expired: false };
                let check = StatusCheck { rollback, ..self.status_check(id) };
                return match check.run().await {
                    Ok(TransactionOutcome::Committed(version)) => Ok(version),
                    Err(Failure::TransactionTooOld) => Err(self.unknown()),
                    _ => Err(failure),
                };
            }
            _ => false,
        };
        if !needs_proof {
            return Err(failure);
        }
        let version = self.decide(id).await?;
        if let CommitState::Undecided = state {
            *state = version.map_or(CommitState::RolledBack, CommitState::PrimaryCommitted);
        }
        if let Some(version) = version {
            return Ok(version);
        }
        // A Commit with another token of a pessimistic transaction has another id, but may have the same writes.
        if self.plan.locks.is_some()
            && self.decide(TransactionId::new(id.start_ts)).await?.is_some()
        {
            let message = "this transaction was committed with another token or other writes";
            return Err(Failure::invalid("token", message));
        }
        Err(if matches!(failure, Failure::Unknown(_)) { Failure::Aborted } else { failure })
    }

    /// The version at which `id` was committed, or `None` if it never will be.
    async fn decide(&self, id: TransactionId) -> Result<Option<Timestamp>, Failure> {
        if Instant::now() >= self.budget.deadline {
            return Err(self.unknown());
        }
        match self.status_check(id).run().await {
            Ok(TransactionOutcome::Committed(version)) => Ok(Some(version)),
            Ok(TransactionOutcome::RolledBack) => Ok(None),
            Ok(TransactionOutcome::Pending { .. }) | Err(_) => Err(self.unknown()),
        }
    }

    pub(super) fn status_check(&self, id: TransactionId) -> StatusCheck<'_> {
        StatusCheck::deciding(&self.dispatcher, id, self.plan.primary(), self.budget.deadline)
    }

    fn unknown(&self) -> Failure {
        Failure::unknown_transaction(self.plan.id.start_ts, self.plan.primary().clone())
    }
}
