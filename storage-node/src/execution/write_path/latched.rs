//! Gets a latched write a timestamp that has passed the write guards and the timestamp gate.

use super::metrics;
use crate::execution::error::RequestError;
use crate::execution::latch::{Chain, Latch};
use crate::execution::read::confirm_lease;
use crate::execution::state::{InFlightWrite, TimestampGateError, WriteGuards};
use crate::execution::target::Target;
use crate::execution::timestamps::TimestampSource;
use rangedb_host::fault_point;
use rangedb_types::Timestamp;
use tokio::time::Instant;

/// How often a write tries to get a timestamp above all served reads. Each attempt fetches a fresh timestamp, so even a
/// second attempt is rare.
pub const TIMESTAMP_ATTEMPTS_MAX: usize = 16;

/// A write that was evaluated under its latch, and needs a timestamp.
pub trait Evaluated: Sync {
    /// Refuses the write if a guard protects a key that it changes.
    fn check_guards(&self, guards: &WriteGuards) -> Result<(), RequestError>;

    /// True if the write needs an aligned timestamp, which is never shared with another write.
    fn is_aligned(&self) -> bool {
        false
    }
}

/// A latch that is held, and the leadership under which its write is evaluated and proposed.
pub struct Latched {
    latch: Latch,
    /// The target also keeps the write's reservations in key spaces alive.
    target: Target,
}

/// The timestamp of a latched write. Until this value is dropped, reads at or above the timestamp wait.
pub struct Timestamped(InFlightWrite);

impl Latched {
    /// Wraps a latch that is already held.
    pub fn new(target: &Target, latch: Latch) -> Self {
        latch.assert_held();
        Self { latch, target: target.clone() }
    }

    /// Waits until a queued latch is granted. Then updates `target` to the replica's current leadership, because the
    /// term may have changed during the wait.
    pub async fn wait(
        target: &mut Target,
        mut latch: Latch,
        deadline: Instant,
    ) -> Result<Self, RequestError> {
        if !latch.is_held() {
            let _timer = metrics::LATCH_WAIT.start_timer();
            latch.wait(deadline).await?;
        }
        target.refresh()?;
        Ok(Self::new(target, latch))
    }

    pub const fn target(&self) -> &Target {
        &self.target
    }

    /// Confirms the lease for an answer without a proposal. The latch is released first, or the refusals of a contended
    /// key would take a round each, one after the other.
    pub fn release_and_confirm(
        self,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), RequestError>> + Send + use<> {
        confirm_lease(&self.target, deadline)
    }

    /// As [`Latch::join_chain`].
    pub fn join_chain(&mut self) -> Chain {
        self.latch.join_chain()
    }

    /// Fetches a timestamp above all served reads. After a refusal the latch is still held, so the caller can fence off
    /// the request.
    pub async fn timestamp(
        &self,
        oracle: &dyn TimestampSource,
        write: &impl Evaluated,
        deadline: Instant,
    ) -> Result<Timestamped, RequestError> {
        for _ in 0..TIMESTAMP_ATTEMPTS_MAX {
            let version = fetch(oracle, write.is_aligned(), deadline).await?;
            fault_point!(task "between a timestamp and the guards");
            if let Some(timestamped) = self.admit(write, version)? {
                return Ok(timestamped);
            }
        }
        Err(RequestError::NotReady("newer reads were served before every timestamp of the write"))
    }

    /// Checks the write guards and enters the timestamp gate. `version` must have been fetched under this latch. `None`
    /// if a read was served at or above `version`: the write needs a newer timestamp.
    pub(super) fn admit(
        &self,
        write: &impl Evaluated,
        version: Timestamp,
    ) -> Result<Option<Timestamped>, RequestError> {
        let state = self.target.state();
        write.check_guards(&state.write_guards)?;
        match state.timestamp_gate.begin_write(self.target.term(), version) {
            Ok(in_flight) => Ok(Some(Timestamped(in_flight))),
            Err(TimestampGateError::BelowServedRead) => {
                metrics::TIMESTAMPS_DISCARDED.inc();
                Ok(None)
            }
            Err(_) => Err(self.target.outdated()),
        }
    }
}

impl Timestamped {
    pub const fn version(&self) -> Timestamp {
        self.0.version()
    }
}

pub(super) async fn fetch(
    oracle: &dyn TimestampSource,
    is_aligned: bool,
    deadline: Instant,
) -> Result<Timestamp, RequestError> {
    let _timer = metrics::TIMESTAMP_WAIT.start_timer();
    oracle.request(is_aligned, deadline).await
}
