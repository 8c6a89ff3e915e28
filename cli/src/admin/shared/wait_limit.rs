//! When a wait for work that grows with the data ends: at `--timeout`, or else after a time without progress.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, Hash};
use std::time::Duration;
use tokio::time::Instant;

/// States that are remembered. When there are more, the work has advanced, and all are forgotten.
const STATES_MAX: usize = 1 << 16;

pub struct WaitLimit {
    deadline: Instant,
    /// `None` with `--timeout`.
    stall_max: Option<Duration>,
    /// The hashes of the states so far.
    seen: HashSet<u64>,
}

impl WaitLimit {
    pub fn new(timeout: Option<Duration>, stall_max: Duration) -> Self {
        let deadline = Instant::now() + timeout.unwrap_or(stall_max);
        Self { deadline, stall_max: timeout.is_none().then_some(stall_max), seen: HashSet::new() }
    }

    /// Records the state of the work. Only a new one is progress: work that goes in circles ends the wait.
    pub fn observe(&mut self, state: impl Hash) {
        if self.seen.len() >= STATES_MAX {
            self.seen.clear();
        }
        let hash = self.seen.hasher().hash_one(state);
        if let Some(stall_max) = self.stall_max.filter(|_| self.seen.insert(hash)) {
            self.deadline = Instant::now() + stall_max;
        }
    }

    /// Why the wait must end, as part of a sentence. `None` while it may go on.
    pub fn expiry(&self) -> Option<String> {
        (Instant::now() >= self.deadline).then(|| match self.stall_max {
            Some(time) => format!("after {} s without progress", time.as_secs()),
            None => "at the deadline".to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_state_extends_a_wait_and_nothing_extends_a_timeout() {
        let hour = Duration::from_secs(3_600);
        for (timeout, state, expiry) in [
            (None, "2 left", None),
            (None, "3 left", Some("after 3600 s without progress")),
            (Some(hour), "2 left", Some("at the deadline")),
        ] {
            let mut limit = WaitLimit::new(timeout, hour);
            limit.observe("3 left");
            limit.deadline = Instant::now();
            limit.observe(state);
            assert_eq!(limit.expiry().as_deref(), expiry, "{timeout:?} {state}");
        }
    }
}
