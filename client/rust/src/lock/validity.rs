//! The time for which a holder may assume that it has a lock.
//!
//! Invariant: a validity that has ended does not begin again, even if a late renewal succeeds.

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

#[derive(Debug)]
pub struct Validity {
    /// `None` if the validity was ended before its time.
    end: watch::Sender<Option<Instant>>,
}

impl Validity {
    pub fn until(end: Instant) -> Self {
        Self { end: watch::Sender::new(Some(end)) }
    }

    /// Asks the clock, because after a pause of the process the caller may run before any timer.
    pub fn is_valid(&self) -> bool {
        self.end.borrow().is_some_and(|end| Instant::now() < end)
    }

    pub fn extend(&self, until: Instant) {
        self.end.send_modify(|end| *end = end.filter(|end| Instant::now() < *end).map(|_| until));
    }

    pub fn end(&self) {
        self.end.send_replace(None);
    }

    /// Waits for the end.
    pub async fn ended(&self) {
        let mut changes = self.end.subscribe();
        loop {
            let end = *changes.borrow_and_update();
            let Some(end) = end.filter(|end| Instant::now() < *end) else { return };
            // After a change and after the time, the end is read again.
            let _ = timeout_at(end, changes.changed()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::time::advance;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn the_validity_lasts_until_its_last_extension() {
        let began = Instant::now();
        let validity = Validity::until(began + SECOND);
        tokio::join!(validity.ended(), async { validity.extend(began + 3 * SECOND) });
        assert!(began.elapsed() >= 3 * SECOND && !validity.is_valid());
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_renewal_does_not_revive_a_lock() {
        let began = Instant::now();
        let [expired, released] = [1, 9].map(|seconds| Validity::until(began + seconds * SECOND));
        assert!(expired.is_valid() && released.is_valid());
        advance(2 * SECOND).await;
        released.end();
        for validity in [expired, released] {
            validity.extend(began + 20 * SECOND);
            assert!(!validity.is_valid());
            validity.ended().await;
        }
        assert_eq!(began.elapsed(), 2 * SECOND);
    }
}
