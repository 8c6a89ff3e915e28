//! Commits a chunk of a replication link. Unlike other writes, those of a chunk carry their version in the source
//! cluster (their origin), and in a two-way link they may lose against newer local writes.

use super::{Committer, INTENT_LIFETIME, SpanDeletion};
use crate::dispatch::{Dispatcher, first_attempt};
use crate::errors::Failure;
use crate::transaction::write::Write;
use bytes::Bytes;
use rangedb_proto::internal::v1::transaction_step;
use rangedb_types::{Span, Timestamp};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::Instant;

/// One attempt to commit a chunk.
pub(in crate::transaction) struct LinkCommit {
    pub(super) wire: transaction_step::Link,
    /// The origin and the expiry of each write; zero if it has none.
    origins: Vec<(Timestamp, Timestamp)>,
    lost: AtomicU64,
}

impl LinkCommit {
    pub(in crate::transaction) const fn new(
        wire: transaction_step::Link,
        origins: Vec<(Timestamp, Timestamp)>,
    ) -> Self {
        Self { wire, origins, lost: AtomicU64::new(0) }
    }

    pub(super) fn with_origin(
        &self,
        index: usize,
        write: transaction_step::Write,
    ) -> transaction_step::Write {
        let (origin, expiry) = self.origins[index];
        transaction_step::Write { origin_version: origin.0, expiry_version: expiry.0, ..write }
    }

    pub(super) fn count_lost(&self, writes: u64) {
        self.lost.fetch_add(writes, Ordering::Relaxed);
    }
}

/// Commits writes, and the deletion of disjoint spans, as the transaction `id`.
///
/// Writes without an origin conflict with versions above `id`. Makes a single attempt. Returns the version, and the
/// number of writes that lost against writes of this cluster.
pub(in crate::transaction) async fn commit_for_link(
    dispatcher: &Arc<Dispatcher>,
    id: Timestamp,
    (writes, link): (Vec<Write>, LinkCommit),
    spans: Vec<Span<Bytes>>,
    deadline: Instant,
) -> Result<(Timestamp, u64), Failure> {
    let link = Arc::new(link);
    // The link's position already keeps a deletion from being applied twice, so the request id only has to be unique.
    let request_id = (u128::from(link.wire.id) << 64) | u128::from(id.0);
    let identity = first_attempt(Bytes::copy_from_slice(&request_id.to_be_bytes()), id);
    let committer = Committer {
        snapshot: id,
        lifetime: dispatcher.timestamps.latest_seen().since(id) + INTENT_LIFETIME,
        deletion: (!spans.is_empty()).then(|| Arc::new(SpanDeletion { spans, identity })),
        link: Some(Arc::clone(&link)),
        ..Committer::blind(dispatcher, id, Arc::new(writes), deadline)
    };
    let version = if committer.deletion.is_some() {
        Box::pin(committer.two_phase()).await?
    } else {
        Box::pin(committer.run()).await?
    };
    Ok((version, link.lost.load(Ordering::Relaxed)))
}
