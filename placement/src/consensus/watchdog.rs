//! Notices that openraft's core or the state machine makes no progress, for example because the disk is full or does
//! not respond. openraft's metrics then keep their last values, by which a leader would look alive for ever.
//!
//! Invariant: time counts in checks, not by a clock, so a process that is paused or gets no processor does not take
//! itself for stalled.

use super::core::Core;
use super::types::Raft;
use parking_lot::Mutex;
use rangedb_host::poll_pause;
use rangedb_types::slow_disk::STALL_MAX;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// After this time without progress, the member sends no messages of openraft, so that the others elect a leader. If
/// their disks are slow too, it waits longer. After [`STALL_MAX`] it is also not ready.
const SILENT_AFTER_MIN: Duration = Duration::from_millis(1500);

#[derive(Clone, Copy, Default)]
struct Stall {
    /// For how long this member has made no progress.
    length: Duration,
    is_silent: bool,
}

#[derive(Default)]
pub(super) struct Watchdog(Mutex<Stall>);

impl Watchdog {
    /// True if the member has made no progress for at least one check.
    pub(super) fn is_waiting(&self) -> bool {
        !self.0.lock().length.is_zero()
    }

    /// True if the member must neither lead nor campaign.
    pub(super) fn is_stalled(&self) -> bool {
        self.0.lock().is_silent
    }

    pub(super) fn is_stalled_for_long(&self) -> bool {
        self.0.lock().length >= STALL_MAX
    }

    fn set(&self, stall: Stall) {
        let before = std::mem::replace(&mut *self.0.lock(), stall);
        if stall.is_silent && !before.is_silent {
            tracing::info!("consensus makes no progress; this member does not lead until it does");
        } else if before.is_silent && !stall.is_silent {
            tracing::info!(seconds = before.length.as_secs(), "consensus continues");
        }
    }
}

/// Never returns.
pub(super) async fn run(core: &Core) {
    let (watchdog, times) = (&core.network.watchdog, &core.network.write_times);
    loop {
        let mut progress = std::pin::pin!(progress(&core.raft));
        let (mut length, mut written) = (Duration::ZERO, times.total());
        while timeout(CHECK_INTERVAL, &mut progress).await.is_err() {
            // The core answers only after all earlier writes. Each one that ends is progress, unless it took clearly
            // longer than those of the other members.
            let (before, tolerated) = (written, core.tolerated_stall());
            written = times.total();
            let excused = written.saturating_sub(before).min(tolerated);
            length = (length + CHECK_INTERVAL).saturating_sub(excused);
            watchdog.set(Stall { length, is_silent: length >= SILENT_AFTER_MIN.max(tolerated) });
        }
        watchdog.set(Stall::default());
        poll_pause(CHECK_INTERVAL).await;
    }
}

/// Returns when the core has answered, and the state machine has applied something or has nothing to apply. Also
/// returns if openraft has stopped, which is reported elsewhere.
async fn progress(raft: &Raft) {
    let mut metrics = raft.metrics();
    let before = metrics.borrow().last_applied;
    let (reply, answer) = oneshot::channel();
    raft.external_request(move |state| {
        // The watchdog may have stopped; the send error is ignored.
        let _cancelled = reply.send(state.committed);
    });
    let Ok(committed) = answer.await else { return };
    let applied =
        metrics.wait_for(|now| now.last_applied >= committed || now.last_applied != before);
    let _stopped = applied.await.is_err();
}
