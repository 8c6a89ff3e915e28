//! Whether the process is ready, and if not, why. Invariant: a process that is stopping never becomes ready again.

use parking_lot::Mutex;
use std::sync::Arc;

/// Whether the process is ready. Clones share their state: the server sets it, and the endpoints report it.
#[derive(Clone, Debug)]
pub struct Health {
    state: Arc<Mutex<State>>,
    /// Other servers of the process, which must be ready too.
    others: Vec<Self>,
}

#[derive(Debug)]
struct State {
    /// Why the process is not ready; `None` if it is.
    reason: Option<String>,
    /// If set, `reason` no longer changes.
    stopping: bool,
    /// A server that the process starts and stops while it runs, and that must be ready too.
    followed: Option<Health>,
}

impl Health {
    /// Not ready, with the reason "starting".
    pub fn new() -> Self {
        let state = State { reason: Some("starting".to_owned()), stopping: false, followed: None };
        Self { state: Arc::new(Mutex::new(state)), others: Vec::new() }
    }

    /// A view that is ready while this state and all the others are.
    pub fn with_others(&self, others: Vec<Self>) -> Self {
        Self { state: Arc::clone(&self.state), others }
    }

    /// From now on this state and its clones are ready only while `other` is, in place of the one before.
    pub fn follow(&self, other: Option<Self>) {
        self.state.lock().followed = other;
    }

    /// Sets the state without a specific reason.
    pub fn set_ready(&self, ready: bool) {
        self.set((!ready).then(|| "cannot serve now".to_owned()));
    }

    /// Sets the state to not ready, with a short reason for the administrator.
    pub fn set_not_ready(&self, reason: impl Into<String>) {
        self.set(Some(reason.into()));
    }

    /// Sets the state to not ready for good, because the process is stopping.
    pub fn stop(&self) {
        let mut state = self.state.lock();
        state.reason = Some("stopping".to_owned());
        state.stopping = true;
    }

    fn set(&self, reason: Option<String>) {
        let mut state = self.state.lock();
        if !state.stopping {
            state.reason = reason;
        }
    }

    /// True if the process can serve requests.
    pub fn is_ready(&self) -> bool {
        let state = self.state.lock();
        state.reason.is_none() && state.followed.iter().chain(&self.others).all(Self::is_ready)
    }

    /// Why the process is not ready; `None` if it is.
    pub fn reason(&self) -> Option<String> {
        let state = self.state.lock();
        let mut others = state.followed.iter().chain(&self.others);
        others.find_map(Self::reason).or_else(|| state.reason.clone())
    }
}

impl Default for Health {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_process_is_not_ready_and_gives_a_reason() {
        let health = Health::new();
        assert_eq!(health.reason().as_deref(), Some("starting"));
        health.set_ready(true);
        assert!(health.is_ready());
        health.set_not_ready("no placement leader");
        assert!(!health.is_ready());
        assert_eq!(health.reason().as_deref(), Some("no placement leader"));
    }

    #[test]
    fn a_process_is_ready_when_all_its_servers_are() {
        let (own, other) = (Health::new(), Health::new());
        let process = own.with_others(vec![other.clone()]);
        own.set_ready(true);
        other.set_not_ready("catching up");
        assert!(own.is_ready() && !process.is_ready());
        assert_eq!(process.reason().as_deref(), Some("catching up"));
        other.set_ready(true);
        assert!(process.is_ready());
    }

    #[test]
    fn clones_are_the_same_health() {
        let health = Health::new();
        health.clone().set_ready(true);
        assert!(health.is_ready());
    }

    #[test]
    fn a_process_that_stops_is_not_ready_again() {
        let health = Health::new();
        health.stop();
        health.set_ready(true);
        assert_eq!(health.reason().as_deref(), Some("stopping"));
    }
}
