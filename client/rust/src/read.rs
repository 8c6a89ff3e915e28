//! Reads of single keys, and the session that keeps stale reads from going back.

use crate::locator::Target;
use crate::operation::MISMATCH;
use crate::value::value_of;
use crate::{Client, Consistency, Error, Value, Version, limits};
use bytes::Bytes;
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_proto::v1::pipeline_result::Result as OperationResult;
use rangedb_proto::v1::{BatchGetRequest, GetRequest, GetResponse, PipelineResult, RequestContext};
use std::time::Duration;
use tokio::time::Instant;

/// How long a stale read waits for a version that completes its session.
const SESSION_TIMEOUT: Duration = Duration::from_millis(500);

/// How [`Client::get_with_options`] reads. By default the latest value, linearizably.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GetOptions {
    at: Version,
    consistency: Consistency,
}

impl GetOptions {
    /// The defaults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Reads at an earlier version. Versions are readable for the time set by `gc_retention`.
    #[must_use]
    pub const fn at(mut self, version: Version) -> Self {
        self.at = version;
        self
    }

    /// The consistency of the read. A stale read cannot have a version.
    #[must_use]
    pub const fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }
}

impl Client {
    /// Reads a key. The read is linearizable: it returns every write that was acknowledged before the call started.
    ///
    /// # Errors
    /// See [`Error`]. A missing key is not an error.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Value>, Error> {
        self.get_with_options(key, GetOptions::new()).await
    }

    /// Reads a key at an earlier version. Versions are readable for the time set by `gc_retention`.
    ///
    /// # Errors
    /// `Invalid` if the version is too old or in the future. See [`Error`].
    pub async fn get_at(
        &self,
        key: impl Into<Bytes>,
        version: Version,
    ) -> Result<Option<Value>, Error> {
        self.get_with_options(key, GetOptions::new().at(version)).await
    }

    /// Reads a key with this consistency.
    ///
    /// # Errors
    /// See [`Error`]. A missing key is not an error.
    pub async fn get_with(
        &self,
        key: impl Into<Bytes>,
        consistency: Consistency,
    ) -> Result<Option<Value>, Error> {
        self.get_with_options(key, GetOptions::new().consistency(consistency)).await
    }

    /// Reads a key with options.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// use rangedb_client::{Consistency, GetOptions};
    /// use std::time::Duration;
    ///
    /// let written = client.put("page/1", "text").await?;
    /// let then = client.get_with_options("page/1", GetOptions::new().at(written)).await?;
    /// let stale = GetOptions::new().consistency(Consistency::Stale(Duration::from_secs(10)));
    /// let recent = client.get_with_options("page/1", stale).await?;
    /// # let _ = (then, recent); Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `Invalid` if the version is too old or in the future, or the read is also stale. See [`Error`]. A missing key is
    /// not an error.
    pub async fn get_with_options(
        &self,
        key: impl Into<Bytes>,
        options: GetOptions,
    ) -> Result<Option<Value>, Error> {
        let (key, GetOptions { at, consistency }) = (key.into(), options);
        let consistency = match consistency {
            // Boxed, because the future of every get would otherwise have room for a second read.
            Consistency::Stale(_) => Box::pin(self.complete_session(consistency)).await,
            consistency => consistency,
        };
        self.get_in(key, consistency.context_at(self, at)).await
    }

    pub(crate) async fn get_in(
        &self,
        key: Bytes,
        context: Option<RequestContext>,
    ) -> Result<Option<Value>, Error> {
        limits::key(&key)?;
        let attempts = self.attempts().with_target(target_of(&key, context.as_ref()));
        let operation = Operation::Get(GetRequest { key, context });
        self.record_get(self.send_operation(attempts, &operation).await?)
    }

    /// Converts the result of a get, and adds it to the session.
    pub(crate) fn record_get(&self, result: PipelineResult) -> Result<Option<Value>, Error> {
        let Some(OperationResult::Get(found)) = result.result else { return Err(MISMATCH) };
        Ok(self.record_value(self.record_read_version(result.read_version), found))
    }

    /// Records the version of a read. The gateway returns 0 for a read of the latest state.
    fn record_read_version(&self, version: u64) -> Option<Version> {
        (version != 0).then_some(Version(version)).inspect(|it| self.record_session_version(*it))
    }

    /// Reads several keys at the same version. Values are in the order of the keys.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// let values = client.batch_get(["a", "b"]).await?;
    /// assert_eq!(values.len(), 2);
    /// # Ok(()) }
    /// ```
    ///
    /// See [`Error`]. Missing keys are not errors. If one key cannot be read, the call fails.
    pub async fn batch_get<K>(&self, keys: K) -> Result<Vec<Option<Value>>, Error>
    where
        K: IntoIterator,
        K::Item: Into<Bytes>,
    {
        self.batch_get_in(keys.into_iter().map(Into::into).collect(), None).await
    }

    pub(crate) async fn batch_get_in(
        &self,
        keys: Vec<Bytes>,
        context: Option<RequestContext>,
    ) -> Result<Vec<Option<Value>>, Error> {
        limits::keys(&keys)?;
        let count = keys.len();
        let target = keys.first().and_then(|key| target_of(key, context.as_ref()));
        let attempts = self.attempts().with_target(target);
        let operation = Operation::BatchGet(BatchGetRequest { keys, context });
        self.record_batch_get(self.send_operation(attempts, &operation).await?, count)
    }

    /// Converts the result of a read of `count` keys, and adds it to the session.
    pub(crate) fn record_batch_get(
        &self,
        result: PipelineResult,
        count: usize,
    ) -> Result<Vec<Option<Value>>, Error> {
        let Some(OperationResult::BatchGet(found)) = result.result else { return Err(MISMATCH) };
        let (read, values) = (self.record_read_version(result.read_version), found.values);
        if values.len() != count {
            return Err(Error::Protocol("the number of values differs from the number of keys"));
        }
        Ok(values.into_iter().map(|value| self.record_value(read, value)).collect())
    }

    /// Reads several keys at the same version, with the given consistency.
    ///
    /// # Errors
    /// As for [`Self::batch_get`].
    pub async fn batch_get_with<K>(
        &self,
        keys: K,
        consistency: Consistency,
    ) -> Result<Vec<Option<Value>>, Error>
    where
        K: IntoIterator,
        K::Item: Into<Bytes>,
    {
        let keys = keys.into_iter().map(Into::into).collect();
        let consistency = self.complete_session(consistency).await;
        self.batch_get_in(keys, consistency.context(self)).await
    }

    /// Before a stale read, makes the session include the reads that returned no version. Only clients that use stale
    /// reads pay for it, with one call after any number of such reads. Returns the consistency to read with: if that
    /// call fails, as it does without placement, only a linearizable read is sure not to go back.
    pub(crate) async fn complete_session(&self, consistency: Consistency) -> Consistency {
        let (shared, began) = (self.shared(), Instant::now());
        if matches!(consistency, Consistency::Stale(age) if shared.versions.is_session_behind(age))
        {
            // A follower read has a new timestamp as its version, and without keys it needs no range.
            let time = SESSION_TIMEOUT + self.allowance() / 4;
            let brief = self.with_timeout(self.options().timeout.min(time));
            if brief.batch_get_in(Vec::new(), Consistency::Follower.context(self)).await.is_err() {
                return Consistency::Linearizable;
            }
            shared.versions.session_caught_up(began);
        }
        consistency
    }

    /// Later stale reads of this client are at least as new as a read of the latest state, which found a value of this
    /// version, or none. A key that is absent has no version, but it may have been deleted a moment ago.
    pub(crate) fn record_latest(&self, found: Option<Version>) {
        match found {
            Some(version) => self.record_session_version(version),
            None => self.shared().versions.record_unversioned(),
        }
    }

    /// Converts the result for one key of a read at a version; `None`: of the latest state.
    fn record_value(&self, read: Option<Version>, found: GetResponse) -> Option<Value> {
        let value = value_of(found);
        self.record_latest(read.max(value.as_ref().map(|value| value.version)));
        value
    }
}

/// False for stale reads and follower reads, whose replica the gateway chooses.
pub(crate) fn needs_leader(context: Option<&RequestContext>) -> bool {
    context.is_none_or(|it| it.consistency.is_none())
}

pub(crate) fn target_of(key: &Bytes, context: Option<&RequestContext>) -> Option<Target> {
    needs_leader(context).then(|| Target::Leader(key.clone()))
}
