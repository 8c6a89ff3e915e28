//! Counts the memory that one call holds in all its large reservations: for its request, the decoded form, what it has
//! read, and its answer. If these exceed the budget together, the call waits for itself, and no retry can succeed.

use crate::memory::Reservation;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

tokio::task_local! {
    static ACCOUNT: CallAccount;
}

/// The count of one call. It is allocated with the first large reservation.
#[derive(Clone, Debug, Default)]
pub struct CallAccount(OnceLock<Arc<AtomicU64>>);

impl CallAccount {
    /// That of the running call, for a task that continues it.
    pub fn current() -> Self {
        ACCOUNT.try_with(Self::clone).unwrap_or_default()
    }

    /// Counts the reservations that `work` makes.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        ACCOUNT.scope(self, work)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.get().map_or(0, |bytes| bytes.load(Ordering::Relaxed))
    }
}

/// A reservation whose bytes are counted in an account until it is dropped.
#[derive(Debug, Default)]
pub(super) struct CountedReservation {
    reservation: Reservation,
    /// `None` outside of a call.
    account: Option<Arc<AtomicU64>>,
}

impl CountedReservation {
    /// Counts it for the running call.
    pub(super) fn new(reservation: Reservation) -> Self {
        let account = ACCOUNT.try_with(|it| Arc::clone(it.0.get_or_init(Arc::default))).ok();
        let mut counted = Self { reservation: Reservation::default(), account };
        counted.add(reservation);
        counted
    }

    pub(super) fn bytes(&self) -> u64 {
        self.reservation.bytes()
    }

    pub(super) fn merge(&mut self, mut other: Self) {
        if self.bytes() == 0 {
            *self = other;
        } else {
            self.add(other.take());
        }
    }

    pub(super) fn split_surplus(&mut self, bytes: u64) -> Self {
        Self { reservation: self.reservation.split_surplus(bytes), account: self.account.clone() }
    }

    fn add(&mut self, reservation: Reservation) {
        if let Some(account) = &self.account {
            account.fetch_add(reservation.bytes(), Ordering::Relaxed);
        }
        self.reservation.merge(reservation);
    }

    fn take(&mut self) -> Reservation {
        if let Some(account) = &self.account {
            account.fetch_sub(self.bytes(), Ordering::Relaxed);
        }
        std::mem::take(&mut self.reservation)
    }
}

impl Drop for CountedReservation {
    fn drop(&mut self) {
        drop(self.take());
    }
}
