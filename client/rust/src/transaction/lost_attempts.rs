//! Passes what the gateway says of a conflict on to the next attempt of its transaction (`docs/internals/contention.md`).

use super::begin::{TransactionOptions, transactions};
use super::optimistic::Transaction;
use super::scope::TransactionScope;
use super::start::Start;
use crate::Client;
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_proto::error::{QUEUED_METADATA, detail_of};
use rangedb_proto::v1::RollbackRequest;
use std::sync::Arc;
use tonic::Status;

/// What the failed commits of a transaction have returned.
#[derive(Debug, Default)]
pub(super) struct LastConflict {
    /// The newest one; empty if there was none.
    retry_token: Bytes,
    /// The gateway has made the last attempt wait for its turn.
    has_queued: bool,
}

impl LastConflict {
    pub(super) fn record(&mut self, status: &Status) {
        self.has_queued = status.metadata().contains_key(QUEUED_METADATA);
        if let Some(detail) = detail_of(status).filter(|it| !it.retry_token.is_empty()) {
            self.retry_token = detail.retry_token;
        }
    }
}

/// Begins and ends the attempts of one transaction.
#[derive(Default)]
pub(super) struct TransactionAttempts {
    last_conflict: Arc<Mutex<LastConflict>>,
    /// Of the present attempt.
    start: Option<Arc<Start>>,
}

impl TransactionAttempts {
    /// Creates an attempt, which begins with its first read. All earlier ones were lost.
    pub(super) fn next_run(&mut self, client: &Client, options: TransactionOptions) -> Transaction {
        let retry_token = self.last_conflict.lock().retry_token.clone();
        let start = self.start.insert(Arc::new(Start::deferred(options, retry_token)));
        let scope = TransactionScope::new(client.clone(), Arc::clone(start), options.isolation);
        Transaction { scope, last_conflict: Arc::clone(&self.last_conflict) }
    }

    /// True if the attempt that was just lost has waited for its turn in the gateway.
    pub(super) fn take_turn(&self) -> bool {
        std::mem::take(&mut self.last_conflict.lock().has_queued)
    }

    /// Ends the reservation of an attempt, which may have sent no Commit.
    pub(super) async fn release(&mut self, client: &Client) {
        let reserved =
            |start: Arc<Start>| start.begun().filter(|it| it.reserved).map(|it| it.token.clone());
        let Some(token) = self.start.take().and_then(reserved) else { return };
        let release = |client: Client| async move {
            let request = RollbackRequest { token, key: Bytes::new() };
            let released = client.unary(
                client.attempts(),
                transactions,
                &request,
                |mut rpc, call| async move { rpc.rollback(call).await },
            );
            // After a failure the reservation expires.
            drop(released.await);
        };
        drop(client.clean_up(release).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::error::status_with_detail;
    use rangedb_proto::v1::ErrorDetail;
    use tonic::Code;

    #[test]
    fn an_error_without_a_retry_token_keeps_the_newest_one() {
        let mut last = LastConflict::default();
        for (given, kept) in [("", ""), ("first", "first"), ("", "first"), ("second", "second")] {
            let detail = ErrorDetail { retry_token: given.into(), ..ErrorDetail::default() };
            last.record(&status_with_detail(Code::Aborted, "lost", &detail));
            assert_eq!(last.retry_token, kept);
        }
    }
}
