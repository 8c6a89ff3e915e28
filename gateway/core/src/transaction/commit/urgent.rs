//! Commits for a caller that has to keep up with a stream of changes from elsewhere, as a replication link does.

use super::{Committer, INTENT_LIFETIME, SpanDeletion};
use crate::dispatch::Dispatcher;
use crate::errors::Failure;
use crate::transaction::write::Write;
use bytes::Bytes;
use futures::future::BoxFuture;
use rangedb_proto::internal::v1::{WriteIdentity, transaction_step};
use rangedb_types::{Span, Timestamp};
use std::sync::Arc;
use tokio::time::Instant;

/// What every writing step carries: the description of the transaction, and some of its writes.
pub type StepContent = (transaction_step::Transaction, Vec<transaction_step::Write>);

/// Lets a caller use the fields of steps and of their results that the commit protocol does not interpret.
pub trait StepHooks: Send + Sync {
    /// Completes a step before it is sent. `part` has the index of each of its writes among those of the transaction.
    fn amend(&self, content: &mut StepContent, part: &[usize]);
    /// Receives the number of writes that a successful step has skipped, because they lost against stored versions.
    fn count_lost(&self, writes: u64);
}

/// As [`super::commit_at_snapshot`], but the commit is not paced and does not yield to younger transactions. It also
/// deletes the disjoint `spans`, as the request `identity`.
pub fn commit_urgent(
    dispatcher: &Arc<Dispatcher>,
    id: Timestamp,
    writes: Vec<Write>,
    (spans, identity): (Vec<Span<Bytes>>, WriteIdentity),
    hooks: Arc<dyn StepHooks>,
    deadline: Instant,
) -> BoxFuture<'_, Result<Timestamp, Failure>> {
    Box::pin(async move {
        let committer = Committer {
            snapshot: id,
            lifetime: dispatcher.timestamps.latest_seen().since(id) + INTENT_LIFETIME,
            deletion: (!spans.is_empty()).then(|| Arc::new(SpanDeletion { spans, identity })),
            is_urgent: true,
            hooks: Some(hooks),
            ..Committer::blind(dispatcher, id, Arc::new(writes), deadline)
        };
        if committer.deletion.is_some() {
            Box::pin(committer.two_phase()).await
        } else {
            Box::pin(committer.run()).await
        }
    })
}
