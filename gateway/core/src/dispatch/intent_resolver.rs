//! The interface for resolving intents that operations encounter.
//!
//! Owns: the interface. Must not know: how intents are resolved. That takes steps of transactions, which are
//! operations themselves; `transaction` implements it on top of the dispatcher.

use super::{Dispatcher, Operation};
use crate::errors::Failure;
use futures::future::BoxFuture;
use rangedb_proto::internal::v1::Intent;
use tokio::time::Instant;

/// Resolves the intents that one operation encounters.
pub trait IntentResolver: Send {
    /// Resolves an intent, or waits for its transaction, so that the operation can be retried. May change a read so
    /// that it bypasses the transaction.
    ///
    /// # Errors
    /// `KeyLocked` if the transaction is still pending and the operation must not wait any longer; otherwise the
    /// failure of a step.
    fn resolve<'a>(
        &'a mut self,
        dispatcher: &'a Dispatcher,
        operation: &'a mut Operation,
        intent: &'a Intent,
    ) -> BoxFuture<'a, Result<(), Failure>>;
}

/// Creates the resolver of an operation that ends at this deadline.
pub type NewIntentResolver = fn(deadline: Instant) -> Box<dyn IntentResolver>;
