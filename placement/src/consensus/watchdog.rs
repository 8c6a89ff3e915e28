//! Notices that openraft's core or the state machine makes no progress, for example because the disk is full or does
//! not respond. openraft's metrics then keep their last values, by which a leader would look alive for ever.
//!
//! Invariant: time counts in checks, not by a clock, so a process that is paused or gets no processor does not take
//! itself for stalled.

use super::types::Raft;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// After this time without progress, the member sends no messages of openraft, so that the others elect a leader …
const SILENT_AFTER: Duration = Duration::from_millis(1500);
/// … and after this time it is not ready.
const NOT_READY_AFTER: Duration = Duration::from_secs(3);

/// For how long this member has made no progress.
#[derive(Default)]
pub(super) struct Watchdog(Mutex<Duration>);

impl Watchdog {
    /// True if the member must neither lead nor campaign.
    pub(super) fn is_stalled(&self) -> bool {
        *self.0.lock() >= SILENT_AFTER
    }

    pub(super) fn is_stalled_for_long(&self) -> bool {
        *self.0.lock() >= NOT_READY_AFTER
    }

    /// Never returns.
    pub(super) async fn run(&self, raft: &Raft) {
        loop {
            let mut progress = std::pin::pin!(progress(raft));
            while timeout(CHECK_INTERVAL, &mut progress).await.is_err() {
                let was_stalled = self.is_stalled();
                *self.0.lock() += CHECK_INTERVAL;
                if self.is_stalled() && !was_stalled {
                    tracing::info!(
                        "consensus makes no progress; this member does not lead until it does"
                    );
                }
            }
            let length = std::mem::take(&mut *self.0.lock());
            if length >= SILENT_AFTER {
                tracing::info!(seconds = length.as_secs(), "consensus continues");
            }
            sleep(CHECK_INTERVAL).await;
        }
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
