//! Determines the final outcome of a transaction. A transaction that is still pending is rolled back, so that the
//! answer stays true.

use super::status_check::{StatusCheck, TransactionOutcome};
use crate::dispatch::Dispatcher;
use crate::errors::Failure;
use bytes::Bytes;
use futures::future::BoxFuture;
use rangedb_types::{Timestamp, TransactionId};
use tokio::time::Instant;

/// The version at which a transaction was committed, or `None` if it was not and never will be. A pending transaction
/// is rolled back.
/// Fails with `KeyLocked` if the transaction is still pending, and with `Unknown` if its state could
/// not be determined.
pub fn decide_outcome<'a>(
    dispatcher: &'a Dispatcher,
    id: TransactionId,
    primary: &'a Bytes,
    deadline: Instant,
) -> BoxFuture<'a, Result<Option<Timestamp>, Failure>> {
    Box::pin(async move {
        let check = StatusCheck::deciding(dispatcher, id, primary, deadline);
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
        Failure::Unknown(_) | Failure::TransactionTooOld => {
            Failure::unknown_transaction(id.start_ts, primary.clone())
        }
        failure => failure,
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
