//! The consistency of reads.

use crate::client::value_of;
use crate::{Client, Error, Value, Version};
use bytes::Bytes;
use rangedb_proto::v1::consistency::{Follower, Level, Stale};
use rangedb_proto::v1::{self, GetResponse, RequestContext};
use std::time::{Duration, Instant};

/// How long a stale read waits for a version that completes its session.
const SESSION_TIMEOUT: Duration = Duration::from_millis(500);

/// The consistency of a read, which determines the replicas that may serve it. See `docs/consistency.md`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// Returns every write acknowledged before the call started. Served by the leader.
    #[default]
    Linearizable,
    /// Returns data that is at most this old, but includes everything that this client has read or written. Any replica
    /// can serve it. Reads more than about three seconds in the past do not need the leader.
    Stale(Duration),
    /// As fresh as `Linearizable`, but preferably served by a follower.
    Follower,
}

impl Consistency {
    /// The request context for this consistency; `None` if the default applies.
    pub(crate) fn context(self, client: &Client) -> Option<RequestContext> {
        let level = match self {
            Self::Linearizable => return None,
            Self::Stale(age) => {
                let max_age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
                Level::Stale(Stale { max_age_ms })
            }
            Self::Follower => Level::Follower(Follower {}),
        };
        Some(RequestContext {
            consistency: Some(v1::Consistency { level: Some(level) }),
            session_version: client.shared().versions.session().0,
            ..RequestContext::default()
        })
    }
}

impl Client {
    /// Reads a key with the given consistency.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// use rangedb_client::Consistency;
    /// use std::time::Duration;
    ///
    /// let page = client.get_with("page/1", Consistency::Stale(Duration::from_secs(10))).await?;
    /// # let _ = page; Ok(()) }
    /// ```
    ///
    /// See [`Error`]. A missing key is not an error.
    pub async fn get_with(
        &self,
        key: impl Into<Bytes>,
        consistency: Consistency,
    ) -> Result<Option<Value>, Error> {
        let key = key.into();
        let consistency = self.complete_session(consistency).await;
        self.get_in(key, consistency.context(self)).await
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
            let brief = self.with_timeout(self.options().timeout.min(SESSION_TIMEOUT));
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
    pub(crate) fn record_value(&self, read: Option<Version>, found: GetResponse) -> Option<Value> {
        let value = value_of(found);
        self.record_latest(read.max(value.as_ref().map(|value| value.version)));
        value
    }

    /// Later stale reads of this client return at least this version.
    pub(crate) fn record_session_version(&self, version: Version) {
        self.shared().versions.update_session(version);
    }
}
