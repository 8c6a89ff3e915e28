//! Counters: keys whose values are decimal numbers, to which the database adds.

use crate::attempts::TimeShare;
use crate::operation::MISMATCH;
use crate::value::ttl_ms;
use crate::{Client, Error, Version, limits};
use bytes::Bytes;
use rangedb_proto::v1::IncrementRequest;
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_proto::v1::pipeline_result::Result as OperationResult;
use std::time::Duration;

/// How [`Client::increment_with`] writes. By default a key that it creates does not expire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IncrementOptions {
    pub(crate) ttl: Option<Duration>,
}

impl IncrementOptions {
    /// The defaults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// If the increment creates the key, the database removes it this long afterwards. A key that exists keeps its
    /// expiry.
    #[must_use]
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    fn request(self, key: Bytes, delta: i64) -> IncrementRequest {
        let ttl_ms = self.ttl.map_or(0, ttl_ms);
        IncrementRequest { key, delta: Some(delta), context: None, ttl_ms }
    }
}

/// The result of an increment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Incremented {
    /// The value directly after this increment.
    pub value: i64,
    /// The version of the write. Concurrent increments of a key may share one.
    pub version: Version,
}

impl Client {
    /// Adds to the number in a key, atomically, and returns the sum. The value is stored as decimal text, and a key
    /// that does not exist counts as 0. The key keeps its time to live. An increment that is retried counts once.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// let order = client.increment("orders/last", 1).await?;
    /// client.put(format!("orders/{order}"), "2 apples").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `Invalid` with an [`Error::increment_refusal`] if the value is no number or the sum does not fit. See
    /// [`Error`], especially [`Error::OutcomeUnknown`].
    pub async fn increment(&self, key: impl Into<Bytes>, delta: i64) -> Result<i64, Error> {
        Ok(self.increment_with(key, delta, IncrementOptions::new()).await?.value)
    }

    /// Like [`Client::increment`], with a time to live for a new key. Also returns the version.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// use rangedb_client::IncrementOptions;
    /// use std::time::Duration;
    ///
    /// let window = IncrementOptions::new().ttl(Duration::from_secs(60));
    /// let is_allowed = client.increment_with("calls/ann", 1, window).await?.value <= 100;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As for [`Client::increment`].
    pub async fn increment_with(
        &self,
        key: impl Into<Bytes>,
        delta: i64,
        options: IncrementOptions,
    ) -> Result<Incremented, Error> {
        let key: Bytes = key.into();
        limits::key(&key)?;
        let operation = Operation::Increment(options.request(key.clone(), delta));
        let OperationResult::Increment(sum) =
            self.write(&key, TimeShare::Short, &operation).await?
        else {
            return Err(MISMATCH);
        };
        Ok(Incremented { value: sum.value, version: self.record_outcome(sum.version) })
    }
}
