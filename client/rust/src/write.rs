//! Ids, conditions and outcomes of writes.

use crate::client::timed;
use crate::error::classify_status;
use crate::{Client, Error, Version};
use bytes::Bytes;
use rangedb_proto::v1;
use rangedb_types::{Random as _, RequestId, SystemRandom};
use std::fmt;
use tokio::time::Instant;

/// Identifies a write over all its attempts. [`crate::Client::commit_status`] needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteId {
    /// 128 random bits.
    pub request_id: RequestId,
    /// A version from before the first attempt; zero if none was known.
    pub seen: Version,
}

impl WriteId {
    /// Creates the id of a new write.
    #[must_use]
    pub fn new(seen: Version) -> Self {
        Self { request_id: RequestId(SystemRandom.next_id()), seen }
    }

    /// Without a seen version the write cannot be retried, and the gateway chooses its request id.
    pub(crate) fn context(&self, repeated: bool) -> v1::RequestContext {
        if self.seen.is_zero() {
            return v1::RequestContext::default();
        }
        v1::RequestContext {
            request_id: Bytes::copy_from_slice(&self.request_id.to_bytes()),
            seen_version: self.seen.0,
            retry: repeated,
            ..Default::default()
        }
    }
}

impl fmt::Display for WriteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.request_id.fmt(f)
    }
}

/// The condition of a conditional write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The key must have this version.
    VersionIs(Version),
    /// The key must not exist.
    Absent,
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

impl Client {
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
    ///
    /// # Errors
    /// See [`Error`].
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
        let status = self.read(|mut rpc, time| {
            let request = timed(request.clone(), time);
            async move { rpc.commit_status(request).await.map_err(classify_status) }
        });
        let status = status.await?.into_inner();
        let version = status.committed.then_some(Version(status.version));
        Ok(version.inspect(|version| self.record_session_version(*version)))
    }

    /// Completes the result of a conditional write that started at `began`. Error responses do not contain large
    /// values, so such a value is read in the remaining time.
    pub(crate) async fn with_current_value<T>(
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
