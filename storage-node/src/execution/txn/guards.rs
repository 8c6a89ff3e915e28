//! Applies the write guards of a node to the steps of transactions.
//!
//! Guards refuse steps that place pessimistic locks, prewrite changes or commit in one phase. They pass what is only
//! repeated, checks of optimistic transactions, and all steps that end a prewritten transaction.

use super::evaluate::Evaluation;
use super::step::TransactionStep;
use crate::execution::error::RequestError;
use crate::execution::state::WriteGuards;
use rangedb_mvcc::txn::{AcquiredLock, WriteOp};

impl TransactionStep {
    /// Checks what the step is about to propose. The caller has fetched its timestamp.
    pub(super) fn check_guards(
        &self,
        guards: &WriteGuards,
        evaluation: Result<&Evaluation, &RequestError>,
    ) -> Result<(), RequestError> {
        if guards.is_empty() {
            return Ok(());
        }
        let link_id = self.link().map(|link| link.id);
        let check = |key: &[u8]| guards.check_key(key, link_id);
        match (evaluation, self) {
            (Ok(Evaluation::Writes { writes, .. }), _) => writes
                .iter()
                .filter(|write| !write.is_check() && write.prewritten().is_none())
                .try_for_each(|write| check(write.key())),
            (Ok(Evaluation::Locks(locks)), _) => {
                locks.iter().filter_map(AcquiredLock::changed_key).try_for_each(check)
            }
            (Ok(Evaluation::Deletion(deletion)), Self::DeleteSpan { span, .. })
                if deletion.is_new() =>
            {
                guards.check_span(span, link_id)
            }
            // The client would otherwise run its transaction again for as long as the link writes the key.
            (
                Err(RequestError::WriteConflict { .. }),
                Self::Prewrite { writes, .. }
                | Self::OnePhaseCommit { writes, .. }
                | Self::Acquire { writes, .. },
            ) => writes
                .iter()
                .filter(|(_, write_op)| *write_op != WriteOp::Check)
                .try_for_each(|(key, _)| check(key)),
            _ => Ok(()),
        }
    }
}
