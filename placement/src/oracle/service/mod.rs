//! Allocates batches of timestamps on the leader.
//!
//! A batch is allocated under the leader's lease, or after a quorum round. The window is extended ahead of the clock,
//! but only while there are requests. A member allocates nothing before it has compared its clock with those of the
//! other members, and repeats that regularly.

mod clock_monitor;

use self::clock_monitor::ClockMonitor;
use super::window::{BATCH_MAX, Oracle, WindowExtension};
use crate::consensus::{Consensus, LeadershipError, Term};
use crate::metrics::TIMESTAMPS;
use crate::state::{Command, Response};
use parking_lot::Mutex;
use rangedb_host::Tasks;
use rangedb_placement_client::LocalOracle;
use rangedb_types::{ClusterId, MonotonicClock, Timestamp, WallClock, invariant, planted};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How long one extension of the window may take.
const EXTENSION_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause of a batch that would take the timestamps too far ahead.
const LEAD_PAUSE: Duration = Duration::from_millis(2);

/// How often the clock is compared with the other members' clocks.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);
/// Pause before the next comparison if too few members answered.
const COMPARE_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// No timestamps were allocated. The request can always be repeated, also on another member.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimestampError {
    #[error("this placement member is not the leader")]
    NotLeader { address: Option<String> },
    #[error("the quorum did not answer in time")]
    Timeout,
    #[error("this placement member has stopped")]
    Stopped,
}

impl From<LeadershipError> for TimestampError {
    fn from(error: LeadershipError) -> Self {
        match error {
            LeadershipError::NotLeader { address } => Self::NotLeader { address },
            LeadershipError::Timeout => Self::Timeout,
            LeadershipError::Stopped => Self::Stopped,
        }
    }
}

/// The state of the oracle in the present term.
#[derive(Default)]
struct OracleState {
    /// The oracle of the last term in which this member's leadership was confirmed.
    oracle: Option<(Term, Oracle)>,
    /// The requested extension of the window in that term.
    wanted: Option<WindowExtension>,
    /// All timestamps that this process has handed out, in any term, are below this one.
    allocated_end: Timestamp,
}

/// Allocates timestamps while this member leads.
pub struct TimestampService {
    consensus: Arc<Consensus>,
    clock: ClockMonitor,
    /// True after the first comparison with the other members' clocks.
    compared: watch::Sender<bool>,
    current: Mutex<OracleState>,
    extend: Notify,
    /// Counts finished extensions, successful or not.
    extended: watch::Sender<u64>,
    tasks: Tasks,
}

enum Attempt {
    Allocated(Timestamp),
    /// The window must be extended first; wait for the end of the next extension.
    NeedsWindow,
    /// Leadership was confirmed for another caller in a later term.
    LaterTerm,
    /// The timestamps are too far ahead of the time for a batch of this size.
    TooEarly,
    /// The replicated window is wrong, and the member stops.
    Halted,
}

impl TimestampService {
    /// Starts the service and its background tasks.
    pub fn start(
        consensus: Arc<Consensus>,
        wall: Arc<dyn WallClock>,
        monotonic: Arc<dyn MonotonicClock>,
    ) -> Arc<Self> {
        let service = Arc::new(Self {
            clock: ClockMonitor::new(consensus.id(), wall, monotonic),
            consensus,
            compared: watch::channel(false).0,
            current: Mutex::default(),
            extend: Notify::new(),
            extended: watch::channel(0).0,
            tasks: Tasks::default(),
        });
        service.tasks.spawn(|stop| Arc::clone(&service).extend_windows(stop));
        service.tasks.run(Arc::clone(&service).compare_clocks());
        service
    }

    /// Allocates `count` timestamps (at least one, at most [`BATCH_MAX`]) without waiting, and returns the first. All of
    /// them are above every timestamp that any caller received before this call. `None` without a lease or a window:
    /// then [`Self::batch`] gets them.
    pub fn batch_under_lease(&self, count: u32) -> Option<Timestamp> {
        let term = self.consensus.leased_term()?;
        if !*self.compared.borrow() {
            return None;
        }
        match self.attempt(term, count) {
            Attempt::Allocated(first) => Some(first),
            _ => None,
        }
    }

    /// The same after a quorum round, so the state that is read next is up to date, too. Returns the first timestamp,
    /// and the number.
    pub async fn batch(
        &self,
        count: u32,
        deadline: Instant,
    ) -> Result<(Timestamp, u32), TimestampError> {
        let count = count.clamp(1, BATCH_MAX);
        loop {
            let term = self.consensus.confirm_for_timestamps(deadline).await?;
            self.wait_for_comparison(deadline).await?;
            let mut extended = self.extended.subscribe();
            match self.attempt(term, count) {
                Attempt::Allocated(first) => return Ok((first, count)),
                Attempt::LaterTerm => continue,
                Attempt::Halted => return Err(TimestampError::Stopped),
                Attempt::TooEarly if Instant::now() >= deadline => {
                    return Err(self.deadline_error());
                }
                Attempt::TooEarly => {
                    tokio::time::sleep(LEAD_PAUSE).await;
                    continue;
                }
                Attempt::NeedsWindow => {}
            }
            match tokio::time::timeout_at(deadline, extended.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(TimestampError::Stopped),
                Err(_) => return Err(self.deadline_error()),
            }
            // The confirmation is still valid, because it followed the call. If the extension failed, leadership may be
            // lost, and is confirmed again.
            if let Attempt::Allocated(first) = self.attempt(term, count) {
                return Ok((first, count));
            }
        }
    }

    /// Makes all later timestamps greater than this one. Allocating one of them stores a window above it, so this
    /// also holds under later leaders.
    pub async fn raise_above(
        &self,
        timestamp: Timestamp,
        deadline: Instant,
    ) -> Result<(), TimestampError> {
        while self.batch(1, deadline).await?.0 <= timestamp {
            if let Some((_, oracle)) = &mut self.current.lock().oracle {
                oracle.skip_to(timestamp, self.clock.now());
            }
        }
        Ok(())
    }

    /// Waits for the first comparison: until then this member's clock may be wrong.
    async fn wait_for_comparison(&self, deadline: Instant) -> Result<(), TimestampError> {
        if *self.compared.borrow() {
            return Ok(());
        }
        let mut compared = self.compared.subscribe();
        match tokio::time::timeout_at(deadline, compared.wait_for(|compared| *compared)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(TimestampError::Stopped),
            Err(_) => Err(self.deadline_error()),
        }
    }

    /// The error after a deadline has passed.
    fn deadline_error(&self) -> TimestampError {
        if self.tasks.cancel.is_cancelled() {
            TimestampError::Stopped
        } else {
            TimestampError::Timeout
        }
    }

    /// Allocates timestamps in `term`. A round or the lease has confirmed it after the caller's request.
    fn attempt(&self, term: Term, count: u32) -> Attempt {
        let mut current = self.current.lock();
        let current = &mut *current;
        let now = self.clock.now();
        let oracle = match &mut current.oracle {
            Some((known, oracle)) if *known == term => oracle,
            Some((known, _)) if *known > term => return Attempt::LaterTerm,
            slot => {
                // The confirmation ensures that all windows of earlier terms are applied here.
                let window_end = self.consensus.read(|state| state.timestamps_until());
                if window_end < current.allocated_end {
                    let reason = "the oracle's window ends below timestamps that were handed out";
                    self.consensus.halt(reason.to_owned());
                    return Attempt::Halted;
                }
                current.wanted = None;
                self.clock.check_gap(window_end, now);
                &mut slot.insert((term, Oracle::new_term(window_end, now))).1
            }
        };
        if oracle.must_wait(count, now) {
            return Attempt::TooEarly;
        }
        let allocated = oracle.allocate(count, now);
        if let Ok(first) = allocated {
            let is_new = first >= current.allocated_end || planted!("oracle-follows-clock-back");
            invariant!(is_new, "timestamps never go back");
            current.allocated_end =
                Timestamp(first.0.saturating_add(count.clamp(1, BATCH_MAX).into()));
            self.clock.check_ahead(first, now);
        }
        let wanted = allocated.err().or_else(|| oracle.due_extension(now));
        if wanted.is_some() && current.wanted.is_none() {
            current.wanted = wanted;
            self.extend.notify_one();
        }
        allocated.map_or(Attempt::NeedsWindow, Attempt::Allocated)
    }

    /// Extends the window on request, one extension at a time. A stop lets it finish, because callers wait for it.
    async fn extend_windows(self: Arc<Self>, stop: CancellationToken) {
        while stop.run_until_cancelled(self.extend.notified()).await.is_some() {
            let wanted = self.current.lock().wanted;
            if let Some(WindowExtension { until }) = wanted {
                self.extend_to(until).await;
            }
            self.current.lock().wanted = None;
            self.extended.send_modify(|count| *count += 1);
        }
    }

    async fn extend_to(&self, until: Timestamp) {
        let command = Command::ExtendTimestamps { until };
        let deadline = Instant::now() + EXTENSION_TIMEOUT;
        match self.consensus.propose_in_term(command, deadline).await {
            Ok((Response::Timestamps { until }, term)) => {
                // A window that was committed in another term does not belong to this oracle.
                if let Some((known, oracle)) = &mut self.current.lock().oracle
                    && *known == term
                {
                    oracle.window_committed(until);
                }
            }
            Ok((other, _)) => tracing::warn!(?other, "unexpected response to a window extension"),
            Err(error) => tracing::debug!(%error, "the timestamp window was not extended"),
        }
    }

    /// Compares the clock with the other members' clocks, at once and then regularly.
    async fn compare_clocks(self: Arc<Self>) {
        // No timestamp is allocated before the first comparison, and none may be while the window is too low.
        while self.consensus.read(|state| state.generation().awaits_survey) {
            tokio::time::sleep(COMPARE_RETRY_PAUSE).await;
        }
        loop {
            let pause = match self.consensus.other_clocks().await {
                Some(others_ms) => {
                    self.clock.compare(&others_ms);
                    self.compared.send_replace(true);
                    COMPARE_INTERVAL
                }
                None => COMPARE_RETRY_PAUSE,
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Stops the background tasks, and waits for their end.
    pub async fn shutdown(&self) {
        self.tasks.stop().await;
    }
}

impl LocalOracle for TimestampService {
    fn belongs_to(&self, cluster_id: ClusterId, generation: u64) -> bool {
        self.consensus.cluster_id() == Some(cluster_id)
            && self.consensus.read(|state| state.generation().number) == generation
    }

    fn guarded_job_ids(&self) -> Vec<u64> {
        self.consensus.guarded_job_ids()
    }

    fn allocate(&self, count: u32) -> Option<Timestamp> {
        self.batch_under_lease(count).inspect(|_| TIMESTAMPS.inc_by(count.into()))
    }
}

#[cfg(test)]
mod tests;
