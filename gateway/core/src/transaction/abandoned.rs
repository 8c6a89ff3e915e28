//! Resolves the intents and primaries of abandoned transactions, which no request encounters. Storage nodes find them
//! during garbage collection, and each gateway polls the nodes for them.
//!
//! Invariants: a transaction that may still be running is not touched; an intent that could not be resolved is found
//! again by its node.

use super::intent_conflict;
use super::steps::{Decided, mark_resolved, resolve_spans, transaction_of};
use crate::dispatch::Dispatcher;
use crate::errors::Failure;
use crate::metrics;
use crate::nodes::Node;
use futures::future::BoxFuture;
use rangedb_proto::internal::v1::node_client::NodeClient;
use rangedb_proto::internal::v1::{
    TakeAbandonedIntentsRequest, TakeAbandonedIntentsResponse, UnresolvedPrimary,
};
use rangedb_types::{Span, Timestamp, TransactionId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

/// The time between the beginnings of two rounds over the nodes.
const PERIOD: Duration = Duration::from_secs(5);
/// Time limit for a node's answer.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Largest accepted answer: a few hundred intents, with two keys each.
const FOUND_BYTES_MAX: usize = 16 << 20;
/// Time limits for resolving the listed intents of one transaction, and all of its intents.
const INTENTS_TIMEOUT: Duration = Duration::from_secs(5);
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(60);
/// After failures for this many transactions, the rest of a node's intents, or of its primaries, is skipped.
const FAILURES_MAX: usize = 8;

/// Resolves abandoned transactions, one at a time.
pub fn resolve_abandoned(dispatcher: Arc<Dispatcher>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut ticks = interval(PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            for node in dispatcher.nodes.all() {
                let Some(found) = fetch(&node).await else { continue };
                resolve_found(&dispatcher, found).await;
            }
        }
    })
}

async fn fetch(node: &Node) -> Option<TakeAbandonedIntentsResponse> {
    let mut rpc = NodeClient::new(node.channel()).max_decoding_message_size(FOUND_BYTES_MAX);
    let found = rpc.take_abandoned_intents(TakeAbandonedIntentsRequest {});
    let found = timeout(FETCH_TIMEOUT, found).await.ok()?.inspect_err(|status| {
        tracing::debug!(%status, "could not fetch abandoned intents from a node");
    });
    Some(found.ok()?.into_inner())
}

/// Resolves what one node has found. Stops after a few failures, so that unavailable ranges do not delay the intents
/// of other nodes.
async fn resolve_found(dispatcher: &Dispatcher, mut found: TakeAbandonedIntentsResponse) {
    // The sort is stable, so the intents of a transaction stay in the order of their keys.
    found.intents.sort_by_key(transaction_of);
    let mut failures = 0;
    for intents in found.intents.chunk_by(|a, b| a.id == b.id && a.primary == b.primary) {
        let deadline = Instant::now() + INTENTS_TIMEOUT;
        let resolved = intent_conflict::resolve_if_decided(dispatcher, intents, deadline).await;
        let count = resolved.map(|is_decided| if is_decided { intents.len() } else { 0 });
        if !record_result(transaction_of(&intents[0]), count, &mut failures) {
            break;
        }
    }
    failures = 0;
    for primary in &found.primaries {
        let count = resolve_transaction(dispatcher, primary).await.map(|()| 1);
        if !record_result(primary.id.unwrap_or_default().into(), count, &mut failures) {
            break;
        }
    }
}

/// Counts the resolved intents or primaries of a transaction, or its failure. False after too many failures.
fn record_result(
    id: TransactionId,
    resolved: Result<usize, Failure>,
    failures: &mut usize,
) -> bool {
    match resolved {
        Ok(count) => metrics::ABANDONED_RESOLVED.inc_by(count as u64),
        Err(error) => {
            tracing::debug!(%error, %id, "could not resolve an abandoned transaction");
            *failures += 1;
        }
    }
    *failures < FAILURES_MAX
}

/// Resolves the intents of a committed transaction in the spans that its primary names, and then marks the primary as
/// resolved. A primary that was stored at feature level 1 names no spans, so all ranges are visited.
async fn resolve_transaction(
    dispatcher: &Dispatcher,
    primary: &UnresolvedPrimary,
) -> Result<(), Failure> {
    let deadline = Instant::now() + TRANSACTION_TIMEOUT;
    let named = primary.intent_spans.iter().cloned();
    let mut spans: Vec<_> = named.map(|it| Span { start: it.start, end: it.end }).collect();
    if spans.is_empty() {
        spans.push(Span::all().into());
    }
    let id = primary.id.unwrap_or_default().into();
    let version = Timestamp(primary.commit_version);
    let decided = Decided { id, primary: &primary.key, version: Some(version) };
    resolve_spans(dispatcher, decided, &spans, deadline).await?;
    mark_resolved(dispatcher, id, &primary.key, version, deadline).await
}
