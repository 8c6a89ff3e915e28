//! Applies the write guards of a node to the steps of transactions.
//!
//! Guards refuse steps that place pessimistic locks, prewrite changes or commit in one phase. They let through
//! repetitions of applied steps, checks of optimistic transactions, and all steps that end a prewritten transaction.

use super::evaluate::Evaluation;
use super::step::TransactionStep;
use crate::execution::error::RequestError;
use crate::execution::state::WriteGuards;
use crate::execution::write_path::Evaluated;
use rangedb_mvcc::txn::{AcquiredLock, WriteOp};

impl Evaluated for (&TransactionStep, &Evaluation) {
    fn check_guards(&self, guards: &WriteGuards) -> Result<(), RequestError> {
        let link_id = self.0.link().map(|link| link.id);
        let check = |key: &[u8]| guards.check_key(key, link_id);
        match *self {
            _ if guards.is_empty() => Ok(()),
            (_, Evaluation::Writes { writes, .. }) => writes
                .iter()
                .filter(|write| !write.is_check() && write.prewritten().is_none())
                .try_for_each(|write| check(write.key())),
            (_, Evaluation::Locks(locks)) => {
                locks.iter().filter_map(AcquiredLock::changed_key).try_for_each(check)
            }
            (TransactionStep::DeleteSpan { span, .. }, Evaluation::Deletion(deletion))
                if deletion.is_new() =>
            {
                guards.check_span(span, link_id)
            }
            _ => Ok(()),
        }
    }

    fn is_aligned(&self) -> bool {
        self.0.is_aligned()
    }
}

impl TransactionStep {
    /// Replaces a `WriteConflict` by the error of a write guard, if one protects a written key. The client would
    /// otherwise retry in vain for as long as a replication link keeps writing that key.
    pub(super) fn refusal(&self, error: RequestError, guards: &WriteGuards) -> RequestError {
        let link_id = self.link().map(|link| link.id);
        match (&error, self) {
            (
                RequestError::WriteConflict { .. },
                Self::Prewrite { writes, .. }
                | Self::OnePhaseCommit { writes, .. }
                | Self::Acquire { writes, .. }
                | Self::TryAcquire { writes, .. },
            ) => writes
                .iter()
                .filter(|(_, write_op)| *write_op != WriteOp::Check)
                .find_map(|(key, _)| guards.check_key(key, link_id).err())
                .unwrap_or(error),
            _ => error,
        }
    }
}
