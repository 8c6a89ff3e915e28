//! The length of the oracle's lease, which a new leader must wait out. Feature level 5.

use super::State;
use super::meta::{Change, put};
use serde::{Deserialize, Serialize};
use std::time::Duration;

const LEASE: &str = "_/cluster/timestamps/lease";

/// All zero until a leader has needed more than the shortest lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredLease {
    /// Counts the changes, so that a delayed proposal undoes no later one.
    serial: u64,
    length_ms: u64,
}

impl StoredLease {
    pub const fn length(self) -> Duration {
        Duration::from_millis(self.length_ms)
    }

    /// The record that may replace this one.
    #[must_use]
    pub fn followed_by(self, length: Duration) -> Self {
        let length_ms = u64::try_from(length.as_millis()).unwrap_or(u64::MAX);
        Self { serial: self.serial + 1, length_ms }
    }
}

impl State {
    pub fn stored_lease(&self) -> StoredLease {
        self.record(LEASE).unwrap_or_default()
    }

    pub(super) fn set_lease(&self, lease: StoredLease) -> Option<Change> {
        (lease.serial == self.stored_lease().serial + 1).then(|| put(LEASE, &lease))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;

    #[test]
    fn a_delayed_proposal_does_not_shorten_a_later_length() {
        let mut state = State::default();
        let [delayed, later] =
            [160, 640].map(|ms| state.stored_lease().followed_by(Duration::from_millis(ms)));
        state.apply(&Command::SetOracleLease(later));
        state.apply(&Command::SetOracleLease(delayed));
        assert_eq!(state.stored_lease(), later);
    }
}
