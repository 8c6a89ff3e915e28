//! Translates the context of a read into its version and the replicas that may answer it.

use super::grpc::KeyValueService;
use super::validation;
use crate::auth::Caller;
use rangedb_gateway_core::dispatch::{Dispatcher, ReadOptions, ReadPolicy};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::transaction::{Isolation, Token, TokenSigner};
use rangedb_proto::v1::RequestContext;
use rangedb_proto::v1::consistency::{Level, Stale};
use rangedb_types::{Span, Timestamp, is_before_end};
use std::time::Duration;
use tokio::time::Instant;

/// Below this maximum age, the time must be exact: the estimate may be some milliseconds late, and a version in the
/// future cannot be read.
const PRECISE_AGE_MS: u64 = 1000;
/// A range chooses the version of a scan from the last seconds.
const SCAN_VERSION_AGE_MAX: Duration = Duration::from_secs(10);

impl KeyValueService {
    /// The options of a read with this context.
    pub(super) async fn read_options(
        &self,
        caller: &Caller,
        context: Option<&RequestContext>,
        deadline: Instant,
    ) -> Result<ReadOptions, Failure> {
        let Self { dispatcher, tokens, .. } = self;
        let Some(context) = context else {
            return Ok(ReadOptions { accepts_newer: true, ..ReadOptions::default() });
        };
        if !context.transaction.is_empty() {
            return transaction_read_options(dispatcher, tokens, caller, context, deadline).await;
        }
        let at_version = Timestamp(context.at_version);
        dispatcher.cluster.history_start.check_read(at_version)?;
        let (version, policy) = match context.consistency.and_then(|it| it.level) {
            None | Some(Level::Linearizable(_)) => (at_version, ReadPolicy::Leader),
            Some(Level::Stale(stale)) => {
                if !at_version.is_zero() {
                    let message =
                        "a stale read determines its own version; set only one of the two";
                    return Err(Failure::invalid("context.at_version", message));
                }
                let session = Timestamp(context.session_version);
                (
                    stale_version(dispatcher, stale, deadline).await?.max(session),
                    ReadPolicy::StaleRead,
                )
            }
            Some(Level::Follower(_)) if at_version.is_zero() => {
                (dispatcher.timestamp(deadline).await?, ReadPolicy::FollowerRead)
            }
            Some(Level::Follower(_)) => (at_version, ReadPolicy::FollowerRead),
        };
        let accepts_newer = at_version.is_zero();
        let is_estimated = policy == ReadPolicy::StaleRead && version.0 > context.session_version;
        Ok(ReadOptions { version, policy, accepts_newer, is_estimated, ..ReadOptions::default() })
    }
}

/// Keeps a read away from the versions at which a link, a restore or a rewind had written only some of its keys.
/// `reads` tells whether it has keys of a span.
/// A read that cannot take a newer version fails with `VersionTooOld`, or with `Expired` in a transaction.
pub fn outside_copies(
    caller: &Caller,
    mut at: ReadOptions,
    reads: impl Fn(&Span) -> bool,
) -> Result<ReadOptions, Failure> {
    if at.version.is_zero() {
        return Ok(at);
    }
    let copy = caller.last_copy(|span, copy| {
        at.version < copy.ended && (at.accepts_newer || at.version > copy.began) && reads(span)
    });
    match copy {
        None => {}
        Some(copy) if at.accepts_newer => at.version = copy.ended,
        Some(_) if at.policy == ReadPolicy::LeaderAtSnapshot => return Err(Failure::Expired),
        Some(copy) => return Err(Failure::VersionTooOld { oldest: copy.ended }),
    }
    Ok(at)
}

/// As [`outside_copies`], for a scan. Its caller may read further pages at its version, so shortly after a copy it gets
/// a new timestamp.
pub async fn scan_outside_copies(
    dispatcher: &Dispatcher,
    caller: &Caller,
    mut at: ReadOptions,
    (start, end): (&[u8], &[u8]),
    deadline: Instant,
) -> Result<ReadOptions, Failure> {
    let reads = |span: &Span| is_before_end(&span.start, end) && is_before_end(start, &span.end);
    let now = dispatcher.timestamps.latest_seen();
    let recent =
        caller.last_copy(|span, it| now.since(it.ended) < SCAN_VERSION_AGE_MAX && reads(span));
    if at.version.is_zero() && recent.is_some() {
        at.version = dispatcher.timestamp(deadline).await?;
    }
    outside_copies(caller, at, reads)
}

/// The oracle's time as it was the maximum age ago. For larger ages the local estimate is precise enough, and needs no request to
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
        // The oracle's time leaps with its clock.
        Some(now) => now.max(dispatcher.timestamps.latest_seen()),
        None => dispatcher.timestamp(deadline).await?,
    };
    let version = dispatcher.timestamps.version_ago(Duration::from_millis(stale.max_age_ms), now);
    // Zero would mean the latest version.
    Ok(version.max(dispatcher.cluster.history_start.get()).max(Timestamp(1)))
}

/// The transaction of a token.
/// Another caller's token is `Invalid`, which is audited.
pub async fn own_token(
    tokens: &TokenSigner,
    token: &[u8],
    caller: &Caller,
    deadline: Instant,
) -> Result<Token, Failure> {
    let token = tokens.read(token, &caller.owner(), deadline).await;
    token.inspect_err(|failure| caller.record_refusal(failure))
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
    let token = own_token(tokens, &context.transaction, caller, deadline).await?;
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
