//! Pessimistic transactions: every call locks its keys with pessimistic intents, which the commit prewrites.
//!
//! The gateway keeps no state between calls. The primary and the spans of the locks are in the client's token.

use super::Keyed as _;
use super::commit::{CLEAN_UP_TIMEOUT, INTENT_LIFETIME};
use super::outcome::{confirm_refusal, resolve_failed_commit};
use super::range_batches::{for_each_batch, for_each_range};
use super::read_set::{ReadCheck, ReadSet};
use super::status_check::{RollbackPolicy, StatusCheck, TransactionOutcome};
use super::steps::{commit_primary, execute_step, mark_in_background, single_key_step, undecided};
use super::token::{PessimisticState, Token};
use super::write::Write;
use crate::dispatch::{Dispatcher, KeyBound, TransactionStep};
use crate::errors::Failure;
use bytes::Bytes;
use futures::future::BoxFuture;
use rangedb_proto::internal::v1::NodeValue;
use rangedb_proto::internal::v1::transaction_step::{self, Kind, LockedSpan};
use rangedb_types::limits::BATCH_BYTES_MAX;
use rangedb_types::{Span, Timestamp, TransactionId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum length of the primary key, which is part of the token.
pub const PRIMARY_BYTES_MAX: usize = 1_500;
/// Lifetime of a transaction that is not renewed, in the oracle's time. It is shorter than the default timeout of a
/// call in the SDK, so that a call outlives the locks of a crashed client.
const PESSIMISTIC_LIFETIME: Duration = Duration::from_secs(4);
/// Maximum number of keys for a one-phase commit, if they lie in one range.
const ONE_PHASE_KEYS_MAX: u32 = 256;

/// Locks keys by pessimistic intents, and waits for other transactions that hold them. `writes` are sorted by key,
/// without duplicates. Returns the keys' current values and the updated token. With `read`, the values count as read
/// by the transaction.
/// After `WriteConflict`, `Aborted` or `KeyLocked` some of the intents may have been written. After `Deadlock` the
/// transaction is rolled back, and after `TooLarge` nothing was written.
pub fn acquire<'a>(
    dispatcher: &'a Arc<Dispatcher>,
    token: &'a Token,
    now: Timestamp,
    (writes, read): (Vec<Write>, bool),
    deadline: Instant,
) -> BoxFuture<'a, Result<(Vec<NodeValue>, Token), Failure>> {
    Box::pin(async move {
        let began = Instant::now();
        let mut token = token.clone();
        let Some(state) = &mut token.pessimistic else { return Err(not_pessimistic()) };
        let first = state.primary.is_empty();
        if first {
            state.primary = writes[0].key.clone();
            if state.primary.len() > PRIMARY_BYTES_MAX {
                let message = format!(
                    "the first key of a pessimistic transaction may have at most {PRIMARY_BYTES_MAX} bytes"
                );
                return Err(Failure::invalid("writes.key", message));
            }
        }
        record_call(state, &writes)?;
        let transaction = wire(&token, now);
        let step = |part: &[usize]| {
            Kind::Acquire(transaction_step::Acquire {
                transaction: Some(transaction.clone()),
                writes: part.iter().map(|at| writes[*at].to_wire()).collect(),
            })
        };
        // The primary's intent is written first, so that a status check caused by any other intent finds the primary.
        let (before, after) = if first { (vec![0], 1) } else { (Vec::new(), 0) };
        let mut values = vec![NodeValue::default(); writes.len()];
        let mut version = Timestamp::ZERO;
        for wanted in [before, (after..writes.len()).collect()] {
            let done = for_each_batch(dispatcher, &writes, wanted, deadline, &step).await;
            if let Some(failure) = done.failure {
                if let Failure::Deadlock { .. } = failure {
                    // Roll back here: only the updated token covers the locks of this call, and the client never receives
                    // it.
                    roll_back_in_background(dispatcher, &token);
                }
                return Err(failure);
            }
            for (part, result) in done.results {
                version = version.max(Timestamp(result.version));
                for (at, value) in part.into_iter().zip(result.values) {
                    values[at] = value;
                }
            }
        }
        if began.elapsed() >= PESSIMISTIC_LIFETIME / 2 {
            // While the call waited for some keys, its locks on others may have expired. All locks are valid as long as the
            // primary's is, so renew the primary.
            let waited = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
            let now = Timestamp::new(now.physical_ms().saturating_add(waited), 0);
            renew(dispatcher, &token, now, deadline).await?;
        }
        if let Some(state) = &mut token.pessimistic
            && read
            && state.snapshot.is_zero()
        {
            // All keys are locked, so at the largest read version all values are still the latest.
            state.snapshot = version;
        }
        Ok((values, token))
    })
}

/// Extends the lifetime of a running transaction.
/// Fails with `Aborted` or `AlreadyCommitted` if the transaction has ended.
pub fn renew<'a>(
    dispatcher: &'a Dispatcher,
    token: &'a Token,
    now: Timestamp,
    deadline: Instant,
) -> BoxFuture<'a, Result<(), Failure>> {
    Box::pin(async move {
        let state = token.pessimistic.as_ref().ok_or_else(not_pessimistic)?;
        if state.primary.is_empty() {
            return Ok(());
        }
        let kind = Kind::Renew(transaction_step::Renew {
            id: Some(TransactionId::new(token.id).into()),
            primary: state.primary.clone(),
            lifetime_ms: lifetime_ms(token, now),
        });
        execute_step(dispatcher, single_key_step(&state.primary, kind), deadline).await.map(|_| ())
    })
}

fn lifetime_ms(token: &Token, now: Timestamp) -> u64 {
    u64::try_from((now.since(token.id) + PESSIMISTIC_LIFETIME).as_millis()).unwrap_or(u64::MAX)
}

fn wire(token: &Token, now: Timestamp) -> transaction_step::Transaction {
    let state = token.pessimistic.clone().unwrap_or_default();
    transaction_step::Transaction {
        id: Some(TransactionId::new(token.id).into()),
        snapshot_version: token.read_version().0,
        primary: state.primary,
        lifetime_ms: lifetime_ms(token, now),
        sequence: state.calls,
        aligned: false,
        link: None,
    }
}

fn not_pessimistic() -> Failure {
    let message = "this transaction is optimistic: it locks no keys before its Commit";
    Failure::invalid("token", message)
}

/// Commits a pessimistic transaction. `reads` is the read set to check, if the transaction is serializable. `is_first`
/// means that the client has sent no earlier Commit for this transaction.
/// After `TransactionOutcomeUnknown` the writes may have been committed; after any other failure they were not.
pub fn commit_pessimistic<'a>(
    dispatcher: &'a Arc<Dispatcher>,
    token: &'a Token,
    now: Timestamp,
    (reads, is_first): (Option<ReadSet>, bool),
    deadline: Instant,
) -> BoxFuture<'a, Result<Timestamp, Failure>> {
    Box::pin(async move {
        let state = token.pessimistic.clone().ok_or_else(not_pessimistic)?;
        if state.primary.is_empty() {
            return Ok(token.id);
        }
        let reads = reads.filter(|reads| !reads.is_empty());
        let commit = PessimisticCommitter {
            dispatcher,
            token,
            state,
            transaction: wire(token, now),
            deadline,
        };
        let few_reads = reads.as_ref().is_none_or(ReadSet::fit_in_one_request);
        let one_phase = if few_reads && commit.state.keys <= ONE_PHASE_KEYS_MAX {
            commit.one_phase(reads.as_ref()).await
        } else {
            Err(Failure::SeveralRanges)
        };
        let is_whole = !matches!(one_phase, Err(Failure::SeveralRanges));
        let done = if is_whole { one_phase } else { commit.two_phase(reads.as_ref()).await };
        let done = match done.or_else(|failure| commit.result_after(failure)) {
            Err(failure) if !is_first => {
                resolve_failed_commit(
                    dispatcher,
                    commit.id(),
                    &commit.state.primary,
                    failure,
                    deadline,
                )
                .await
            }
            // A copy of this Commit with an earlier timestamp may pass the check of reads that this one has failed.
            Err(failure) if !is_whole => {
                confirm_refusal(dispatcher, commit.id(), &commit.state.primary, failure, deadline)
                    .await
            }
            done => done,
        };
        match &done {
            Ok(_) if is_whole => {}
            Ok(version) => commit.resolve_in_background(Some(*version)),
            // A read has changed, the transaction yields to another one, or its keys cannot be written. Release its locks,
            // which would only make other transactions wait.
            Err(
                Failure::WriteConflict { .. }
                | Failure::KeyLocked { .. }
                | Failure::ReadOnly { .. }
                | Failure::PrefixClosed { .. },
            ) => {
                roll_back_in_background(dispatcher, token);
            }
            Err(Failure::TransactionOutcomeUnknown { .. }) => {}
            // The locks stay: the client may roll the transaction back, or try again.
            Err(_) => {}
        }
        done
    })
}

/// Adds the writes of one call to the state of a transaction.
fn record_call(state: &mut PessimisticState, writes: &[Write]) -> Result<(), Failure> {
    state.write_bytes += writes.iter().map(Write::byte_size).sum::<usize>() as u64;
    if state.write_bytes > BATCH_BYTES_MAX as u64 {
        let message = format!(
            "a transaction may write at most {BATCH_BYTES_MAX} bytes in all; divide it into several"
        );
        return Err(Failure::TooLarge { message });
    }
    state.calls += 1;
    state.keys = state.keys.saturating_add(u32::try_from(writes.len()).unwrap_or(u32::MAX));
    writes.iter().for_each(|write| state.spans.add(&write.key));
    Ok(())
}

/// Rolls a transaction back after the client has its answer.
fn roll_back_in_background(dispatcher: &Arc<Dispatcher>, token: &Token) {
    let (background, token) = (Arc::clone(dispatcher), token.clone());
    dispatcher.spawn_background(async move {
        let deadline = Instant::now() + CLEAN_UP_TIMEOUT;
        if let Err(error) = roll_back_pessimistic(&background, &token, deadline).await {
            tracing::debug!(%error, id = %token.id, "could not roll back a transaction");
        }
    });
}

/// Rolls a transaction back, and removes its locks. Fails with `AlreadyCommitted` if the transaction has committed.
pub fn roll_back_pessimistic<'a>(
    dispatcher: &'a Arc<Dispatcher>,
    token: &'a Token,
    deadline: Instant,
) -> BoxFuture<'a, Result<(), Failure>> {
    Box::pin(async move {
        let state = token.pessimistic.clone().ok_or_else(not_pessimistic)?;
        if state.primary.is_empty() {
            return Ok(());
        }
        let check = StatusCheck {
            dispatcher,
            id: TransactionId::new(token.id),
            primary: &state.primary,
            push_above: Timestamp::ZERO,
            rollback: RollbackPolicy::Always,
            without_intent: false,
            deadline,
        };
        match check.run().await? {
            TransactionOutcome::Committed(version) => {
                return Err(Failure::AlreadyCommitted { version });
            }
            TransactionOutcome::RolledBack | TransactionOutcome::Pending { .. } => {}
        }
        let transaction = wire(token, token.id);
        let commit = PessimisticCommitter { dispatcher, token, state, transaction, deadline };
        commit.resolve_spans(None).await
    })
}

struct PessimisticCommitter<'a> {
    dispatcher: &'a Arc<Dispatcher>,
    token: &'a Token,
    state: PessimisticState,
    transaction: transaction_step::Transaction,
    deadline: Instant,
}

impl PessimisticCommitter<'_> {
    /// A pessimistic transaction has only one set of writes, so its id has no digest.
    const fn id(&self) -> TransactionId {
        TransactionId::new(self.token.id)
    }

    fn result_after(&self, failure: Failure) -> Result<Timestamp, Failure> {
        match failure {
            Failure::AlreadyCommitted { version } => Ok(version),
            Failure::OutcomeUnknown { .. } => Err(Failure::TransactionOutcomeUnknown {
                id: self.token.id,
                primary: self.state.primary.clone(),
            }),
            failure => Err(failure),
        }
    }

    fn locked_span(&self, start: &Bytes, end: &Bytes) -> LockedSpan {
        let transaction = Some(self.transaction.clone());
        LockedSpan { transaction, start: start.clone(), end: end.clone(), reads: None }
    }

    /// One-phase commit, if all spans lie in one range.
    async fn one_phase(&self, reads: Option<&ReadSet>) -> Result<Timestamp, Failure> {
        let spans = self.state.spans.as_slice();
        let Some((Span { start, .. }, Span { end, .. })) = spans.first().zip(spans.last()) else {
            return Ok(self.token.id);
        };
        let own = LockedSpan { reads: reads.map(ReadSet::to_wire), ..self.locked_span(start, end) };
        let (first, upper) = (start.clone(), KeyBound::Excluded(end.clone()));
        let (first, upper) = match reads {
            Some(reads) => reads.extend_bounds(first, upper),
            None => (first, upper),
        };
        let step = TransactionStep { first, upper, kind: Kind::CommitSpan(own) };
        let result = execute_step(self.dispatcher, step, self.deadline).await?;
        Ok(Timestamp(result.version))
    }

    async fn two_phase(&self, reads: Option<&ReadSet>) -> Result<Timestamp, Failure> {
        let prewrite =
            |start: &Bytes, end: &Bytes| Kind::PrewriteSpan(self.locked_span(start, end));
        let spans = self.state.spans.as_slice();
        for_each_range(self.dispatcher, spans, self.deadline, &prewrite)
            .await
            .map_err(undecided)?;
        loop {
            let version = self.dispatcher.timestamp(self.deadline).await?;
            if let Some(reads) = reads {
                let check = ReadCheck {
                    dispatcher: self.dispatcher,
                    id: self.id(),
                    snapshot: self.token.read_version(),
                    version,
                    waits_for_older: false,
                    deadline: self.deadline,
                };
                check.run(reads).await.map_err(undecided)?;
            }
            let (id, primary, spans) = (self.id(), &self.state.primary, &self.state.spans);
            match commit_primary(self.dispatcher, id, primary, version, spans, self.deadline).await
            {
                Err(Failure::CommitTooEarly { .. }) => {}
                done => return done,
            }
        }
    }

    async fn resolve_spans(&self, version: Option<Timestamp>) -> Result<(), Failure> {
        let resolve = |start: &Bytes, end: &Bytes| {
            Kind::Resolve(transaction_step::Resolve {
                id: Some(self.id().into()),
                commit_version: version.unwrap_or_default().0,
                start: start.clone(),
                end: end.clone(),
                keys: Vec::new(),
            })
        };
        for_each_range(self.dispatcher, self.state.spans.as_slice(), self.deadline, &resolve).await
    }

    /// Resolves the remaining intents after the client has its answer.
    fn resolve_in_background(&self, version: Option<Timestamp>) {
        let (dispatcher, token) = (Arc::clone(self.dispatcher), self.token.clone());
        let (state, transaction) = (self.state.clone(), self.transaction.clone());
        self.dispatcher.spawn_background(async move {
            let deadline = Instant::now() + CLEAN_UP_TIMEOUT.max(INTENT_LIFETIME);
            let primary = state.primary.clone();
            let committer =
                PessimisticCommitter { dispatcher: &dispatcher, token: &token, state, transaction, deadline };
            let resolved = async {
                committer.resolve_spans(version).await?;
                match version {
                    Some(version) => {
                        mark_in_background(&dispatcher, committer.id(), &primary, version, deadline).await
                    }
                    None => Ok(()),
                }
            };
            if let Err(error) = resolved.await {
                tracing::debug!(%error, id = %token.id, "some intents of a transaction were not resolved");
            }
        });
    }
}
