//! Times to live: keys that expire.

use crate::{Client, Condition, Error, PutOptions, Version};
use bytes::Bytes;
use std::time::Duration;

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
        self.put_with(key, value, PutOptions::new().ttl(ttl)).await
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
        self.put_with(key, value, PutOptions::new().ttl(ttl).condition(condition)).await
    }

    /// Sets the time to live of a key, counted from now. The value stays and is not transferred. The key gets a new
    /// version, which is returned.
    ///
    /// # Errors
    /// `ConditionFailed` if the key does not exist. See [`Error`].
    pub async fn set_ttl(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<Version, Error> {
        self.send_put(PutOptions::new().ttl(ttl).keep_value(key.into())).await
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
        self.send_put(PutOptions::new().ttl(ttl).condition(condition).keep_value(key.into())).await
    }

    /// Removes the time to live of a key, so that it does not expire, unless its key space has a default.
    ///
    /// # Errors
    /// `ConditionFailed` if the key does not exist. See [`Error`].
    pub async fn remove_ttl(&self, key: impl Into<Bytes>) -> Result<Version, Error> {
        self.send_put(PutOptions::new().keep_value(key.into())).await
    }
}
