//! Warns of a transaction that would lose every run: its closure writes its keys through the client, or it reads the
//! key that a lock renews.

use super::scope::TransactionScope;
use crate::Client;
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_types::Span;
use rangedb_types::key::next_key;
use rangedb_types::text::excerpt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::task::futures::TaskLocalFuture;

/// Further writes of a run are compared only with the keys that the transaction has used before them.
const OUTSIDE_WRITES_MAX: usize = 1_000;

tokio::task_local! {
    static CURRENT: Arc<ClosureRun>;
}

/// One run of the closure of `transact`.
pub(super) struct ClosureRun {
    txn: TransactionScope,
    /// What the closure has written outside the transaction, which may use these keys later.
    outside_writes: Mutex<Vec<Span<Bytes>>>,
    has_warned: AtomicBool,
}

impl ClosureRun {
    pub(super) fn new(txn: TransactionScope, has_warned: bool) -> Arc<Self> {
        Arc::new(Self { txn, outside_writes: Mutex::default(), has_warned: has_warned.into() })
    }

    /// Checks the writes that `closure` makes in its own task.
    pub(super) fn observe<F: Future>(
        self: &Arc<Self>,
        closure: F,
    ) -> TaskLocalFuture<Arc<Self>, F> {
        CURRENT.scope(Arc::clone(self), closure)
    }

    /// Drops the handle of the transaction. Returns whether this run or an earlier one has warned.
    pub(super) fn finish(self: Arc<Self>) -> bool {
        let writes = std::mem::take(&mut *self.outside_writes.lock());
        writes.iter().for_each(|span| self.check(span));
        // They are also outside any transaction that encloses this one.
        self.txn.client().check_outside_writes(writes);
        self.has_warned.load(Ordering::Relaxed)
    }

    fn check(&self, written: &Span<Bytes>) {
        if self.txn.conflicts_with(written) && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                key = excerpt(&written.start),
                "a transaction conflicts with itself: its closure writes one of its keys through the client, and every \
                 run repeats that write; write through `txn`, and pass `txn` to helpers"
            );
        }
    }
}

pub(super) fn warn_of_lease(key: &[u8]) {
    tracing::warn!(
        key = excerpt(key),
        "a transaction has read the key of a lock, and conflicts with each renewal; name the lock outside the prefix \
         that is read, for example below `locks/`"
    );
}

impl Client {
    /// Call it before a write is sent. Does nothing outside the closure of a `transact` of this client.
    pub(crate) fn check_outside_writes(&self, spans: impl IntoIterator<Item = Span<Bytes>>) {
        let Ok(run) = CURRENT.try_with(Arc::clone) else { return };
        // Another client may belong to another cluster.
        if !Arc::ptr_eq(&self.shared(), &run.txn.client().shared()) {
            return;
        }
        let mut kept = run.outside_writes.lock();
        for span in spans {
            run.check(&span);
            if kept.len() < OUTSIDE_WRITES_MAX {
                kept.push(span);
            }
        }
    }

    /// As [`Self::check_outside_writes`], for single keys.
    pub(crate) fn check_outside_keys<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) {
        let span_of = |key: &Bytes| Span { start: key.clone(), end: Bytes::from(next_key(key)) };
        self.check_outside_writes(keys.into_iter().map(span_of));
    }
}
