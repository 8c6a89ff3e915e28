//! Latches order the requests of one range that touch the same keys.
//!
//! Latches exist only in the memory of the leader and are never replicated.
//!
//! Invariants:
//!
//! * Two overlapping latches are held at the same time only if they have the same mode, which is not exclusive.
//! * A latch waits only for overlapping latches that were requested earlier. A request takes one latch, of any number
//!   of parts. So there is neither deadlock nor starvation, in any mode.
//! * Two copies of one request never hold their latches at the same time.
//! * Dropping a latch releases it, whether it is held or still waits.
//! * Reads take no latch. They wait for [`Writers`], which delays no write.

mod chains;
mod scope;
mod table;

pub use chains::{Chain, ChainEnd};
pub use scope::{Mode, Part, ReadKeys, Scope, within};

use super::error::RequestError;
use parking_lot::Mutex;
use rangedb_mvcc::BudgetShare;
use rangedb_service::traces::TraceSpan;
use rangedb_types::{RequestId, invariant, planted};
use smallvec::SmallVec;
use std::sync::Arc;
use table::{LatchTable, Ticket};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// Maximum number of latches that wait for the same keys. Further requests are refused at once, because they would time
/// out in the queue anyway. The latches of different keys are limited only by the node's budget.
pub const WAITING_MAX: usize = 16_384;

const TOO_MANY_WAITING: RequestError =
    RequestError::Overloaded("too many writes wait for their keys");
pub(super) const NOT_GRANTED_IN_TIME: RequestError =
    RequestError::NotReady("the deadline passed while other writes held the same keys");

/// The latches of one range.
#[derive(Clone, Default)]
pub struct Latches {
    table: Arc<Mutex<LatchTable>>,
}

impl Latches {
    /// `share` counts the latches that wait.
    pub fn new(share: BudgetShare) -> Self {
        Self { table: Arc::new(Mutex::new(LatchTable::new(share))) }
    }

    /// Frees the memory that earlier latches have left unused.
    pub fn shrink(&self) {
        self.table.lock().shrink();
    }

    /// Adds a latch to the queue. Never waits: see [`Latch::is_held`] and [`Latch::wait`].
    pub fn enqueue(&self, scope: Scope, mode: Mode) -> Result<Latch, RequestError> {
        self.enqueue_all([Part { scope, mode }])
    }

    /// Adds a latch of several parts, which are granted together.
    pub fn enqueue_all(&self, parts: impl Into<Parts>) -> Result<Latch, RequestError> {
        let parts = parts.into();
        self.add(&mut self.table.lock(), parts, None)
    }

    /// Adds a shared or chained latch for a request. While a copy of the request has one, it adds an exclusive latch
    /// instead, which waits for the outcome of that copy.
    pub fn enqueue_shared(
        &self,
        scope: Scope,
        mode: Mode,
        id: RequestId,
    ) -> Result<Latch, RequestError> {
        let mut table = self.table.lock();
        let is_alone = !table.sharing.contains(&id) || planted!("copies-share-a-latch");
        let mode = if is_alone { mode } else { Mode::Exclusive };
        self.add(&mut table, Parts::from([Part { scope, mode }]), is_alone.then_some(id))
    }

    fn add(
        &self,
        table: &mut LatchTable,
        parts: Parts,
        sharing: Option<RequestId>,
    ) -> Result<Latch, RequestError> {
        let (ticket, granted) = table.enqueue(&parts, WAITING_MAX).ok_or(TOO_MANY_WAITING)?;
        table.sharing.extend(sharing);
        let table = Arc::clone(&self.table);
        Ok(Latch { ticket, parts, granted, sharing, is_in_chain: false, table })
    }

    /// The requests that may be writing these keys now.
    pub fn writers(&self, keys: ReadKeys<'_>) -> Writers {
        let table = self.table.lock();
        Writers { last: table.last_writer(keys, Ticket::MAX), grants: table.grants() }
    }

    /// Resolves when the writers of these keys have released their latches.
    pub async fn released(&self, keys: ReadKeys<'_>, writers: Writers) {
        let Some(last) = writers.last else { return };
        // Waits for the newest writer first. Writes mostly end in order of arrival, so the loop seldom repeats.
        let next_release = || {
            let mut table = self.table.lock();
            table.last_writer(keys, last).map(|ticket| table.release_of(ticket))
        };
        while let Some(release) = next_release() {
            release.await.expect("the table notifies when the latch is released");
        }
    }

    /// True if no write can have changed the keys since `writers` was listed: they had no writer then, and the range
    /// has granted no latch since.
    pub fn had_no_writers_since(&self, writers: Writers) -> bool {
        writers.is_empty() && self.table.lock().grants() == writers.grants
    }

    /// The number of latches that are held or waiting.
    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.table.lock().len()
    }

    /// True if no latch is held or waiting.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The writes that held latches on some keys at one moment. A read of those keys waits for these writes.
#[derive(Clone, Copy)]
pub struct Writers {
    last: Option<Ticket>,
    /// How many latches the range had granted when the writers were listed.
    grants: u64,
}

impl Writers {
    pub const fn is_empty(self) -> bool {
        self.last.is_none()
    }
}

/// Most latches have one part, which needs no allocation.
type Parts = SmallVec<Part, 1>;

/// A latch that is held or waiting.
pub struct Latch {
    ticket: Ticket,
    parts: Parts,
    /// Resolves when the latch is granted; `None` once it is held.
    granted: Option<oneshot::Receiver<()>>,
    /// The request that this latch has added to `LatchTable::sharing`.
    sharing: Option<RequestId>,
    is_in_chain: bool,
    table: Arc<Mutex<LatchTable>>,
}

impl Latch {
    /// True if the latch was granted at once, or [`Self::wait`] has succeeded.
    pub fn is_held(&self) -> bool {
        self.granted.is_none()
    }

    /// Asserts that a write holds its latch. Reads without a timestamp wait only for the holders of latches, and would
    /// miss any other write.
    pub fn assert_held(&self) {
        invariant!(self.is_held(), "a write holds its latch before it requests its version");
    }

    /// Makes a held latch of one key a member of that key's chain, until the latch is released. Called at most once.
    pub fn join_chain(&mut self) -> Chain {
        debug_assert!(self.is_held() && !self.is_in_chain, "a held latch joins its chain once");
        self.is_in_chain = true;
        self.table.lock().chains.join(&self.parts[0].scope.listed()[0])
    }

    /// Waits until the latch is held; `NotReady` at the deadline.
    pub async fn wait(&mut self, deadline: Instant) -> Result<(), RequestError> {
        let Some(granted) = self.granted.as_mut() else { return Ok(()) };
        let _span = TraceSpan::step("latch_wait");
        let outcome = timeout_at(deadline, granted).await.map_err(|_| NOT_GRANTED_IN_TIME)?;
        outcome.expect("a waiting latch leaves the table only when it is granted");
        self.granted = None;
        Ok(())
    }
}

impl Drop for Latch {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        if let Some(id) = &self.sharing {
            table.sharing.remove(id);
        }
        if self.is_in_chain {
            table.chains.leave(&self.parts[0].scope.listed()[0]);
        }
        let freed = table.release(self.ticket, self.parts.as_slice());
        drop(table);
        // Waiters are woken outside the table's lock, because a woken task may drop its latch on this thread.
        for waiter in freed {
            // The waiter may have been dropped meanwhile; it releases its latch itself.
            let _ = waiter.send(());
        }
    }
}

#[cfg(test)]
mod tests;
