//! The steps that yield to reservations and claims (`docs/internals/contention.md`).

use super::step::TransactionStep;
use crate::execution::error::RequestError;
use crate::execution::latch::Scope;
use crate::execution::state::{ReservedSpans, WaitKind};
use crate::execution::target::Target;
use bytes::Bytes;
use rangedb_types::planted;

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

    /// Refuses a latched step that would take a free key ahead of another call: a write that has claimed the key, a lock
    /// that is queued for it, or a reservation that began while the step waited.
    ///
    /// While a key has an intent, the step meets that intent as usual. So its wait is known to the deadlock detector.
    pub(super) fn check_precedence(&self, target: &Target) -> Result<(), RequestError> {
        let (Self::Prewrite { transaction, writes, .. }
        | Self::OnePhaseCommit { transaction, writes, .. }
        | Self::TryAcquire { transaction, writes, .. }
        | Self::Acquire { transaction, writes, .. }) = self
        else {
            return Ok(());
        };
        let (state, keys) = (target.state(), || writes.iter().map(|(key, _)| key));
        let is_free =
            |key: &Bytes| target.metadata_without_intents(&Scope::Key(key.clone())).is_some();
        let earlier: &[_] = match self {
            Self::Prewrite { .. } => &[WaitKind::Claim, WaitKind::Lock],
            _ => &[WaitKind::Claim],
        };
        let is_excluded = |it: &ReservedSpans| self.is_excluded_by(it) && keys().all(is_free);
        let must_yield = keys().any(|key| state.waiters.is_awaited(key, earlier) && is_free(key))
            || state.waiters.refuses(is_excluded, || self.span());
        if must_yield && transaction.link.is_none() && !planted!("intents-overtake-writes") {
            return Err(RequestError::Reserved);
        }
        Ok(())
    }
}
