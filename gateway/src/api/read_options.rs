//! Translates the context of a read into its version and the replicas that may answer it.
//!
//! Owns: the meaning of consistency levels and transaction tokens for reads. Must not know: routes, links.

use super::validation;
use crate::auth::Caller;
use crate::dispatch::{Dispatcher, ReadOptions, ReadPolicy};
use crate::errors::Failure;
use crate::transaction::{Isolation, TokenSigner};
use rangedb_proto::v1::RequestContext;
use rangedb_proto::v1::consistency::{Level, Stale};
use rangedb_types::Timestamp;
use tokio::time::Instant;

/// Below this maximum age, the time must be exact: the estimate may be some milliseconds late, and a version in the
/// future cannot be read.
const PRECISE_AGE_MS: u64 = 1000;

/// The options of a read with this context.
///
/// # Errors
/// `Invalid` for an invalid token or contradictory fields; `Expired`; `PlacementUnavailable`.
pub async fn read_options(
    dispatcher: &Dispatcher,
    tokens: &TokenSigner,
    caller: &Caller,
    context: Option<&RequestContext>,
    deadline: Instant,
) -> Result<ReadOptions, Failure> {
    let Some(context) = context else {
        return Ok(ReadOptions { accepts_newer: true, ..ReadOptions::default() });
    };
    if !context.transaction.is_empty() {
        return transaction_read_options(dispatcher, tokens, caller, context, deadline).await;
    }
    let at_version = Timestamp(context.at_version);
    dispatcher.history_start.check(at_version)?;
    let (version, policy) = match context.consistency.and_then(|it| it.level) {
        None | Some(Level::Linearizable(_)) => (at_version, ReadPolicy::Leader),
        Some(Level::Stale(stale)) => {
            if !at_version.is_zero() {
                let message = "a stale read determines its own version; set only one of the two";
                return Err(Failure::invalid("context.at_version", message));
            }
            let session = Timestamp(context.session_version);
            (stale_version(dispatcher, stale, deadline).await?.max(session), ReadPolicy::StaleRead)
        }
        Some(Level::Follower(_)) if at_version.is_zero() => {
            (dispatcher.timestamp(deadline).await?, ReadPolicy::FollowerRead)
        }
        Some(Level::Follower(_)) => (at_version, ReadPolicy::FollowerRead),
    };
    let accepts_newer = at_version.is_zero();
    Ok(ReadOptions { version, policy, accepts_newer, ..ReadOptions::default() })
}

/// The oracle's time minus the maximum age. For larger ages the local estimate is precise enough, and needs no request to
/// placement.
async fn stale_version(
    dispatcher: &Dispatcher,
    stale: Stale,
    deadline: Instant,
) -> Result<Timestamp, Failure> {
    if stale.max_age_ms == 0 {
        let message =
            "the maximum age must be at least 1 ms; for the latest state use a linearizable read";
        return Err(Failure::invalid("context.consistency.stale.max_age_ms", message));
    }
    let estimate = dispatcher.timestamps.estimate().filter(|_| stale.max_age_ms >= PRECISE_AGE_MS);
    let now = match estimate {
        // The oracle's time leaps when the leader of placement changes.
        Some(now) => now.max(dispatcher.timestamps.latest_seen()),
        None => dispatcher.timestamp(deadline).await?,
    };
    let version = Timestamp::new(now.physical_ms().saturating_sub(stale.max_age_ms), 0);
    // Zero would mean the latest version.
    Ok(version.max(dispatcher.history_start.get()).max(Timestamp(1)))
}

async fn transaction_read_options(
    dispatcher: &Dispatcher,
    tokens: &TokenSigner,
    caller: &Caller,
    context: &RequestContext,
    deadline: Instant,
) -> Result<ReadOptions, Failure> {
    if context.at_version != 0 {
        let message = "a transaction determines the version of its reads";
        return Err(Failure::invalid("context.at_version", message));
    }
    if !validation::is_linearizable(context) {
        let message = "the isolation level of the transaction determines what its reads return";
        return Err(Failure::invalid("context.consistency", message));
    }
    let token = tokens.read(&context.transaction, &caller.owner(), deadline).await?;
    if token.is_expired(dispatcher.timestamps.latest_seen()) {
        return Err(Failure::Expired);
    }
    let mut version = token.read_version();
    if version.is_zero() && token.isolation != Isolation::ReadCommitted {
        let message =
            "this transaction has no snapshot yet: call TakeSnapshot, or Acquire with `read`";
        return Err(Failure::invalid("context.transaction", message));
    }
    let mut reader = Timestamp::ZERO;
    if token.pessimistic.is_some() {
        // A pessimistic transaction reads its own writes, and one snapshot of everything else.
        reader = token.id;
        if version.is_zero() {
            version = dispatcher.timestamp(deadline).await?;
        }
    }
    Ok(ReadOptions {
        version,
        reader,
        policy: ReadPolicy::LeaderAtSnapshot,
        ..ReadOptions::default()
    })
}
