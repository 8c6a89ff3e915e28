//! Tells the gateway what the lost attempts of a transaction have read and written, so that it can reserve those spans
//! for the next one (`docs/internals/contention.md`).

use super::begin::{TransactionOptions, transactions};
use super::optimistic::Transaction;
use super::scope::{SpansSlot, TransactionScope};
use crate::client::timed;
use crate::error::classify_status;
use crate::{Client, Error, Version};
use bytes::Bytes;
use rangedb_proto::v1::{ReadSpan, RollbackRequest};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Gateways reserve nothing before this many attempts are lost.
const LOSSES_MIN: u32 = 3;
/// Beyond these limits, neighbouring spans are joined.
const SPANS_MAX: usize = 10_000;
const BYTES_MAX: usize = 1 << 20;

/// The attempts of one transaction.
#[derive(Default)]
pub(super) struct LostAttempts {
    count: u32,
    /// Receives the spans of the present attempt.
    spans: Option<SpansSlot>,
    /// The token of the present attempt, if it has a reservation.
    reserved: Option<Bytes>,
    has_queued: Arc<AtomicBool>,
}

impl LostAttempts {
    /// Begins an attempt. All earlier ones were lost.
    pub(super) async fn begin(
        &mut self,
        client: &Client,
        options: TransactionOptions,
    ) -> Result<Transaction, Error> {
        let spans = self.spans.take().map(|slot| std::mem::take(&mut *slot.lock()));
        let (token, id) = match spans {
            Some(spans) => {
                let begun =
                    Box::pin(client.begin_again(options, self.count, joined(spans))).await?;
                self.reserved = begun.reserved.then(|| begun.token.clone());
                (begun.token, Version(begun.id))
            }
            None => client.begin_token(options).await?,
        };
        let scope = TransactionScope::new(client.clone(), token, id, options.isolation);
        self.count += 1;
        self.spans = (self.count >= LOSSES_MIN).then(|| scope.spans_at_end());
        Ok(Transaction { scope, has_queued: Arc::clone(&self.has_queued) })
    }

    /// True if the attempt that was just lost has waited for its turn in the gateway.
    pub(super) fn take_turn(&self) -> bool {
        self.has_queued.swap(false, Ordering::Relaxed)
    }

    /// Ends the reservation of an attempt, which may have sent no Commit.
    pub(super) async fn release(&mut self, client: &Client) {
        let Some(token) = self.reserved.take() else { return };
        let release = |client: Client| async move {
            let released = client.repeat(|gateway, time| {
                let request = RollbackRequest { token: token.clone(), key: Bytes::new() };
                let (mut rpc, request) = (transactions(gateway), timed(request, time));
                async move { rpc.rollback(request).await.map_err(classify_status) }
            });
            // After a failure the reservation expires.
            drop(released.await);
        };
        drop(client.clean_up(release).await);
    }
}

fn joined(mut spans: Vec<(Bytes, Bytes)>) -> Vec<ReadSpan> {
    spans.sort_unstable();
    let longest = spans.iter().map(|(start, end)| start.len() + end.len()).fold(1, usize::max);
    let count = (BYTES_MAX / longest).clamp(1, SPANS_MAX);
    let covering = |run: &[(Bytes, Bytes)]| {
        let end = run.iter().map(|(_, end)| end).max_by_key(|end| (end.is_empty(), *end));
        ReadSpan { start: run[0].0.clone(), end: end.cloned().unwrap_or_default() }
    };
    spans.chunks(spans.len().div_ceil(count).max(1)).map(covering).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_spans_are_joined_with_their_neighbours() {
        let span = |at| (format!("{at:05}").into(), format!("{at:05}x").into());
        let mut spans: Vec<(Bytes, Bytes)> = (0..2 * SPANS_MAX).map(span).collect();
        spans[2].1.clear();
        spans.reverse();
        let joined = joined(spans);
        assert_eq!(joined.len(), SPANS_MAX);
        assert_eq!(joined[0], ReadSpan { start: "00000".into(), end: "00001x".into() });
        assert_eq!(joined[1], ReadSpan { start: "00002".into(), end: Bytes::new() });
    }
}
