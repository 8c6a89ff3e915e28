//! Determines the final outcome of a transaction. A transaction that is still pending is rolled back, so that the
//! answer stays true.

use super::status_check::{RollbackPolicy, StatusCheck, TransactionOutcome};
use crate::dispatch::Dispatcher;
use crate::errors::Failure;
use bytes::Bytes;
use futures::future::BoxFuture;
use rangedb_types::{Timestamp, TransactionId, planted};
use tokio::time::Instant;

/// The version at which a transaction was committed, or `None` if it was not and never will be. A pending transaction
/// is rolled back.
/// Fails with `KeyLocked` if the transaction is still pending, and with `TransactionOutcomeUnknown` if its state could
/// not be determined.
pub fn decide_outcome<'a>(
    dispatcher: &'a Dispatcher,
    id: TransactionId,
    primary: &'a Bytes,
    deadline: Instant,
) -> BoxFuture<'a, Result<Option<Timestamp>, Failure>> {
    Box::pin(async move {
        let push_above = Timestamp::ZERO;
        let check = StatusCheck {
            dispatcher,
            id,
            primary,
            push_above,
            rollback: RollbackPolicy::Always,
            without_intent: true,
            deadline,
        };
        match check.run().await.map_err(|failure| unknown_outcome(failure, id, primary))? {
            TransactionOutcome::Committed(version) => Ok(Some(version)),
            TransactionOutcome::RolledBack => Ok(None),
            TransactionOutcome::Pending { .. } => {
                Err(Failure::KeyLocked { key: primary.clone(), id: id.start_ts })
            }
        }
    })
}

/// The failure of a call whose status check has failed.
pub(super) fn unknown_outcome(failure: Failure, id: TransactionId, primary: &Bytes) -> Failure {
    match failure {
        Failure::OutcomeUnknown { .. } | Failure::TransactionTooOld => {
            Failure::TransactionOutcomeUnknown { id: id.start_ts, primary: primary.clone() }
        }
        failure => failure,
    }
}

/// True if a node refuses like this although a copy of the Commit has succeeded: the records of the transaction may be
/// collected, or the node lacks room and has not read them.
pub(super) const fn may_hide_commit(refusal: &Failure) -> bool {
    matches!(
        refusal,
        Failure::TransactionTooOld | Failure::StorageFull { .. } | Failure::KeyspaceFull { .. }
    )
}

/// The result of a failed Commit if there may have been another Commit of the same transaction, which may have
/// succeeded or may still succeed. The transaction is ended before the failure is returned.
/// `failure` is returned only if the transaction surely never commits.
pub async fn resolve_failed_commit(
    dispatcher: &Dispatcher,
    id: TransactionId,
    primary: &Bytes,
    failure: Failure,
    deadline: Instant,
) -> Result<Timestamp, Failure> {
    if let Failure::TransactionOutcomeUnknown { .. } | Failure::Invalid { .. } = failure {
        return Err(failure);
    }
    match decide_outcome(dispatcher, id, primary, deadline).await {
        Ok(Some(version)) => Ok(version),
        Ok(None) => Err(failure),
        Err(_) => {
            Err(Failure::TransactionOutcomeUnknown { id: id.start_ts, primary: primary.clone() })
        }
    }
}

/// The result of a refused Commit that the client has sent only once. A proxy may have repeated it, so another copy may
/// have succeeded, or may be about to.
///
/// Unlike [`resolve_failed_commit`], it leaves the transaction pending if the same Commit may succeed later.
pub async fn confirm_refusal(
    dispatcher: &Dispatcher,
    id: TransactionId,
    primary: &Bytes,
    refusal: Failure,
    deadline: Instant,
) -> Result<Timestamp, Failure> {
    let (rollback, needs_proof) = match refusal {
        _ if planted!("first-commit-has-no-copies") => return Err(refusal),
        // The caller will run the transaction again.
        Failure::WriteConflict { .. } | Failure::Expired | Failure::TransactionTooOld => {
            (RollbackPolicy::Always, true)
        }
        // The wait for the key may have left no time for the check.
        Failure::KeyLocked { .. } => (RollbackPolicy::Always, false),
        // The same Commit may succeed once there is room.
        Failure::StorageFull { .. } | Failure::KeyspaceFull { .. } => {
            (RollbackPolicy::IfExpired { now: Timestamp::ZERO, intent_expired: false }, false)
        }
        _ => return Err(refusal),
    };
    let (push_above, without_intent) = (Timestamp::ZERO, true);
    let check =
        StatusCheck { dispatcher, id, primary, push_above, rollback, without_intent, deadline };
    match Box::pin(check.run()).await {
        Ok(TransactionOutcome::Committed(version)) => Ok(version),
        Err(collected @ Failure::TransactionTooOld) => Err(unknown_outcome(collected, id, primary)),
        Ok(TransactionOutcome::Pending { .. }) | Err(_) if needs_proof => {
            Err(Failure::TransactionOutcomeUnknown { id: id.start_ts, primary: primary.clone() })
        }
        _ => Err(refusal),
    }
}

/// Ensures that a transaction never commits. Fails with `AlreadyCommitted` if the transaction has committed.
pub fn roll_back<'a>(
    dispatcher: &'a Dispatcher,
    id: TransactionId,
    primary: &'a Bytes,
    deadline: Instant,
) -> BoxFuture<'a, Result<(), Failure>> {
    Box::pin(async move {
        match decide_outcome(dispatcher, id, primary, deadline).await? {
            Some(version) => Err(Failure::AlreadyCommitted { version }),
            None => Ok(()),
        }
    })
}
