//! Checks that the leaders have stored a batch of a restore or rewind.

use crate::metrics::RESTORE_CHECKSUMS;
use crate::runner::deadline;
use bytes::Bytes;
use rangedb_gateway_core::dispatch::{Dispatcher, Execution, Operation, ReadOptions};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::reads::batch_get;
use rangedb_gateway_core::transaction::{Write, WriteOp};
use rangedb_proto::checksum;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::{NodeScan, NodeScanResult};
use rangedb_types::Timestamp;
use rangedb_types::key::next_key;
use tokio::time::Instant;

/// The keys and values that a node reads for one checksum.
const PAGE_BYTES: u64 = 1 << 20;
/// The keys that are read with one request.
pub(super) const COMPARED_KEYS_MAX: usize = 4_096;

/// True if the span of a batch has exactly its puts at `version`, as after a full backup. The leader reads the span from
/// its engine, and returns checksums. False at the first difference, if the range was split, and if the scan fails.
pub(super) async fn span_matches(
    dispatcher: &Dispatcher,
    writes: &[Write],
    version: Timestamp,
) -> bool {
    let (Some(first), Some(last)) = (writes.first(), writes.last()) else { return true };
    let puts = writes.iter().filter_map(|write| match &write.write_op {
        WriteOp::Put(value) => Some((&write.key, value)),
        WriteOp::Delete | WriteOp::Check => None,
        WriteOp::Increment { .. } => unreachable!("a restore writes values"),
    });
    let puts: Vec<_> = puts.collect();
    let (mut rest, mut start) = (&puts[..], first.key.clone());
    let at = ReadOptions { version, background: true, ..ReadOptions::default() };
    loop {
        let scan = NodeScan {
            start,
            end: next_key(&last.key).into(),
            limit: rest.len() as u64 + 1,
            bytes_max: PAGE_BYTES,
            checksum_only: true,
            ..NodeScan::default()
        };
        let scan = Operation::Scan(scan, at.clone());
        let execution = Execution::new(Instant::now(), deadline(), false);
        let Ok(answered) = dispatcher.execute(&scan, execution).await else { return false };
        let Answer::Scan(page) = answered.answer else { return false };
        let Some(count) = matching_puts(&page, rest) else { return false };
        rest = &rest[count..];
        let Some(resume) = page.resume else {
            let matches = rest.is_empty() && answered.route.descriptor.span.contains(&last.key);
            RESTORE_CHECKSUMS.inc_by(matches.into());
            return matches;
        };
        start = resume;
    }
}

/// The number of entries of a page, if the puts begin with them.
fn matching_puts(page: &NodeScanResult, puts: &[(&Bytes, &Bytes)]) -> Option<usize> {
    let (count, stored) = (usize::try_from(page.count).ok()?, page.checksum?);
    (checksum::of_entries(puts.get(..count)?.iter().copied()) == stored).then_some(count)
}

/// Reads each key of a batch at `version`, and fails if one differs.
pub(super) async fn compare_keys(
    dispatcher: &Dispatcher,
    writes: &[Write],
    version: Timestamp,
) -> Result<(), Failure> {
    let keys: Vec<Bytes> = writes.iter().map(|write| write.key.clone()).collect();
    let at = ReadOptions { version, background: true, ..ReadOptions::default() };
    let (values, _memory) = match batch_get(dispatcher, &keys, at, deadline(), true).await {
        // A cache keeps versions only for seconds. The batch is written again.
        Err(Failure::VersionTooOld { .. }) => return Err(Failure::TransactionTooOld),
        read => read?,
    };
    let stored = values
        .into_iter()
        .map(|it| if it.found { WriteOp::Put(it.value) } else { WriteOp::Delete });
    if !stored.eq(writes.iter().map(|write| write.write_op.clone())) {
        let message = format!("keys that were written at version {version} read back differently");
        return Err(Failure::Corrupt { message });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_match_only_with_the_same_keys_and_values() {
        let puts =
            [("a", "12"), ("b", "")].map(|(key, value)| (Bytes::from(key), Bytes::from(value)));
        let puts = puts.each_ref().map(|(key, value)| (key, value));
        for (stored, expected) in [
            (vec![], Some(0)),
            (vec![("a", "12")], Some(1)),
            (vec![("a", "12"), ("b", "")], Some(2)),
            (vec![("a", "13")], None),
            (vec![("a1", "2")], None),
            (vec![("b", "")], None),
            (vec![("a", "12"), ("b", ""), ("c", "")], None),
        ] {
            let (count, checksum) =
                (stored.len() as u64, Some(checksum::of_entries(stored.clone())));
            let page = NodeScanResult { count, checksum, ..NodeScanResult::default() };
            assert_eq!(matching_puts(&page, &puts), expected, "{stored:?}");
        }
    }
}
