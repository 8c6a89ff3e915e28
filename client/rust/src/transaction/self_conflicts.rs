//! Ends a transaction whose closure writes its keys through the client: it would lose every run, and repeat that write in
//! each. Warns of one that reads the key that a lock renews, which only delays it.

use super::scope::TransactionScope;
use crate::{Client, Error};
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rangedb_types::Span;
use rangedb_types::key::next_key;
use rangedb_types::text::excerpt;
use std::sync::{Arc, OnceLock};
use tokio::task::futures::TaskLocalFuture;

/// A run with more writes through the client is not repeated, because one of them may have caused its conflict.
const OUTSIDE_WRITES_MAX: usize = 10_000;
const REMEDY: &str = "write through `txn`, and pass `txn` to helpers";

tokio::task_local! {
    static CURRENT: Arc<ClosureRun>;
}

/// One run of the closure of `transact`.
pub(super) struct ClosureRun {
    txn: TransactionScope,
    /// The run whose closure has called this `transact`.
    outer: Option<Arc<Self>>,
    /// What the closure has written outside the transaction, which may use these keys later.
    outside_writes: Mutex<Vec<Span<Bytes>>>,
    /// The first write that was refused. The closure may have ignored the error.
    refusal: OnceLock<Error>,
}

/// What the writes of a closure through the client leave of its transaction.
pub(super) enum Interference {
    None,
    /// It may commit. After a conflict it ends with this error.
    Unrepeatable(Error),
    Failed(Error),
}

impl ClosureRun {
    pub(super) fn new(txn: TransactionScope) -> Arc<Self> {
        let outer = CURRENT.try_with(Arc::clone).ok();
        Arc::new(Self { txn, outer, outside_writes: Mutex::default(), refusal: OnceLock::new() })
    }

    /// Checks the writes that `closure` makes in its own task.
    pub(super) fn observe<F: Future>(
        self: &Arc<Self>,
        closure: F,
    ) -> TaskLocalFuture<Arc<Self>, F> {
        CURRENT.scope(Arc::clone(self), closure)
    }

    /// Drops the handle of the transaction.
    pub(super) fn finish(self: Arc<Self>) -> Interference {
        if let Some(refusal) = self.refusal.get() {
            return Interference::Failed(refusal.clone());
        }
        let writes = self.outside_writes.lock();
        if let Some(written) = writes.iter().find(|span| self.txn.conflicts_with(span)) {
            let key = excerpt(&written.start);
            return Interference::Failed(self_conflict(&format!(
                "uses `{key}` after it has written that key through the client; that write is not undone"
            )));
        }
        if writes.len() > OUTSIDE_WRITES_MAX {
            let message = format!(
                "the transaction has a conflict, and does not run again, because its closure has written more than \
                 {OUTSIDE_WRITES_MAX} keys through the client; those writes are not undone: {REMEDY}"
            );
            return Interference::Unrepeatable(invalid(message));
        }
        Interference::None
    }

    fn check(&self, spans: &[Span<Bytes>]) -> Result<(), Error> {
        let Some(written) = spans.iter().find(|span| self.txn.conflicts_with(span)) else {
            return Ok(());
        };
        let key = excerpt(&written.start);
        let what = format!("writes its key `{key}` through the client; that write was not sent");
        Err(self.refusal.get_or_init(|| self_conflict(&what)).clone())
    }

    fn record(&self, spans: &[Span<Bytes>]) {
        let mut kept = self.outside_writes.lock();
        let room = OUTSIDE_WRITES_MAX + 1 - kept.len();
        kept.extend(spans.iter().take(room).cloned());
    }
}

fn self_conflict(what: &str) -> Error {
    invalid(format!(
        "the transaction conflicts with itself, and is not committed: its closure {what}; {REMEDY}"
    ))
}

fn invalid(message: String) -> Error {
    Error::Invalid { field: "transaction".to_owned(), message }
}

pub(super) fn warn_of_lease(key: &[u8]) {
    tracing::warn!(
        key = excerpt(key),
        "a transaction has read the key of a lock, and conflicts with each renewal; name the lock outside the prefix \
         that is read, for example below `locks/`"
    );
}

impl Client {
    /// The Begin of the transaction whose closure makes a call through this client, unless it has begun. What the closure
    /// reads in that way is then not older than the snapshot, so a write that depends on it still conflicts with later ones.
    pub(crate) fn begin_enclosing(&self) -> Option<BoxFuture<'static, Result<(), Error>>> {
        let unbegun = CURRENT.try_with(|innermost| {
            let mut runs = std::iter::successors(Some(&**innermost), |run| run.outer.as_deref());
            let run = runs.find(|run| Arc::ptr_eq(&self.shared(), &run.txn.client().shared()))?;
            (!run.txn.has_begun()).then(|| run.txn.share())
        });
        let txn = unbegun.ok()??;
        Some(Box::pin(async move { txn.id().await.map(drop) }))
    }

    /// Call it before a write is sent. Does nothing outside the closure of a `transact` of this client.
    ///
    /// # Errors
    /// `Invalid` if the write would make that transaction conflict, or one that encloses it.
    pub(crate) fn check_outside_writes(
        &self,
        spans: impl IntoIterator<Item = Span<Bytes>>,
    ) -> Result<(), Error> {
        let Ok(innermost) = CURRENT.try_with(Arc::clone) else { return Ok(()) };
        let spans: Vec<_> = spans.into_iter().collect();
        // Another client is a concurrent writer like any other, and may belong to another cluster.
        let runs = std::iter::successors(Some(&*innermost), |run| run.outer.as_deref())
            .filter(|run| Arc::ptr_eq(&self.shared(), &run.txn.client().shared()));
        runs.clone().try_for_each(|run| run.check(&spans))?;
        runs.for_each(|run| run.record(&spans));
        Ok(())
    }

    /// As [`Self::check_outside_writes`], for single keys.
    pub(crate) fn check_outside_keys<'a>(
        &self,
        keys: impl IntoIterator<Item = &'a Bytes>,
    ) -> Result<(), Error> {
        let span_of = |key: &Bytes| Span { start: key.clone(), end: Bytes::from(next_key(key)) };
        self.check_outside_writes(keys.into_iter().map(span_of))
    }
}
