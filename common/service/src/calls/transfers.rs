//! Registers transfers of requests and responses, so that stalled ones can be cancelled.
//!
//! Owns: the registry. Must not know: what is transferred.

use super::CallMemory;
use super::metrics;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

/// Interval between two checks for stalled transfers.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A request that a client is sending, or a response that it is reading.
pub(super) trait Transfer: Send + Sync {
    /// When to cancel the transfer if the client makes no progress until then; `None` if it does not wait for the
    /// client. The time is shorter if other calls wait for memory.
    fn ends_at(&self, is_short: bool) -> Option<Instant>;

    /// Cancels the transfer and frees its memory.
    fn end(&self);
}

/// The transfers that hold much memory or wait for their client, by their addresses.
#[derive(Clone, Debug, Default)]
pub(super) struct Transfers(Arc<Mutex<HashMap<usize, Weak<dyn Transfer>>>>);

/// A transfer that is in the registry until this is dropped.
pub(super) struct Registered<T> {
    pub(super) transfer: Arc<T>,
    transfers: Transfers,
}

impl<T> Drop for Registered<T> {
    fn drop(&mut self) {
        self.transfers.0.lock().remove(&Arc::as_ptr(&self.transfer).addr());
    }
}

impl Transfers {
    pub(super) fn register<T: Transfer + 'static>(&self, transfer: T) -> Registered<T> {
        let transfer = Arc::new(transfer);
        self.0.lock().insert(Arc::as_ptr(&transfer).addr(), Arc::<T>::downgrade(&transfer));
        Registered { transfer, transfers: self.clone() }
    }

    /// Cancels the transfers that have stalled for too long. Returns their number.
    fn end_stalled(&self, now: Instant, is_short: bool) -> u64 {
        // Transfers are cancelled without the lock, because that may drop others, which need it.
        let open: Vec<_> = self.0.lock().values().filter_map(Weak::upgrade).collect();
        let mut ended = 0;
        for transfer in open {
            if transfer.ends_at(is_short).is_some_and(|end| end <= now) {
                transfer.end();
                // It may live on for as long as its client reads nothing.
                self.0.lock().remove(&Arc::as_ptr(&transfer).addr());
                ended += 1;
            }
        }
        ended
    }
}

impl CallMemory {
    /// Cancels stalled transfers and updates the server's metrics until `stop`.
    pub async fn watch(self, server: &'static str, stop: CancellationToken) {
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while let Some(now) = stop.run_until_cancelled(checks.tick()).await {
            let ended = self.transfers().end_stalled(now, self.is_short());
            if ended > 0 {
                metrics::TRANSFERS_ENDED.with_label_values(&[server]).inc_by(ended);
                tracing::info!(ended, "cancelled calls whose clients stopped sending or receiving");
            }
            metrics::update(server, &self);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Stalled(Instant);

    impl Transfer for Stalled {
        fn ends_at(&self, _is_short: bool) -> Option<Instant> {
            Some(self.0)
        }

        fn end(&self) {}
    }

    #[test]
    fn a_cancelled_transfer_is_counted_once() {
        let (transfers, now) = (Transfers::default(), Instant::now());
        let _open = transfers.register(Stalled(now));
        assert_eq!(transfers.end_stalled(now, false), 1);
        assert_eq!(transfers.end_stalled(now, false), 0);
    }
}
