//! Readiness from repeated probes. They must fail for a while before a process counts as not ready.

use super::Health;
use std::time::Duration;
use tokio::time::Instant;

/// Updates a [`Health`] from the results of probes. Short failures, such as an election, are ignored; otherwise load
/// balancers would remove the process and add it again.
#[derive(Debug)]
pub struct Readiness {
    health: Health,
    /// How long probes must fail before a ready process counts as not ready.
    tolerance: Duration,
    failing_since: Option<Instant>,
}

/// The change that a probe caused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadinessChange {
    Ready,
    NotReady,
}

impl Readiness {
    pub const fn new(health: Health, tolerance: Duration) -> Self {
        Self { health, tolerance, failing_since: None }
    }

    /// Applies the result of a probe: `Err` with the reason if the process cannot serve requests.
    pub fn update(&mut self, probed: Result<(), String>, now: Instant) -> Option<ReadinessChange> {
        let was_ready = self.health.is_ready();
        match probed {
            Ok(()) => {
                self.failing_since = None;
                self.health.set_ready(true);
                (!was_ready && self.health.is_ready()).then_some(ReadinessChange::Ready)
            }
            Err(reason) if was_ready => {
                let since = *self.failing_since.get_or_insert(now);
                if now.duration_since(since) < self.tolerance {
                    return None;
                }
                self.health.set_not_ready(reason);
                Some(ReadinessChange::NotReady)
            }
            Err(reason) => {
                self.health.set_not_ready(reason);
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOLERANCE: Duration = Duration::from_secs(5);

    #[test]
    fn only_failures_that_last_withdraw_readiness() {
        let health = Health::new();
        let mut readiness = Readiness::new(health.clone(), TOLERANCE);
        let start = Instant::now();
        let mut probe = |ok: bool, seconds: u64| {
            let probed = if ok { Ok(()) } else { Err("no leader".to_owned()) };
            readiness.update(probed, start + Duration::from_secs(seconds))
        };
        assert_eq!(probe(false, 0), None);
        assert_eq!(health.reason().as_deref(), Some("no leader"));
        assert_eq!(probe(true, 1), Some(ReadinessChange::Ready));
        assert_eq!((probe(false, 2), probe(false, 6)), (None, None));
        assert!(health.is_ready());
        assert_eq!((probe(true, 7), probe(false, 8), probe(false, 12)), (None, None, None));
        assert_eq!(probe(false, 13), Some(ReadinessChange::NotReady));
        assert_eq!(health.reason().as_deref(), Some("no leader"));
        assert_eq!(probe(true, 14), Some(ReadinessChange::Ready));
    }
}
