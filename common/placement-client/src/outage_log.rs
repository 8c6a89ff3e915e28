//! Decides when to log that placement does not respond: immediately, and then at growing intervals. Pure.

use rangedb_host::Backoff;
use std::time::Duration;
use tokio::time::Instant;

/// The time between the first and the second message. It doubles with each message, up to the longest pause.
const PAUSE_FIRST: Duration = Duration::from_secs(10);
const PAUSE_LONGEST: Duration = Duration::from_secs(600);

/// Tracks a period without a leader.
#[derive(Debug, Default)]
pub(crate) struct OutageLog {
    current: Option<Outage>,
}

#[derive(Debug)]
struct Outage {
    since: Instant,
    next_line: Instant,
    backoff: Backoff,
}

impl OutageLog {
    /// Records a failed search. Returns how long the outage has lasted if it must be logged now.
    pub(crate) fn record_failure(&mut self, now: Instant) -> Option<Duration> {
        let Some(current) = &mut self.current else {
            let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_LONGEST);
            self.current = Some(Outage { since: now, next_line: now + backoff.step(), backoff });
            return Some(Duration::ZERO);
        };
        if now < current.next_line {
            return None;
        }
        current.next_line = now + current.backoff.step();
        Some(now - current.since)
    }

    /// Records that a leader was found. Returns how long the outage lasted.
    pub(crate) fn record_success(&mut self, now: Instant) -> Option<Duration> {
        self.current.take().map(|current| now - current.since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_outage_is_logged_immediately_and_then_rarely() {
        let (mut outage_log, start) = (OutageLog::default(), Instant::now());
        let seconds = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(outage_log.record_success(start), None);
        let hour = (0..3600).filter(|at| outage_log.record_failure(seconds(*at)).is_some());
        assert_eq!(
            hour.collect::<Vec<_>>(),
            [0, 10, 30, 70, 150, 310, 630, 1230, 1830, 2430, 3030]
        );
        assert_eq!(outage_log.record_success(seconds(3600)), Some(Duration::from_secs(3600)));
        assert_eq!(outage_log.record_failure(seconds(3601)), Some(Duration::ZERO), "a new one");
    }
}
