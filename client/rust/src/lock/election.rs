//! Elections: a lock whose holder is the leader, and whose value others read.

use super::acquire::LockOptions;
use super::claim::LockKeys;
use super::error::LockError;
use super::held::Lock;
use crate::{Change, ChangeKind, Client, Error, RangeQuery, Version, WatchQuery};
use bytes::Bytes;
use futures::future::ready;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use std::ops::Deref;

/// An election among any number of processes. See [`Client::elect`].
#[derive(Clone, Debug)]
pub struct Election {
    client: Client,
    name: Bytes,
}

/// The leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// The value of its campaign.
    pub value: Bytes,
    /// Its fencing token.
    pub token: Version,
}

/// The [`Lock`] of a leader, with its token and guarded writes.
#[derive(Debug)]
#[must_use = "the leader resigns when this is dropped"]
pub struct Leadership {
    lock: Lock,
}

impl Deref for Leadership {
    type Target = Lock;

    fn deref(&self) -> &Lock {
        &self.lock
    }
}

impl Leadership {
    /// Lets another candidate lead at once.
    ///
    /// # Errors
    /// As for [`Lock::release`].
    pub async fn resign(&self) -> Result<(), LockError> {
        self.lock.release().await
    }
}

impl Client {
    /// The election with this name. It has the keys of the lock with the same name.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::LockError> {
    /// let leadership = client.elect("locks/scheduler").campaign("10.0.0.7:9000").await?;
    /// leadership.put("schedule/next", "02:00").await?;
    /// leadership.resign().await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn elect(&self, name: impl Into<Bytes>) -> Election {
        Election { client: self.clone(), name: name.into() }
    }
}

impl Election {
    /// Waits until this caller leads. Others see `value`, such as its address.
    ///
    /// # Errors
    /// As for [`Client::lock`].
    pub async fn campaign(&self, value: impl Into<Bytes>) -> Result<Leadership, LockError> {
        self.campaign_with(value, LockOptions::new()).await
    }

    /// Like [`Self::campaign`], with a time to live or a timeout.
    ///
    /// # Errors
    /// As for [`Client::lock_with`].
    pub async fn campaign_with(
        &self,
        value: impl Into<Bytes>,
        options: LockOptions,
    ) -> Result<Leadership, LockError> {
        let lock = self.client.lock_with(self.name.clone(), options.value(value)).await?;
        Ok(Leadership { lock })
    }

    /// The current leader, if there is one.
    pub async fn leader(&self) -> Result<Option<Leader>, Error> {
        Ok(self.read().await?.0.leader())
    }

    /// The current leader, and then each later one. `None` means that there is no leader.
    ///
    /// # Errors
    /// As for [`Client::watch`].
    pub async fn observe(
        &self,
    ) -> Result<BoxStream<'static, Result<Option<Leader>, Error>>, Error> {
        let (mut state, version) = self.read().await?;
        let query = WatchQuery::prefix(state.keys.prefix.clone()).after(version);
        let versions = self.client.watch_versions(query).await?;
        let first = state.leader();
        let later = versions.try_filter_map(move |committed| {
            let before = state.leader();
            committed.changes.iter().for_each(|change| state.apply(change));
            ready(Ok(Some(state.leader()).filter(|after| *after != before)))
        });
        Ok(stream::iter([Ok(first)]).chain(later).boxed())
    }

    /// Reads both keys, and returns the version of the read.
    async fn read(&self) -> Result<(ElectionState, Version), Error> {
        let keys = LockKeys::new(self.name.clone())?;
        let mut entries = self.client.range(RangeQuery::prefix(keys.prefix.clone())).await?;
        let mut state = ElectionState { keys, value: None, token: None };
        while let Some(entry) = entries.try_next().await? {
            if entry.key == state.keys.lease {
                state.value = Some(entry.value);
            } else if entry.key == state.keys.token {
                state.token = Some(entry.version);
            }
        }
        Ok((state, entries.version()))
    }
}

/// A copy of the two keys of an election.
struct ElectionState {
    keys: LockKeys,
    /// The value of the lease key.
    value: Option<Bytes>,
    /// The version of the token key.
    token: Option<Version>,
}

impl ElectionState {
    fn leader(&self) -> Option<Leader> {
        Some(Leader { value: self.value.clone()?, token: self.token? })
    }

    fn apply(&mut self, change: &Change) {
        let is_put = change.kind == ChangeKind::Put;
        if change.affects(&self.keys.lease) {
            self.value = is_put.then(|| change.value.clone());
        }
        if change.affects(&self.keys.token) {
            self.token = is_put.then_some(change.version);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent<F: Future + Send + 'static>(_: F) {}

    /// Compiles only if calls can be spawned on tasks.
    #[test]
    fn calls_can_be_spawned() {
        let _ = |client: Client| {
            sent(async move {
                let _ = client.try_lock("l").await;
                let _ = client.elect("e").leader().await;
                let _ = client.elect("e").observe().await;
                if let Ok(leadership) = client.elect("e").campaign("v").await {
                    let _ = leadership.put("k", "v").await;
                    let _ = leadership.delete("k").await;
                    let _ = leadership.transact(|_| async { Ok::<_, LockError>(()) }).await;
                    leadership.lost().await;
                    let _ = leadership.resign().await;
                }
            });
        };
    }
}
