//! The steps that yield to reservations and claims (`docs/internals/contention.md`).

use super::step::TransactionStep;
use crate::execution::error::RequestError;
use crate::execution::latch::Scope;
use crate::execution::state::{ReservedSpans, WaitKind};
use crate::execution::target::Target;
use bytes::Bytes;
use rangedb_types::planted;
use std::slice;

impl TransactionStep {
    /// True for a step that begins to write reserved keys. Steps that end transactions pass, and so do links, which have to
    /// keep up with their sources.
    pub fn is_excluded_by(&self, reserved: &ReservedSpans) -> bool {
        let (transaction, overlaps) = match self {
            Self::Prewrite { transaction, writes, .. }
            | Self::OnePhaseCommit { transaction, writes, .. }
            | Self::TryAcquire { transaction, writes, .. }
            | Self::Acquire { transaction, writes, .. } => {
                (transaction, writes.iter().any(|(key, _)| reserved.contains(key)))
            }
            Self::DeleteSpan { transaction, span, .. } => (transaction, reserved.overlaps(span)),
            _ => return false,
        };
        overlaps
            && transaction.link.is_none()
            && !reserved.admitted.contains(&transaction.id.start_ts)
    }

    /// Refuses a latched step that would place an intent on a free key ahead of another call: a write that has claimed the
    /// key, or a reservation that began while a lock waited.
    ///
    /// While a key has an intent, the step meets that intent as usual. So its wait is known to the deadlock detector.
    pub(super) fn check_precedence(&self, target: &Target) -> Result<(), RequestError> {
        let (Self::Prewrite { transaction, writes, .. }
        | Self::TryAcquire { transaction, writes, .. }
        | Self::Acquire { transaction, writes, .. }) = self
        else {
            return Ok(());
        };
        let (state, keys) = (target.state(), || writes.iter().map(|(key, _)| key));
        let is_free =
            |key: &Bytes| state.intents.is_free(target.leadership, &Scope::Key(key.clone()));
        let is_claimed = |key| state.waiters.first(WaitKind::Claim, slice::from_ref(key)).is_some();
        let is_excluded = |it: &ReservedSpans| self.is_excluded_by(it) && keys().all(is_free);
        let must_yield = keys().any(|key| is_claimed(key) && is_free(key))
            || (matches!(self, Self::Acquire { .. })
                && state.waiters.refuses(is_excluded, || self.span()));
        if must_yield && transaction.link.is_none() && !planted!("intents-overtake-writes") {
            return Err(RequestError::Reserved);
        }
        Ok(())
    }
}
