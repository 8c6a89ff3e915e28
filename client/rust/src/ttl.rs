//! Times to live: keys that expire.
//!
//! Owns: the writes that set a time to live, and its form in messages. Must not know: when the database removes a key.
//! Invariant: a time to live is never sent as 0, which means that the key does not expire.

use crate::write::Condition;
use crate::{Client, Error, Version};
use bytes::Bytes;
use rangedb_proto::v1::PutRequest;
use std::time::Duration;

/// A time to live in a request. Less than a millisecond is rounded up.
pub(crate) fn ttl_ms(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// The remaining time in a response.
pub(crate) fn expires_in(ttl_ms: u64) -> Option<Duration> {
    (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms))
}

/// A put that only changes the time to live of a key.
pub(crate) fn keep_value(key: Bytes, ttl_ms: u64, condition: Option<Condition>) -> PutRequest {
    let condition = condition.map(Into::into);
    PutRequest { key, keep_value: true, ttl_ms, condition, ..PutRequest::default() }
}

impl Client {
    /// Writes a key that expires: the database removes it `ttl` after this write, at most ten years. A later
    /// [`Client::put`] without a time to live keeps the key, unless its key space has a default.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// use std::time::Duration;
    ///
    /// let half_an_hour = Duration::from_secs(1800);
    /// client.put_with_ttl("session/7", "alice", half_an_hour).await?;
    /// let session = client.get("session/7").await?.expect("just written");
    /// assert!(session.expires_in.is_some_and(|left| left <= half_an_hour));
    /// // The session is in use: it begins again.
    /// client.set_ttl("session/7", half_an_hour).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As for [`Client::put`].
    pub async fn put_with_ttl(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Version, Error> {
        let (key, value, ttl_ms) = (key.into(), value.into(), ttl_ms(ttl));
        self.send_put(PutRequest { key, value, ttl_ms, ..PutRequest::default() }).await
    }

    /// Writes a key that expires, if a condition holds.
    ///
    /// # Errors
    /// As for [`Client::put_if`].
    pub async fn put_with_ttl_if(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
        condition: Condition,
    ) -> Result<Version, Error> {
        let (key, value, ttl_ms) = (key.into(), value.into(), ttl_ms(ttl));
        let condition = Some(condition.into());
        self.send_put(PutRequest { key, value, ttl_ms, condition, ..PutRequest::default() }).await
    }

    /// Sets the time to live of a key, counted from now. The value stays and is not transferred. The key gets a new
    /// version, which is returned.
    ///
    /// # Errors
    /// `ConditionFailed` if the key does not exist. See [`Error`].
    pub async fn set_ttl(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<Version, Error> {
        self.send_put(keep_value(key.into(), ttl_ms(ttl), None)).await
    }

    /// Like [`Client::set_ttl`], if a condition holds. With [`Condition::VersionIs`] it renews a lease only if no
    /// other client has taken it.
    ///
    /// # Errors
    /// `ConditionFailed` with the current value of the key. See [`Error`].
    pub async fn set_ttl_if(
        &self,
        key: impl Into<Bytes>,
        ttl: Duration,
        condition: Condition,
    ) -> Result<Version, Error> {
        self.send_put(keep_value(key.into(), ttl_ms(ttl), Some(condition))).await
    }

    /// Removes the time to live of a key, so that it does not expire, unless its key space has a default.
    ///
    /// # Errors
    /// `ConditionFailed` if the key does not exist. See [`Error`].
    pub async fn remove_ttl(&self, key: impl Into<Bytes>) -> Result<Version, Error> {
        self.send_put(keep_value(key.into(), 0, None)).await
    }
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
