//! Deadlines of calls: from the `grpc-timeout` header, or the gateway's default.
//!
//! A longer timeout is reduced to the maximum.

use crate::errors::Failure;
use rangedb_service::grpc::parse_timeout;
use std::time::Duration;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

/// Maximum timeout of a call, equal to that of a transaction. The header itself allows years.
const CALL_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// Maximum timeout of reads of a whole range, and of administrative calls.
const LONG_CALL_TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// Maximum timeout of a call whose work grows with the data. It can be this long because each stage of such a call has
/// its own time limit.
const STEPS_TIMEOUT_MAX: Duration = Duration::from_secs(30 * 86_400);
/// Maximum timeout of one Pipeline operation, which occupies a slot of its stream.
pub const OPERATION_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// The gateway's deadline precedes the caller's by a tenth of the timeout, but by no more than this. The margin lets a
/// typed error reach the caller before the client or the transport cancels the call, even on a busy machine.
const ANSWER_MARGIN_MAX: Duration = Duration::from_millis(100);

/// The deadline of a call that arrives now.
pub fn for_call(metadata: &MetadataMap, default: Duration) -> Result<Instant, Failure> {
    within(metadata, default, CALL_TIMEOUT_MAX)
}

/// The deadline of a call that may take long.
pub fn for_long_call(metadata: &MetadataMap, default: Duration) -> Result<Instant, Failure> {
    within(metadata, default, LONG_CALL_TIMEOUT_MAX)
}

/// The deadline of a call whose work grows with the data. It may be weeks away, so each stage of the work needs its own
/// time limit.
pub fn for_steps(metadata: &MetadataMap, default: Duration) -> Result<Instant, Failure> {
    within(metadata, default, STEPS_TIMEOUT_MAX)
}

/// The deadline of a call that other writes may delay until its end. The caller may be as far away as any server, and
/// should still learn that nothing was applied. A short timeout loses little, because its call may need all of it.
pub fn for_distance(deadline: Instant, now: Instant, longest_round_trip: Duration) -> Instant {
    deadline - longest_round_trip.min((deadline - now) / 20)
}

/// As [`for_distance`], for a wait that usually lasts until the `deadline`.
pub fn for_wait(deadline: Instant, longest_round_trip: Duration) -> Instant {
    deadline - longest_round_trip.min((deadline - Instant::now()) / 4)
}

fn within(metadata: &MetadataMap, default: Duration, max: Duration) -> Result<Instant, Failure> {
    let Some(header) = metadata.get("grpc-timeout") else {
        return Ok(Instant::now() + default);
    };
    let timeout = header
        .to_str()
        .ok()
        .and_then(parse_timeout)
        .ok_or_else(|| Failure::invalid("grpc-timeout", "the grpc-timeout header is malformed"))?
        .min(max);
    Ok(Instant::now() + (timeout - (timeout / 10).min(ANSWER_MARGIN_MAX)))
}

/// True if the caller set a deadline.
pub fn is_given(metadata: &MetadataMap) -> bool {
    metadata.contains_key("grpc-timeout")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_long_timeouts_are_reduced_to_the_maximum() {
        let mut metadata = MetadataMap::new();
        metadata.insert("grpc-timeout", "99999999H".parse().unwrap());
        let left = |deadline: Result<Instant, Failure>| deadline.unwrap() - Instant::now();
        assert!(left(for_call(&metadata, Duration::ZERO)) <= CALL_TIMEOUT_MAX);
        let long = left(for_long_call(&metadata, Duration::ZERO));
        assert!(long > CALL_TIMEOUT_MAX && long <= LONG_CALL_TIMEOUT_MAX);
    }

    #[test]
    fn a_distant_caller_gets_its_answer_in_time_unless_its_timeout_is_short() {
        let (now, millis) = (Instant::now(), Duration::from_millis);
        for (timeout, round_trip, left) in [(5000, 0, 5000), (5000, 150, 4850), (600, 150, 570)] {
            let deadline = for_distance(now + millis(timeout), now, millis(round_trip));
            assert_eq!(deadline - now, millis(left));
        }
    }

    #[test]
    fn a_bad_header_is_refused() {
        let mut metadata = MetadataMap::new();
        metadata.insert("grpc-timeout", "soon".parse().unwrap());
        assert!(for_call(&metadata, Duration::from_secs(1)).is_err());
    }
}
