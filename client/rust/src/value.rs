//! Values as applications see them, and times to live in messages.
//!
//! Invariant: a time to live is never sent as 0, which means that the key does not expire.

use crate::Version;
use bytes::Bytes;
use rangedb_proto::v1::GetResponse;
use std::time::Duration;

/// A value and the version of its write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    pub value: Bytes,
    pub version: Version,
    /// The time that was left when it was read; then the database removes the key. `None`: it does not expire.
    pub expires_in: Option<Duration>,
}

pub(crate) fn value_of(response: GetResponse) -> Option<Value> {
    response.found.then(|| Value {
        value: response.value,
        version: Version(response.version),
        expires_in: expires_in(response.ttl_ms),
    })
}

/// A time to live in a request. Less than a millisecond is rounded up.
pub(crate) fn ttl_ms(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// The remaining time in a response.
pub(crate) fn expires_in(ttl_ms: u64) -> Option<Duration> {
    (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_time_to_live_is_not_sent_as_none() {
        assert_eq!([0, 999, 2_500].map(|micros| ttl_ms(Duration::from_micros(micros))), [1, 1, 2]);
        assert_eq!(ttl_ms(Duration::MAX), u64::MAX);
        assert_eq!((expires_in(0), expires_in(5)), (None, Some(Duration::from_millis(5))));
    }
}
