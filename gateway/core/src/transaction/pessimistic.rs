//! Pessimistic transactions: every call locks its keys with pessimistic intents, which the commit prewrites.
//!
//! The gateway keeps no state between calls. The primary and the spans of the locks are in the client's token.
//! A caller may lose a token or use an old one, so every Acquire that writes is recorded at the primary first.

use super::Keyed as _;
use super::commit::CLEAN_UP_TIMEOUT;
use super::digest::{combine, digest};
use super::locking::Locking;
use super::outcome::unknown_outcome;
use super::status_check::{StatusCheck, TransactionOutcome};
use super::steps::{Decided, execute_at, resolve_spans};
use super::token::{Isolation, PessimisticState, Token};
use super::write::{Write, WriteOp};
use crate::dispatch::Dispatcher;
use crate::errors::Failure;
use futures::future::BoxFuture;
use rangedb_proto::internal::v1::NodeValue;
use rangedb_proto::internal::v1::transaction_step::{self, Kind};
use rangedb_service::Budget;
use rangedb_service::calls::CallReservation;
use rangedb_types::limits::{BATCH_BYTES_MAX, LOCKED_WRITES_BYTES_MAX, LOCKED_WRITES_MAX};
use rangedb_types::{Timestamp, TransactionId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum length of the primary key, which is part of the token.
pub const PRIMARY_BYTES_MAX: usize = 1_500;
/// Lifetime of a transaction that is not renewed, in the oracle's time. It is shorter than the default timeout of a
/// call in the SDK, so that a call outlives the locks of a crashed client.
const PESSIMISTIC_LIFETIME: Duration = Duration::from_secs(4);

/// The keys' current values, the updated token, and the memory of the values.
type Acquired = (Vec<NodeValue>, Token, CallReservation);

/// Locks keys by pessimistic intents, and waits for other transactions that hold them. `writes` are sorted by key,
/// without duplicates. With `read`, the values count as read by the transaction; without it they lack their bytes.
/// After `Deadlock` the transaction is rolled back. After other failures some of the intents may have been written.
pub fn acquire<'a>(
    dispatcher: &'a Arc<Dispatcher>,
    token: &'a Token,
    now: Timestamp,
    (writes, read): (Vec<Write>, bool),
    budget: Budget,
) -> BoxFuture<'a, Result<Acquired, Failure>> {
    Box::pin(async move {
        let (began, deadline) = (Instant::now(), budget.deadline);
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
        let before = state.acquired_digest;
        record_call(state, &writes)?;
        let sets_snapshot = read && state.snapshot.is_zero();
        // The first call gives the primary its digest with the lock.
        if !first && state.acquired_digest != before {
            let digests = [before, state.acquired_digest];
            renew_primary(dispatcher, &token, now, digests, deadline).await?;
        }
        let renew_now = || {
            let waited = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
            let now = Timestamp::new(now.physical_ms().saturating_add(waited), 0);
            renew(dispatcher, &token, now, deadline)
        };
        let mut locking = Locking::new(dispatcher, wire(&token, now), (&writes, read), budget);
        let mut locked = if first { locking.lock_primary().await } else { Ok(()) };
        if locked.is_ok() {
            locked = renewing(first, locking.lock_rest(), &renew_now).await;
        }
        if let Err(Failure::Deadlock { .. }) = locked {
            // Roll back here: only the updated token covers the locks of this call, and the client never receives it.
            roll_back_in_background(dispatcher, &token);
        }
        locked?;
        // While the call waited for some keys, its locks on others may have expired, or a copy of it may have lost a
        // deadlock. All locks are valid as long as the primary's is, and all values are then still the latest.
        let mut snapshot = locking.version;
        if began.elapsed() >= PESSIMISTIC_LIFETIME / 2 {
            renew_now().await?;
        } else if let Some(version) = locking.common_version() {
            snapshot = version;
        } else if sets_snapshot && token.isolation != Isolation::ReadCommitted {
            // After a first call, this lifetime is the primary's already, so nothing is written.
            renew(dispatcher, &token, now, deadline).await?;
        }
        let (values, memory) = renewing(first, locking.into_values(snapshot), &renew_now).await?;
        if let Some(state) = token.pessimistic.as_mut().filter(|_| sets_snapshot) {
            state.snapshot = snapshot;
        }
        Ok((values, token, memory))
    })
}

/// The client cannot renew before its first call has returned the primary in a token, so that call does during `work`.
async fn renewing<'a, T>(
    is_first_call: bool,
    work: impl Future<Output = Result<T, Failure>>,
    renew_now: &(dyn Fn() -> BoxFuture<'a, Result<(), Failure>> + Sync),
) -> Result<T, Failure> {
    let renewals = async {
        loop {
            tokio::time::sleep(PESSIMISTIC_LIFETIME / 4).await;
            if let Err(ended @ Failure::Aborted) = renew_now().await {
                return ended;
            }
        }
    };
    tokio::select! {
        biased;
        done = work => done,
        ended = renewals, if is_first_call => Err(ended),
    }
}

/// Extends the lifetime of a running transaction.
/// Fails with `Aborted` or `AlreadyCommitted` if the transaction has ended.
pub fn renew<'a>(
    dispatcher: &'a Dispatcher,
    token: &'a Token,
    now: Timestamp,
    deadline: Instant,
) -> BoxFuture<'a, Result<(), Failure>> {
    Box::pin(renew_primary(dispatcher, token, now, [0, 0], deadline))
}

/// Unless the two digests are zero, also replaces the first by the second at the primary.
async fn renew_primary(
    dispatcher: &Dispatcher,
    token: &Token,
    now: Timestamp,
    [digest_before, digest_after]: [u64; 2],
    deadline: Instant,
) -> Result<(), Failure> {
    let state = token.pessimistic.as_ref().ok_or_else(not_pessimistic)?;
    if state.primary.is_empty() {
        return Ok(());
    }
    let kind = Kind::Renew(transaction_step::Renew {
        id: Some(TransactionId::new(token.id).into()),
        primary: state.primary.clone(),
        lifetime_ms: lifetime_ms(token, now),
        digest_before,
        digest_after,
    });
    execute_at(dispatcher, &state.primary, kind, deadline).await.map(drop)
}

fn lifetime_ms(token: &Token, now: Timestamp) -> u64 {
    u64::try_from((now.since(token.id) + PESSIMISTIC_LIFETIME).as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn wire(token: &Token, now: Timestamp) -> transaction_step::Transaction {
    let state = token.pessimistic.clone().unwrap_or_default();
    transaction_step::Transaction {
        id: Some(TransactionId::new(token.id).into()),
        snapshot_version: token.read_version().0,
        primary: state.primary,
        lifetime_ms: lifetime_ms(token, now),
        sequence: state.calls,
        acquired_digest: state.acquired_digest,
        aligned: false,
        link: None,
        balanced_quotas: Vec::new(),
    }
}

fn not_pessimistic() -> Failure {
    let message = "this transaction is optimistic: it locks no keys before its Commit";
    Failure::invalid("token", message)
}

/// Checks the writes of a Commit as far as the token allows. The nodes check that each key is locked.
pub(super) fn check_commit_writes(
    state: &PessimisticState,
    writes: &[Write],
) -> Result<(), Failure> {
    let is_covered =
        |write: &Write| state.spans.as_slice().iter().any(|it| it.contains(&write.key));
    let bytes: usize = writes.iter().map(Write::byte_size).sum();
    if writes.len() > LOCKED_WRITES_MAX
        || bytes > LOCKED_WRITES_BYTES_MAX
        || !writes.iter().all(is_covered)
    {
        let message = format!(
            "the Commit of a pessimistic transaction may write {LOCKED_WRITES_MAX} keys that it has locked, with \
             {LOCKED_WRITES_BYTES_MAX} bytes; write others with Acquire"
        );
        return Err(Failure::invalid("writes", message));
    }
    total_bytes(state, writes).map(drop)
}

/// The size of the transaction with these further writes. Fails unless it may contain them.
fn total_bytes(state: &PessimisticState, writes: &[Write]) -> Result<u64, Failure> {
    if writes.iter().any(Write::is_increment) {
        let message =
            "a pessimistic transaction cannot increment; lock and read the key, and put the sum";
        return Err(Failure::invalid("writes.increment", message));
    }
    let bytes = state.write_bytes + writes.iter().map(Write::byte_size).sum::<usize>() as u64;
    if bytes > BATCH_BYTES_MAX as u64 {
        let message = format!(
            "a transaction may write at most {BATCH_BYTES_MAX} bytes in all; divide it into several"
        );
        return Err(Failure::TooLarge { message });
    }
    Ok(bytes)
}

/// Adds the writes of one call to the state of a transaction.
fn record_call(state: &mut PessimisticState, writes: &[Write]) -> Result<(), Failure> {
    state.write_bytes = total_bytes(state, writes)?;
    state.calls += 1;
    if state.acquired_digest != 0 && writes.iter().any(|write| write.write_op != WriteOp::Check) {
        let numbers = [state.acquired_digest, state.calls.into(), digest(writes, None)];
        state.acquired_digest = combine(&numbers, []);
    }
    state.keys = state.keys.saturating_add(u32::try_from(writes.len()).unwrap_or(u32::MAX));
    writes.iter().for_each(|write| state.spans.add(&write.key));
    Ok(())
}

/// Rolls a transaction back after the client has its answer.
pub(super) fn roll_back_in_background(dispatcher: &Arc<Dispatcher>, token: &Token) {
    let (background, token) = (Arc::clone(dispatcher), token.clone());
    dispatcher.spawn_background(async move {
        let deadline = Instant::now() + CLEAN_UP_TIMEOUT;
        if let Err(error) = roll_back_pessimistic(&background, &token, deadline).await {
            tracing::debug!(%error, id = %token.id, "could not roll back a transaction");
        }
    });
}

/// Rolls a transaction back, and removes its locks. Fails with `AlreadyCommitted` if the transaction has committed,
/// and with `Unknown` if it may have.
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
        let (id, primary) = (TransactionId::new(token.id), &state.primary);
        let mut check = StatusCheck::deciding(dispatcher, id, primary, deadline);
        // The token of Begin commits nothing, so only later ones need a proof.
        check.without_intent = state.calls > 0;
        let outcome = check.run().await.map_err(|failure| unknown_outcome(failure, id, primary))?;
        if let TransactionOutcome::Committed(version) = outcome {
            return Err(Failure::AlreadyCommitted { version });
        }
        let decided = Decided { id, primary, version: None };
        resolve_spans(dispatcher, decided, state.spans.as_slice(), deadline).await
    })
}
