//! Watches: the changes of a span of keys, as they are committed.
//!
//! Invariant: the `version` of a stream is below every change that the application has not received.

mod assembly;
mod change;
mod connection;

use crate::{Client, Error, Version, limits};
use assembly::Progress;
use bytes::Bytes;
pub use change::{Change, ChangeKind};
use connection::Connection;
use futures::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use rangedb_proto::v1::{self, WatchRequest};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::vec;

/// The keys to watch, and the changes to return.
///
/// ```
/// use rangedb_client::{ChangeKind, WatchQuery};
///
/// let removed_sessions = WatchQuery::prefix("session/")
///     .kinds([ChangeKind::Delete, ChangeKind::Expire, ChangeKind::DeleteRange])
///     .previous_values();
/// # let _ = removed_sessions;
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchQuery {
    start: Bytes,
    end: Bytes,
    after: Version,
    previous_values: bool,
    kinds: Vec<ChangeKind>,
    keys_only: bool,
}

impl WatchQuery {
    /// All keys.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// One key.
    #[must_use]
    pub fn key(key: impl Into<Bytes>) -> Self {
        let start = key.into();
        let end = rangedb_types::key::next_key(&start).into();
        Self { start, end, ..Self::default() }
    }

    /// The keys with this prefix.
    #[must_use]
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start = prefix.into();
        let end = rangedb_types::key::prefix_end(&start).into();
        Self { start, end, ..Self::default() }
    }

    /// The keys from `start` (inclusive) to `end` (exclusive; unbounded if empty).
    #[must_use]
    pub fn between(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self { start: start.into(), end: end.into(), ..Self::default() }
    }

    /// Begins with the changes after this version: that of an earlier watch ([`Changes::version`]), or that of a range
    /// read ([`crate::Entries::version`]). By default a watch begins now.
    #[must_use]
    pub const fn after(mut self, version: Version) -> Self {
        self.after = version;
        self
    }

    /// Also returns the value that each change replaced.
    #[must_use]
    pub const fn previous_values(mut self) -> Self {
        self.previous_values = true;
        self
    }

    /// Returns only changes of these kinds; all if there are none.
    #[must_use]
    pub fn kinds(mut self, kinds: impl IntoIterator<Item = ChangeKind>) -> Self {
        self.kinds = kinds.into_iter().collect();
        self
    }

    /// Returns puts without their values.
    #[must_use]
    pub const fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    fn into_request(self) -> WatchRequest {
        let kinds = self.kinds.into_iter().map(|kind| v1::ChangeKind::from(kind).into());
        WatchRequest {
            start: self.start,
            end: self.end,
            after_version: self.after.0,
            previous_values: self.previous_values,
            kinds: kinds.collect(),
            keys_only: self.keys_only,
        }
    }
}

/// Everything that was committed at one version to the watched keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedVersion {
    pub version: Version,
    /// In key order; at least one.
    pub changes: Vec<Change>,
}

/// The changes of a watch, grouped by version. See [`Client::watch_versions`].
pub struct CommittedVersions {
    version: Version,
    steps: Pin<Box<dyn Stream<Item = Result<Progress, Error>> + Send>>,
}

impl CommittedVersions {
    /// The stream has returned everything up to this version: [`WatchQuery::after`] it, another watch continues this
    /// one. While the stream is polled, it also increases without changes.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.version
    }
}

impl std::fmt::Debug for CommittedVersions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CommittedVersions").field("version", &self.version).finish_non_exhaustive()
    }
}

impl Stream for CommittedVersions {
    type Item = Result<CommittedVersion, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // Ends at the first step with changes, or when no further step is ready.
        loop {
            let step = ready!(self.steps.as_mut().poll_next(context)?);
            let Some(Progress { changes, reached }) = step else { return Poll::Ready(None) };
            self.version = reached;
            if let Some(first) = changes.first() {
                let version = first.version;
                return Poll::Ready(Some(Ok(CommittedVersion { version, changes })));
            }
        }
    }
}

/// The single changes of a watch, in the order of versions, and of keys within a version. See [`Client::watch`].
#[derive(Debug)]
pub struct Changes {
    versions: CommittedVersions,
    /// The other changes of the last version.
    rest: vec::IntoIter<Change>,
}

impl Changes {
    /// The stream has returned everything up to this version: [`WatchQuery::after`] it, another watch continues this
    /// one. An application that stores it after it has processed a change misses none after a restart. If it stops in
    /// the middle of a version, the other watch repeats this version.
    #[must_use]
    pub fn version(&self) -> Version {
        match self.rest.as_slice().first() {
            Some(next) => next.version.prev(),
            None => self.versions.version(),
        }
    }
}

impl Stream for Changes {
    type Item = Result<Change, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(change) = self.rest.next() {
                return Poll::Ready(Some(Ok(change)));
            }
            let next = ready!(self.versions.poll_next_unpin(context)?);
            let Some(committed) = next else { return Poll::Ready(None) };
            self.rest = committed.changes.into_iter();
        }
    }
}

impl Client {
    /// Watches a span of keys: returns each of their changes once, in the order of versions, soon after its commit.
    /// Every change that is committed after this call has returned is part of the stream.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// use futures::TryStreamExt as _;
    /// use rangedb_client::WatchQuery;
    ///
    /// let mut changes = client.watch(WatchQuery::prefix("user/")).await?;
    /// while let Some(change) = changes.try_next().await? {
    ///     println!("{:?} {:?} at {}", change.kind, change.key, change.version);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// After a failure the stream continues by itself, at any gateway, and waits as long as none is reachable. It ends
    /// only after a final error, which it returns.
    ///
    /// # Errors
    /// [`Error::VersionTooOld`] if changes after the requested version are no longer kept, also in the stream, after an
    /// interruption that was longer than that. See [`Error`].
    pub async fn watch(&self, query: WatchQuery) -> Result<Changes, Error> {
        let versions = self.watch_versions(query).await?;
        Ok(Changes { versions, rest: Vec::new().into_iter() })
    }

    /// Like [`Client::watch`], for applications that process together what was committed together: each item has all
    /// changes of one version.
    ///
    /// # Errors
    /// As for [`Client::watch`].
    pub async fn watch_versions(&self, query: WatchQuery) -> Result<CommittedVersions, Error> {
        limits::bounds(&query.start, &query.end)?;
        let after = query.after;
        let mut connection = Connection::new(self.clone(), query.into_request());
        let first = connection.open().await?;
        let begin = match first.first() {
            Some(step) if after.is_zero() => {
                step.changes.first().map_or(step.reached, |change| change.version.prev())
            }
            _ => after,
        };
        let rest = stream::try_unfold(connection, |mut connection| async move {
            connection.next().await.map(|steps| Some((steps, connection)))
        });
        let steps = stream::iter([Ok(first)]).chain(rest);
        let steps = steps.map_ok(|steps| stream::iter(steps).map(Ok)).try_flatten();
        Ok(CommittedVersions { version: begin, steps: Box::pin(steps) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(version: u64, key: &'static str) -> Change {
        Change {
            kind: ChangeKind::Put,
            key: key.into(),
            value: Bytes::new(),
            version: Version(version),
            end: Bytes::new(),
            previous: None,
            ttl: None,
        }
    }

    #[tokio::test]
    async fn the_version_is_below_every_change_that_is_not_returned_yet() {
        let step = |changes, reached| Ok(Progress { changes, reached: Version(reached) });
        let steps = stream::iter([
            step(vec![put(5, "a"), put(5, "b")], 6),
            step(Vec::new(), 8),
            step(vec![put(9, "c")], 12),
            Err(Error::VersionTooOld { oldest: Version(20) }),
        ]);
        let versions = CommittedVersions { version: Version(3), steps: Box::pin(steps) };
        let mut changes = Changes { versions, rest: Vec::new().into_iter() };
        assert_eq!(changes.version(), Version(3));
        for (key, version) in [("a", 4), ("b", 6), ("c", 12)] {
            assert_eq!(changes.next().await.unwrap().unwrap().key, key);
            assert_eq!(changes.version(), Version(version), "after {key}");
        }
        assert!(matches!(changes.next().await, Some(Err(Error::VersionTooOld { .. }))));
        assert_eq!((changes.version(), changes.next().await.is_none()), (Version(12), true));
    }
}
