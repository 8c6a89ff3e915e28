//! Deadlines of calls: from the `grpc-timeout` header, or the gateway's default.
//!
//! A longer timeout is reduced to the maximum.

use crate::errors::Failure;
use rangedb_service::budget::time_to_answer;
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
    Ok(Instant::now() + time_to_answer(timeout, Duration::ZERO))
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
    fn a_bad_header_is_refused() {
        let mut metadata = MetadataMap::new();
        metadata.insert("grpc-timeout", "soon".parse().unwrap());
        assert!(for_call(&metadata, Duration::from_secs(1)).is_err());
    }
}
