//! Writes of single keys: their options, conditions and outcomes.

use crate::attempts::TimeShare;
use crate::client::key_value;
use crate::operation::MISMATCH;
use crate::value::ttl_ms;
use crate::{Client, Error, Version, WriteId, limits};
use bytes::Bytes;
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_proto::v1::pipeline_result::Result as OperationResult;
use rangedb_proto::v1::{self, DeleteRequest, PutRequest};
use std::time::Duration;
use tokio::time::Instant;

/// The condition of a conditional write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The key must have this version.
    VersionIs(Version),
    /// The key must not exist.
    Absent,
}

impl Condition {
    /// `current` is the version of the key, if it exists.
    pub(crate) fn holds(self, current: Option<Version>) -> bool {
        match self {
            Self::VersionIs(version) => current == Some(version),
            Self::Absent => current.is_none(),
        }
    }
}

impl From<Condition> for v1::Condition {
    fn from(condition: Condition) -> Self {
        use v1::condition::{Absent, Predicate};
        let predicate = match condition {
            Condition::VersionIs(version) => Predicate::VersionIs(version.0),
            Condition::Absent => Predicate::Absent(Absent {}),
        };
        Self { predicate: Some(predicate) }
    }
}

/// How [`Client::put_with`] writes. By default without a condition, and the key does not expire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PutOptions {
    pub(crate) ttl: Option<Duration>,
    pub(crate) condition: Option<Condition>,
}

impl PutOptions {
    /// The defaults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The database removes the key this long after the write, at most ten years.
    #[must_use]
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Writes only if the condition holds. A write has one condition, so it replaces an earlier one.
    #[must_use]
    pub const fn condition(mut self, condition: Condition) -> Self {
        self.condition = Some(condition);
        self
    }

    /// Writes only if the key does not exist.
    #[must_use]
    pub const fn if_absent(self) -> Self {
        self.condition(Condition::Absent)
    }

    /// Writes only if the key has this version.
    #[must_use]
    pub const fn if_version(self, version: Version) -> Self {
        self.condition(Condition::VersionIs(version))
    }

    pub(crate) fn request(self, key: Bytes, value: Bytes) -> PutRequest {
        let (ttl_ms, condition) = (self.ttl.map_or(0, ttl_ms), self.condition.map(Into::into));
        PutRequest { key, value, ttl_ms, condition, ..PutRequest::default() }
    }

    /// A put that only changes the time to live of a key.
    pub(crate) fn keep_value(self, key: Bytes) -> PutRequest {
        PutRequest { keep_value: true, ..self.request(key, Bytes::new()) }
    }
}

impl Client {
    /// Writes a key. Returns the version of the write. An earlier time to live of the key ends; see
    /// [`PutOptions::ttl`].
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
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// use rangedb_client::PutOptions;
    /// use std::time::Duration;
    ///
    /// let once = PutOptions::new().ttl(Duration::from_secs(300)).if_absent();
    /// client.put_with("codes/ann", "492817", once).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `ConditionFailed` with the current value of the key. See [`Error`], especially [`Error::OutcomeUnknown`].
    pub async fn put_with(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: PutOptions,
    ) -> Result<Version, Error> {
        self.send_put(options.request(key.into(), value.into())).await
    }

    /// Writes a key if a condition holds.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// use rangedb_client::{Condition, Error};
    ///
    /// match client.put_if("names/ann", "user 7", Condition::Absent).await {
    ///     Ok(version) => println!("taken at {version}"),
    ///     Err(Error::ConditionFailed { current }) => println!("in use: {current:?}"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// `ConditionFailed` with the current value of the key. See [`Error`].
    pub async fn put_if(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        condition: Condition,
    ) -> Result<Version, Error> {
        self.put_with(key, value, PutOptions::new().condition(condition)).await
    }

    /// Sends a put. Its context is added here.
    pub(crate) async fn send_put(&self, request: PutRequest) -> Result<Version, Error> {
        limits::entry(&request.key, &request.value)?;
        let began = Instant::now();
        let share = TimeShare::of_write(request.value.len());
        let (key, operation) = (request.key.clone(), Operation::Put(request));
        let written = self.write(&key, share, &operation).await;
        let OperationResult::Put(put) = self.with_current_value(key, began, written).await? else {
            return Err(MISMATCH);
        };
        Ok(self.record_outcome(put.version))
    }

    /// Deletes a key. Succeeds if the key does not exist.
    ///
    /// # Errors
    /// See [`Error`], especially [`Error::OutcomeUnknown`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Version, Error> {
        self.delete_with(key.into(), None).await
    }

    /// Deletes a key if a condition holds.
    ///
    /// # Errors
    /// `ConditionFailed` with the current value of the key. See [`Error`].
    pub async fn delete_if(
        &self,
        key: impl Into<Bytes>,
        condition: Condition,
    ) -> Result<Version, Error> {
        self.delete_with(key.into(), Some(condition)).await
    }

    async fn delete_with(
        &self,
        key: Bytes,
        condition: Option<Condition>,
    ) -> Result<Version, Error> {
        limits::key(&key)?;
        let began = Instant::now();
        let condition = condition.map(Into::into);
        let operation =
            Operation::Delete(DeleteRequest { key: key.clone(), condition, context: None });
        let written = self.write(&key, TimeShare::Short, &operation).await;
        let OperationResult::Delete(deleted) = self.with_current_value(key, began, written).await?
        else {
            return Err(MISMATCH);
        };
        Ok(self.record_outcome(deleted.version))
    }

    /// Returns the final outcome of a write: its version, or `None` if it was not applied and never will be.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// use rangedb_client::Error;
    ///
    /// if let Err(Error::OutcomeUnknown { id }) = client.put("k", "v").await {
    ///     match client.commit_status("k", id).await? {
    ///         Some(version) => println!("written at {version}"),
    ///         None => println!("not written"),
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn commit_status(
        &self,
        key: impl Into<Bytes>,
        write: WriteId,
    ) -> Result<Option<Version>, Error> {
        let request = v1::CommitStatusRequest {
            key: key.into(),
            request_id: Bytes::copy_from_slice(&write.request_id.to_bytes()),
            seen_version: write.seen.0,
            transaction_id: 0,
        };
        self.fetch_status(&request).await
    }

    pub(crate) async fn fetch_status(
        &self,
        request: &v1::CommitStatusRequest,
    ) -> Result<Option<Version>, Error> {
        let status = self.unary(self.attempts(), key_value, request, |mut rpc, call| async move {
            rpc.commit_status(call).await
        });
        let status = status.await?.into_inner();
        let version = status.committed.then_some(Version(status.version));
        Ok(version.inspect(|version| self.record_session_version(*version)))
    }

    /// Completes the result of a conditional write that started at `began`. Error responses do not contain large
    /// values, so such a value is read in the remaining time.
    async fn with_current_value<T>(
        &self,
        key: Bytes,
        began: Instant,
        written: Result<T, Error>,
    ) -> Result<T, Error> {
        match written {
            Err(Error::ConditionFailed { current: Some(current) }) if current.value.is_empty() => {
                let timeout = self.options().timeout.saturating_sub(began.elapsed());
                let current = Box::pin(async { self.with_timeout(timeout).get(key).await }).await?;
                Err(Error::ConditionFailed { current })
            }
            Err(Error::ConditionFailed { current }) => {
                self.record_latest(current.as_ref().map(|value| value.version));
                Err(Error::ConditionFailed { current })
            }
            written => written,
        }
    }
}
