//! Tasks that run beside requests for the whole life of the node.
//!
//! Owns: the tasks. Must not know: gRPC services, the order in which tasks start and stop (`server`).

use std::time::Duration;

/// The pace of work that visits all replicas of the node.
const REPLICAS_PER_SECOND: u64 = 2_000;

/// The pause between two visits of all replicas: `shortest`, or as long as keeps the pace.
fn walk_pause(shortest: Duration, replicas: usize) -> Duration {
    shortest.max(Duration::from_millis(replicas as u64 * 1_000 / REPLICAS_PER_SECOND))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_replicas_are_not_visited_at_a_higher_rate() {
        let seconds = |replicas| walk_pause(Duration::from_secs(5), replicas).as_secs();
        assert_eq!([10, 10_000, 100_000].map(seconds), [5, 5, 50]);
    }
}
