//! Commits the oracle's window: extends it while timestamps are requested, and ends it before a handover.

use super::TimestampService;
use crate::consensus::Term;
use crate::oracle::window::WindowExtension;
use crate::state::{Command, Response};
use rangedb_host::poll_pause;
use rangedb_types::{PlacementId, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How often a window that is in use is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long one extension may take. A second proposal would only wait behind the first, so this is a last resort.
const EXTENSION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a handover waits for the end of the window. Without it the successor waits, as after a crash.
const END_TIMEOUT: Duration = Duration::from_secs(1);
/// An extension that takes longer than this and its syncs has met an outage. The next one will not, and a long window
/// would make a successor wait.
const ROUND_TRIPS_MAX: Duration = Duration::from_millis(500);

/// Keeps the oracle from allocating until it is dropped.
struct Handover<'a>(&'a TimestampService);

impl<'a> Handover<'a> {
    fn begin(service: &'a TimestampService) -> Self {
        let mut current = service.current.lock();
        current.handovers += 1;
        current.kept_until = None;
        Self(service)
    }
}

impl Drop for Handover<'_> {
    fn drop(&mut self) {
        self.0.current.lock().handovers -= 1;
        self.0.extended.send_modify(|count| *count += 1);
    }
}

impl TimestampService {
    /// If this member leads, has one of the `successors` elected, which goes on at the last timestamp without a wait.
    /// Returns when another member leads, or in bounded time. If none does, this one allocates timestamps again.
    pub(crate) async fn hand_over(&self, successors: BTreeSet<PlacementId>) {
        let may_end = self.consensus.leadership().borrow().is_leader;
        let _handover = may_end.then(|| Handover::begin(self));
        if may_end && self.consensus.has_live_leader() {
            self.end_window().await;
        }
        self.consensus.hand_over(successors).await;
    }

    async fn end_window(&self) {
        let deadline = Instant::now() + END_TIMEOUT;
        let Ok(_proposing) = timeout_at(deadline, self.proposing.lock()).await else { return };
        let end = self.current.lock().oracle.as_mut().and_then(|(_, it)| it.end(self.clock.now()));
        if let Some(end) = end
            && let Err(error) = self.consensus.propose(Command::EndTimestamps(end), deadline).await
        {
            tracing::debug!(%error, "the timestamp window was not ended");
        }
    }

    /// Extends the window, one extension at a time.
    pub(super) async fn keep_window(self: Arc<Self>) {
        loop {
            let is_kept = self.current.lock().kept_until.is_some();
            if is_kept {
                let _elapsed =
                    timeout_at(poll_pause(CHECK_INTERVAL).deadline(), self.extend.notified()).await;
            } else {
                self.extend.notified().await;
            }
            let _proposing = self.proposing.lock().await;
            if let Some((term, command)) = self.due_command() {
                let began = Instant::now();
                let until = self.commit_extension(term, command).await;
                let took_max = self.consensus.disk_delay() + ROUND_TRIPS_MAX;
                let mut current = self.current.lock();
                match (until, &mut current.oracle) {
                    (Some(until), Some((known, oracle))) if *known == term => {
                        oracle.window_committed(until, began.elapsed().min(took_max));
                    }
                    // The requests that still wait confirm leadership, and ask again.
                    _ => current.kept_until = None,
                }
            }
            self.extended.send_modify(|count| *count += 1);
        }
    }

    /// The extension that is due, with the term of its oracle.
    fn due_command(&self) -> Option<(Term, Command)> {
        let (mut current, now) = (self.current.lock(), self.clock.now());
        current.kept_until.take_if(|until| *until < now.at);
        let (term, oracle) = current.kept_until.and(current.oracle)?;
        let WindowExtension { until, lead_ms } = oracle.due_extension(now)?;
        Some((term, Command::ReserveTimestamps { until, lead_ms }))
    }

    /// Returns the end of the window if the extension was committed in `term`.
    async fn commit_extension(&self, term: Term, command: Command) -> Option<Timestamp> {
        let mut leadership = self.consensus.leadership();
        let proposal = self.consensus.propose_in_term(command, Instant::now() + EXTENSION_TIMEOUT);
        let result = tokio::select! {
            biased;
            _ = leadership.wait_for(|now| now.term > term) => return None,
            result = proposal => result,
        };
        match result {
            Ok((Response::Timestamps { until }, appended_in)) => {
                return (appended_in == term).then_some(until);
            }
            Ok((other, _)) => tracing::warn!(?other, "unexpected response to a window extension"),
            Err(error) => tracing::debug!(%error, "the timestamp window was not extended"),
        }
        None
    }
}
