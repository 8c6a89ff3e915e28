//! Writes many keys as sorted runs, for imports and restores (`docs/develop/import-export.md`).
//!
//! A run is a part of the keys that lies in one range. It is a one-phase commit of its own: one request, one latch, one
//! timestamp and one Raft entry, without intents. Invariant: a run is only ever divided, never joined with other keys.
//! So if an earlier attempt has committed one of its keys, it has committed all of them.

use super::range_batches::Keyed as _;
use super::steps::execute_step;
use super::write::Write;
use crate::dispatch::{Dispatcher, KeyBound, StepError, TransactionStep};
use crate::errors::Failure;
use crate::routing::KeyPosition;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use rangedb_host::SystemRandom;
use rangedb_proto::internal::v1::transaction_step::{self, Kind};
use rangedb_service::Budget;
use rangedb_types::{Random as _, Timestamp, TransactionId, is_before_end};

/// Limits of a run, which blocks other writes of its span; a single value may be larger.
///
/// The byte limit holds a whole file of a backup, and is large enough for storage nodes to ingest a run as a table
/// file.
pub const RUN_KEYS_MAX: usize = 16_384;
pub const RUN_BYTES_MAX: usize = 5 << 20;
const CONCURRENT_RUNS_MAX: usize = 8;
/// How often the runs of one call are divided again because ranges changed.
const REGROUPINGS_MAX: usize = 64;

#[derive(Clone, Copy, Debug, Default)]
pub struct RunOptions {
    /// The job that writes the runs. The write guard of this job lets them pass.
    pub job_id: Option<u64>,
    /// True if the runs commit at aligned timestamps, as the keys of an etcd store need.
    pub is_aligned: bool,
}

/// Writes keys that are sorted and distinct, not atomically. Returns a version at which all of them are written.
///
/// `snapshot` is a timestamp that no other call uses. A run fails if one of its keys has a newer version, so a run that
/// arrives late never replaces what its caller has written since.
/// After a failure, some runs may be written.
pub fn write_runs<'a>(
    dispatcher: &'a Dispatcher,
    snapshot: Timestamp,
    writes: &'a [Write],
    options: RunOptions,
    budget: Budget,
) -> BoxFuture<'a, Result<Timestamp, Failure>> {
    Box::pin(async move {
        // The digest only has to differ from that of another call with this snapshot.
        let id =
            TransactionId { start_ts: snapshot, writes_digest: SystemRandom.next_u64().max(1) };
        let mut undivided = vec![writes];
        let mut running = FuturesUnordered::new();
        let (mut version, mut regroupings) = (snapshot, 0);
        loop {
            while running.len() < CONCURRENT_RUNS_MAX
                && let Some(part) = undivided.pop()
            {
                let Some(first) = part.first() else { continue };
                let end = dispatcher
                    .range_end(&KeyPosition::At(first.key.clone()), budget.deadline)
                    .await?;
                let (run, rest) = part.split_at(run_length(part, &end));
                undivided.push(rest);
                running.push(commit_run(dispatcher, id, run, options, budget));
            }
            let Some((run, committed)) = running.next().await else { return Ok(version) };
            match committed {
                Ok(at) | Err(StepError::Failed(Failure::AlreadyCommitted { version: at })) => {
                    version = version.max(at)
                }
                Err(StepError::SeveralRanges) if regroupings < REGROUPINGS_MAX => {
                    regroupings += 1;
                    undivided.push(run);
                }
                // The token is refused if a copy of this call has written a key of the run. That copy may have divided the
                // keys differently, so the other keys are in doubt.
                Err(StepError::Failed(
                    Failure::Unknown(_) | Failure::Invalid { field: "token", .. },
                )) => {
                    return Err(Failure::unknown_transaction(snapshot, run[0].key.clone()));
                }
                Err(error) => return Err(error.into()),
            }
        }
    })
}

/// How many of the writes form the first run, in a range that ends at `end`.
fn run_length(writes: &[Write], end: &[u8]) -> usize {
    let mut bytes = 0;
    let fits = |write: &&Write| {
        // A long value stores its key twice, and escapes may double a key. The run must still fit into a Raft entry.
        bytes += write.byte_size() + write.key.len();
        bytes <= RUN_BYTES_MAX && is_before_end(&write.key, end)
    };
    writes.iter().take(RUN_KEYS_MAX).take_while(fits).count().max(1)
}

/// Commits a run in one phase. Returns the run along with the result, so that the caller can divide it again after a
/// split.
async fn commit_run<'a>(
    dispatcher: &Dispatcher,
    id: TransactionId,
    run: &'a [Write],
    options: RunOptions,
    budget: Budget,
) -> (&'a [Write], Result<Timestamp, StepError>) {
    let (first, last) = (run[0].key.clone(), run[run.len() - 1].key.clone());
    let transaction = transaction_step::Transaction {
        id: Some(id.into()),
        snapshot_version: id.start_ts.0,
        primary: first.clone(),
        // The lifetime does not matter, because a run leaves no intents.
        lifetime_ms: 1,
        sequence: 1,
        aligned: options.is_aligned,
        link: options.job_id.map(|id| transaction_step::Link { id, ..Default::default() }),
        acquired_digest: 0,
        balanced_quotas: Vec::new(),
    };
    let kind = Kind::OnePhaseCommit(transaction_step::OnePhaseCommit {
        transaction: Some(transaction),
        writes: run.iter().map(Write::to_wire).collect(),
        reads: None,
    });
    let step = TransactionStep { first, upper: KeyBound::Included(last), kind };
    let result = execute_step(dispatcher, step, budget).await;
    (run, result.map(|result| Timestamp(result.version)))
}

#[cfg(test)]
mod tests {
    use super::super::write::WriteOp;
    use super::*;
    use rangedb_types::limits::{KEY_BYTES_MAX, RAFT_ENTRY_BYTES_MAX};

    fn writes(count: usize, value_bytes: usize) -> Vec<Write> {
        let write_op = WriteOp::Put(vec![0; value_bytes].into());
        let write =
            |at| Write { key: format!("{at:05}").into(), write_op: write_op.clone(), ttl_ms: 0 };
        (0..count).map(write).collect()
    }

    #[test]
    fn a_run_ends_with_its_range_or_at_a_limit() {
        assert_eq!(run_length(&writes(100, 1), b""), 100);
        assert_eq!(run_length(&writes(100, 1), b"00040"), 40);
        assert_eq!(run_length(&writes(20_000, 1), b""), RUN_KEYS_MAX);
        assert_eq!(run_length(&writes(100, 300 << 10), b""), 17);
        assert_eq!(run_length(&writes(2, 6 << 20), b""), 1);
    }

    #[test]
    fn a_run_of_long_escaped_keys_fits_into_a_raft_entry() {
        let (key, value_bytes) = (vec![0; KEY_BYTES_MAX], 1_025);
        let write = Write { key: key.into(), ..writes(1, value_bytes).remove(0) };
        let length = run_length(&vec![write; 1_000], b"");
        assert!(length * (4 * KEY_BYTES_MAX + value_bytes + 100) < RAFT_ENTRY_BYTES_MAX);
    }
}
