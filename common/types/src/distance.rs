//! The longest links on which the default settings work, and the timeouts that follow from them.

use std::time::Duration;

/// The longest round trip between two processes of a cluster.
pub const ROUND_TRIP_MAX: Duration = Duration::from_millis(400);
/// The shortest timeout of a call on an open connection that is answered from memory, and repeated if it fails.
pub const ANSWER_TIMEOUT_MIN: Duration = ROUND_TRIP_MAX.saturating_add(Duration::from_millis(100));
/// The same on a new connection: the name, TCP and TLS take a round trip each.
pub const FIRST_ANSWER_TIMEOUT_MIN: Duration = ANSWER_TIMEOUT_MIN.saturating_mul(4);
