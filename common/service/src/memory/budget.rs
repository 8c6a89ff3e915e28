//! A budget of bytes that requests reserve from.

use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Reservations are counted in pages of this size, so that the budget of any machine fits a semaphore.
const PAGE_BYTES: u64 = 1 << 10;

/// A limited number of bytes that concurrent requests share. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ByteBudget {
    pages: Arc<Semaphore>,
    /// A whole number of pages.
    bytes_max: u64,
}

/// Reserved bytes, by default none. Dropping it returns them to the budget.
#[derive(Debug, Default)]
pub struct Reservation {
    pages: Option<OwnedSemaphorePermit>,
}

impl ByteBudget {
    pub fn new(bytes_max: u64) -> Self {
        let pages = usize::try_from(bytes_max / PAGE_BYTES).unwrap_or(Semaphore::MAX_PERMITS);
        let pages = pages.clamp(1, Semaphore::MAX_PERMITS);
        let bytes_max = pages as u64 * PAGE_BYTES;
        Self { pages: Arc::new(Semaphore::new(pages)), bytes_max }
    }

    pub const fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    pub fn free_bytes(&self) -> u64 {
        self.pages.available_permits() as u64 * PAGE_BYTES
    }

    pub fn used_bytes(&self) -> u64 {
        self.bytes_max.saturating_sub(self.free_bytes())
    }

    /// Reserves without waiting; `None` if too few bytes are free now.
    pub fn try_reserve(&self, bytes: u64) -> Option<Reservation> {
        let permit = Arc::clone(&self.pages).try_acquire_many_owned(pages(bytes)?).ok()?;
        Some(Reservation { pages: Some(permit) })
    }

    /// Like [`Self::try_reserve`], but a request that exceeds the budget reserves all of it.
    pub fn try_reserve_most(&self, bytes: u64) -> Option<Reservation> {
        self.try_reserve(bytes.min(self.bytes_max))
    }

    /// Waits until the bytes are free. Waiters are served in order. A request that exceeds the budget reserves all of
    /// it.
    pub async fn reserve(&self, bytes: u64) -> Reservation {
        let pages = pages(bytes.min(self.bytes_max)).unwrap_or(u32::MAX);
        let permit = Arc::clone(&self.pages).acquire_many_owned(pages).await;
        Reservation { pages: Some(permit.expect("the semaphore is never closed")) }
    }
}

fn pages(bytes: u64) -> Option<u32> {
    u32::try_from(bytes.div_ceil(PAGE_BYTES)).ok()
}

impl Reservation {
    /// The reserved bytes.
    pub fn bytes(&self) -> u64 {
        self.pages.as_ref().map_or(0, |pages| pages.num_permits() as u64 * PAGE_BYTES)
    }

    /// Releases what exceeds `bytes`.
    pub fn shrink_to(&mut self, bytes: u64) {
        drop(self.split_surplus(bytes));
    }

    /// Splits off what exceeds `bytes`.
    pub fn split_surplus(&mut self, bytes: u64) -> Self {
        let Some(held) = &mut self.pages else { return Self::default() };
        let keep = usize::try_from(bytes.div_ceil(PAGE_BYTES)).unwrap_or(usize::MAX);
        match held.num_permits().checked_sub(keep) {
            None | Some(0) => Self::default(),
            Some(surplus) => Self { pages: held.split(surplus) },
        }
    }

    /// Adds another reservation of the same budget.
    pub fn merge(&mut self, other: Self) {
        match (&mut self.pages, other.pages) {
            (Some(held), Some(more)) => held.merge(more),
            (held @ None, more) => *held = more,
            (Some(_), None) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn dropped_reservations_are_free_again() {
        let budget = ByteBudget::new(10 << 10);
        let mut first = budget.try_reserve(6 << 10).unwrap();
        assert!(budget.try_reserve(5 << 10).is_none() && budget.free_bytes() == 4 << 10);
        first.shrink_to(5 << 10);
        let second = budget.try_reserve((4 << 10) + 1).unwrap();
        assert_eq!(budget.free_bytes(), 0);
        first.merge(second);
        drop(first);
        assert_eq!(budget.used_bytes(), 0);
        drop(budget.reserve(1 << 40).await);
        let all = budget.try_reserve_most(1 << 40).unwrap();
        assert!(budget.try_reserve_most(1).is_none());
        drop(all);
        assert_eq!(budget.free_bytes(), 10 << 10);
    }

    #[tokio::test]
    async fn reservations_are_served_in_order() {
        let budget = ByteBudget::new(4 << 10);
        let held = budget.reserve(4 << 10).await;
        let large = tokio::spawn({
            let budget = budget.clone();
            async move { drop(budget.reserve(4 << 10).await) }
        });
        tokio::task::yield_now().await;
        assert!(budget.try_reserve(1).is_none());
        drop(held);
        large.await.unwrap();
        assert_eq!(budget.free_bytes(), 4 << 10);
    }
}
