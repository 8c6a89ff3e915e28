//! Finds the write conflicts of a span that a transaction deletes, with work that does not grow with its keys.
//!
//! The gateway asks with a `CheckReads` step whose commit timestamp is the snapshot. No value can expire in between, so
//! only newer versions matter, and the Raft log names them. The span is scanned if that is cheaper, or if the log does not
//! reach back to the snapshot.
//!
//! Invariant: the transaction has its intent on the span, so no other one has an intent there.

use super::evaluate::{CHECK_PAGE, Evaluation};
use super::step::{StepResult, TransactionStep};
use crate::execution::error::RequestError;
use crate::execution::read::RangeSnapshot;
use crate::execution::replica::LocalReplica;
use bytes::Bytes;
use rangedb_host::fault_point;
use rangedb_mvcc::state::{AppliedState, RangeRecord as _};
use rangedb_mvcc::txn::{check_reads, check_unwritten};
use rangedb_types::{Span, Timestamp, TransactionId};
use std::slice::from_ref;

impl TransactionStep {
    /// As [`Self::evaluate`], but the check of a deleted span may search the log of the replica. Blocks on that log.
    pub(super) fn evaluate_with_log(
        &self,
        view: &RangeSnapshot,
        replica: &dyn LocalReplica,
    ) -> Result<Evaluation, RequestError> {
        if let Self::CheckReads { id, snapshot_ts, commit_ts, keys, spans } = self
            && snapshot_ts == commit_ts
            && let ([], [span]) = (&keys[..], &spans[..])
            && check_by_log(view, replica, (*id, *snapshot_ts), span)?
        {
            let result = StepResult::Checked(None);
            return Ok(Evaluation::Ready {
                mutations: Vec::new(),
                version: Timestamp::ZERO,
                result,
            });
        }
        self.evaluate(view)
    }
}

/// Fails with `WriteConflict` if the span has changed. False if the log cannot tell.
fn check_by_log(
    view: &RangeSnapshot,
    replica: &dyn LocalReplica,
    (id, snapshot_ts): (TransactionId, Timestamp),
    span: &Span,
) -> Result<bool, RequestError> {
    let (snapshot, tombstones) = (&*view.snapshot, &view.metadata.tombstones);
    view.check_version(snapshot_ts, &[], from_ref(span))?;
    let applied = AppliedState::load(snapshot, replica.range_id())?.unwrap_or_default();
    let Some(search) = replica.log_search(snapshot_ts, applied.index) else { return Ok(false) };
    // The log has the writes of the whole range, so a span with few keys is cheaper to scan.
    let (times, limit) = ((snapshot_ts, snapshot_ts), search.cost_records().clamp(1, CHECK_PAGE));
    let no_keys: &[Bytes] = &[];
    let scan = || check_reads(snapshot, tombstones, id, times, no_keys, from_ref(span), limit);
    let may_scan = !fault_point!(refuse "a small deleted span is checked by the log");
    if may_scan && scan()?.resume.is_none() {
        return Ok(true);
    }
    let Some((written, _)) = search.run(Timestamp::MAX) else { return Ok(false) };
    check_unwritten(snapshot, tombstones, (id, snapshot_ts), span, &written.keys)?;
    Ok(true)
}
