//! Any number of concurrent operations, of which only a limited number is open at a time.

mod window;

use crate::{Client, Condition, Error, IncrementOptions, Incremented, PutOptions, Value, Version};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use window::{Window, Work};

/// The calls of a [`Client`] for bulk work: submit any number at once, and the pipeline slows them down to the rate of
/// the cluster, which would refuse some of them as an overload otherwise. Operations are not ordered.
///
/// A pipeline starts with 256 open operations, and raises that up to
/// [`Options::pipeline_operations_max`](crate::Options::pipeline_operations_max) while they are answered promptly. The
/// others wait. Their timeout begins after that wait, but they fail with [`Error::Unavailable`] once no operation has been
/// answered for as long as the timeout. Cheap to clone; clones share the limit.
///
/// ```no_run
/// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
/// let pipeline = client.pipeline();
/// let writes = (0..1000).map(|i| pipeline.put(format!("key/{i}"), "value"));
/// for written in futures::future::join_all(writes).await {
///     written?;
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Pipeline {
    client: Client,
    window: Arc<Window>,
}

impl Client {
    /// Creates a pipeline for any number of concurrent operations.
    #[must_use]
    pub fn pipeline(&self) -> Pipeline {
        let window = Arc::new(Window::new(self.options().pipeline_operations_max));
        Pipeline { client: self.clone(), window }
    }
}

impl Pipeline {
    /// Reads a key.
    ///
    /// # Errors
    /// See [`Error`]. A missing key is not an error.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Value>, Error> {
        self.run(Work::Read, || self.client.get(key)).await
    }

    /// Reads several keys. Values are in the order of the keys.
    ///
    /// # Errors
    /// See [`Error`]. Missing keys are not errors.
    pub async fn batch_get<K>(&self, keys: K) -> Result<Vec<Option<Value>>, Error>
    where
        K: IntoIterator,
        K::Item: Into<Bytes>,
    {
        let keys = keys.into_iter().map(Into::into).collect();
        self.run(Work::Read, move || self.client.batch_get_in(keys, None)).await
    }

    /// Writes a key. Returns the version of the write.
    ///
    /// # Errors
    /// See [`Error`], especially [`Error::OutcomeUnknown`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Version, Error> {
        self.put_with(key, value, PutOptions::new()).await
    }

    /// Writes a key with a time to live, a condition, or both.
    ///
    /// # Errors
    /// `ConditionFailed` with the current value of the key. See [`Error`], especially [`Error::OutcomeUnknown`].
    pub async fn put_with(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: PutOptions,
    ) -> Result<Version, Error> {
        let (key, value): (Bytes, Bytes) = (key.into(), value.into());
        let work = Work::Write { bytes: value.len() };
        self.run(work, move || self.client.put_with(key, value, options)).await
    }

    /// Writes a key if a condition holds.
    ///
    /// # Errors
    /// `ConditionFailed` with the current value of the key. See [`Error`].
    pub async fn put_if(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        condition: Condition,
    ) -> Result<Version, Error> {
        self.put_with(key, value, PutOptions::new().condition(condition)).await
    }

    /// Writes a key that expires after `ttl`.
    ///
    /// # Errors
    /// See [`Error`], especially [`Error::OutcomeUnknown`].
    pub async fn put_with_ttl(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Version, Error> {
        self.put_with(key, value, PutOptions::new().ttl(ttl)).await
    }

    /// Sets the time to live of a key. The value stays and is not transferred.
    ///
    /// # Errors
    /// `ConditionFailed` if the key does not exist. See [`Error`].
    pub async fn set_ttl(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<Version, Error> {
        self.run(Work::Write { bytes: 0 }, move || self.client.set_ttl(key, ttl)).await
    }

    /// Deletes a key. Succeeds if the key does not exist.
    ///
    /// # Errors
    /// See [`Error`], especially [`Error::OutcomeUnknown`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Version, Error> {
        self.run(Work::Write { bytes: 0 }, || self.client.delete(key)).await
    }

    /// As [`Client::increment`].
    ///
    /// # Errors
    /// As for [`Client::increment`].
    pub async fn increment(&self, key: impl Into<Bytes>, delta: i64) -> Result<i64, Error> {
        Ok(self.increment_with(key, delta, IncrementOptions::new()).await?.value)
    }

    /// As [`Client::increment_with`].
    ///
    /// # Errors
    /// As for [`Client::increment`].
    pub async fn increment_with(
        &self,
        key: impl Into<Bytes>,
        delta: i64,
        options: IncrementOptions,
    ) -> Result<Incremented, Error> {
        let call = move || self.client.increment_with(key, delta, options);
        self.run(Work::Write { bytes: 0 }, call).await
    }

    /// Makes a call when the window has room for it. The call is boxed, so that the many which wait stay small.
    async fn run<T, F>(&self, work: Work, call: impl FnOnce() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let place = self.window.enter(work, self.client.options().timeout).await?;
        let result = Box::pin(call()).await;
        self.window.leave(place, result.as_ref().err());
        result
    }
}
