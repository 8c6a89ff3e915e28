//! Allocates batches of timestamps on the leader.
//!
//! A batch is allocated after a quorum round, or under the leader's lease, from the window that `window_keeper` commits.
//! A member allocates nothing before it has compared its clock with those of the other members, and repeats that
//! regularly.

mod clock_monitor;
mod window_keeper;

use self::clock_monitor::{AHEAD_LOGGED_MS, ClockMonitor};
use super::window::{BATCH_MAX, Oracle, WINDOW_MS};
use crate::consensus::{Consensus, LeadershipError, Term};
use crate::metrics::TIMESTAMPS;
use crate::state::State;
use parking_lot::Mutex;
use rangedb_host::Tasks;
use rangedb_placement_client::LocalOracle;
use rangedb_types::{
    ClusterId, MonotonicClock, MonotonicTime, Timestamp, WallClock, invariant, planted,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// How long after a request the window is still extended, so that the next one need not wait.
const KEEP_FOR: Duration = Duration::from_secs(1);
/// The pause of a batch that would take the timestamps too far ahead.
const LEAD_PAUSE: Duration = Duration::from_millis(2);

/// How often the clock is compared with the other members' clocks.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);
/// Pause before the next comparison if too few members answered.
const COMPARE_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The state of the oracle in the present term.
#[derive(Default)]
struct OracleState {
    /// The oracle of the last term in which this member's leadership was confirmed.
    oracle: Option<(Term, Oracle)>,
    /// Until then the window is extended whenever that is due.
    kept_until: Option<MonotonicTime>,
    /// The number of running handovers. Meanwhile nothing is allocated, and the window is not extended.
    handovers: usize,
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
    /// Held while an extension or the end of the window is proposed.
    proposing: tokio::sync::Mutex<()>,
    /// Counts finished extensions and handovers, successful or not.
    extended: watch::Sender<u64>,
    tasks: Tasks,
}

enum Attempt {
    Allocated(Timestamp),
    /// The window must be extended first; wait for the end of the next extension or handover.
    NeedsWindow,
    /// Leadership was confirmed for another caller in a later term.
    LaterTerm,
    /// The timestamps are too far ahead of the time; try again after this pause.
    TooEarly(Duration),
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
            proposing: tokio::sync::Mutex::new(()),
            extended: watch::channel(0).0,
            tasks: Tasks::default(),
        });
        service.tasks.run(Arc::clone(&service).keep_window());
        service.tasks.run(Arc::clone(&service).compare_clocks());
        service
    }

    /// Allocates `count` timestamps (at least one, at most [`BATCH_MAX`]) without waiting, and returns the first. All of
    /// them are above every timestamp that any caller received before this call. `None` without a lease or a window:
    /// then [`Self::batch`] gets them.
    pub fn batch_under_lease(&self, count: u32) -> Option<Timestamp> {
        self.batch_at_once(self.consensus.leased_term()?, count)
    }

    /// As [`Self::batch_after`], if that need not wait.
    pub(crate) fn batch_at_once(&self, term: Term, count: u32) -> Option<Timestamp> {
        if !*self.compared.borrow() {
            return None;
        }
        match self.attempt(term, count) {
            Attempt::Allocated(first) => Some(first),
            _ => None,
        }
    }

    /// The same after a quorum round, so the state that is read next is up to date, too.
    pub async fn batch(&self, count: u32, deadline: Instant) -> Result<Timestamp, LeadershipError> {
        let term = self.consensus.confirm_for_timestamps(deadline).await?;
        self.batch_after(term, count, deadline).await
    }

    /// The second step of [`Self::batch`]. A round or the lease has confirmed `term` after the caller's request.
    pub(crate) async fn batch_after(
        &self,
        term: Term,
        count: u32,
        deadline: Instant,
    ) -> Result<Timestamp, LeadershipError> {
        let (count, mut confirmed) = (count.clamp(1, BATCH_MAX), Some(term));
        loop {
            let term = match confirmed.take() {
                Some(term) => term,
                None => self.consensus.confirm_for_timestamps(deadline).await?,
            };
            self.wait_for_comparison(deadline).await?;
            let mut extended = self.extended.subscribe();
            match self.attempt(term, count) {
                Attempt::Allocated(first) => return Ok(first),
                Attempt::LaterTerm => continue,
                Attempt::Halted => return Err(LeadershipError::Stopped),
                Attempt::TooEarly(_) if Instant::now() >= deadline => {
                    return Err(self.deadline_error());
                }
                Attempt::TooEarly(pause) => {
                    tokio::time::sleep_until(deadline.min(Instant::now() + pause)).await;
                    confirmed = (pause <= LEAD_PAUSE).then_some(term);
                    continue;
                }
                Attempt::NeedsWindow => {}
            }
            match tokio::time::timeout_at(deadline, extended.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(LeadershipError::Stopped),
                Err(_) => return Err(self.deadline_error()),
            }
            // The confirmation is still valid, because it followed the call. If the extension failed, leadership may be
            // lost, and is confirmed again.
            if let Attempt::Allocated(first) = self.attempt(term, count) {
                return Ok(first);
            }
        }
    }

    /// Makes all later timestamps greater than this one. Allocating one of them stores a window above it, so this
    /// also holds under later leaders.
    pub async fn raise_above(
        &self,
        timestamp: Timestamp,
        deadline: Instant,
    ) -> Result<(), LeadershipError> {
        while self.batch(1, deadline).await? <= timestamp {
            if let Some((_, oracle)) = &mut self.current.lock().oracle {
                oracle.skip_to(timestamp, self.clock.now());
            }
        }
        Ok(())
    }

    /// How far the cluster's time is ahead of the clock, if that is more than elections and recoveries cause; otherwise 0.
    pub fn time_ahead_ms(&self) -> u64 {
        let window = self.consensus.read(State::stored_window);
        let expected_ms = self.clock.now().now_ms + window.lead_ms.unwrap_or(WINDOW_MS);
        let ahead_ms = window.until.physical_ms().saturating_sub(expected_ms);
        if ahead_ms > AHEAD_LOGGED_MS { ahead_ms } else { 0 }
    }

    /// Waits for the first comparison: until then this member's clock may be wrong.
    async fn wait_for_comparison(&self, deadline: Instant) -> Result<(), LeadershipError> {
        if *self.compared.borrow() {
            return Ok(());
        }
        let mut compared = self.compared.subscribe();
        match tokio::time::timeout_at(deadline, compared.wait_for(|compared| *compared)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(LeadershipError::Stopped),
            Err(_) => Err(self.deadline_error()),
        }
    }

    /// The error after a deadline has passed.
    fn deadline_error(&self) -> LeadershipError {
        if self.tasks.cancel.is_cancelled() {
            LeadershipError::Stopped
        } else {
            LeadershipError::Timeout
        }
    }

    /// Allocates timestamps in `term`. A round or the lease has confirmed it after the caller's request.
    fn attempt(&self, term: Term, count: u32) -> Attempt {
        let mut current = self.current.lock();
        let current = &mut *current;
        if current.handovers > 0 {
            return Attempt::NeedsWindow;
        }
        let now = self.clock.now();
        let oracle = match &mut current.oracle {
            Some((known, oracle)) if *known == term => oracle,
            Some((known, _)) if *known > term => return Attempt::LaterTerm,
            slot => {
                // The confirmation ensures that all windows of earlier terms are applied here.
                let window = self.consensus.read(State::stored_window);
                if window.unused_from.unwrap_or(window.until) < current.allocated_end {
                    let reason = "the oracle's window ends below timestamps that were handed out";
                    self.consensus.halt(reason.to_owned());
                    return Attempt::Halted;
                }
                self.clock.check_gap(window.until, now);
                &mut slot.insert((term, Oracle::new_term(window, now))).1
            }
        };
        let wait = oracle.wait_left(now);
        if current.kept_until.replace(now.at + wait + KEEP_FOR).is_none() {
            self.extend.notify_one();
        }
        if !wait.is_zero() || oracle.must_wait(count, now) {
            return Attempt::TooEarly(wait.max(LEAD_PAUSE));
        }
        let allocated = oracle.allocate(count, now);
        if let Some(first) = allocated {
            let is_new = first >= current.allocated_end || planted!("oracle-follows-clock-back");
            invariant!(is_new, "timestamps never go back");
            current.allocated_end =
                Timestamp(first.0.saturating_add(count.clamp(1, BATCH_MAX).into()));
            self.clock.check_ahead(first, now);
        } else {
            self.extend.notify_one();
        }
        allocated.map_or(Attempt::NeedsWindow, Attempt::Allocated)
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
        self.extended.send_modify(|count| *count += 1);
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
