//! The line of the callers that wait for a lock (`docs/internals/locks.md#the-queue-of-waiters`).
//!
//! If all waiters tried after a release, an acquisition would cost calls of each of them. So each writes a key, its
//! *place*, and tries only when the lock is free and no place is ahead, or those ahead have missed their turn.
//!
//! Invariant: the line decides only when a caller tries. A lost or leftover place costs time, never exclusion.
//!
//! For example, A, B and C wait, and B dies. After the release A acquires the lock, which deletes its place. After A's
//! release C waits one [`GRACE`] for B, and its acquisition deletes both places.

use super::claim::{Claim, LockKeys, Standing};
use super::requests::{batch, delete, put};
use crate::{Change, ChangeKind, Client, Entry, Error, RangeQuery, Version, WatchQuery, limits};
use bytes::Bytes;
use futures::TryStreamExt as _;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{Instant, Timeout, timeout, timeout_at};

/// The time for each waiter ahead to take a free lock, and for all of them.
const GRACE: Duration = Duration::from_millis(250);
const GRACE_MAX: Duration = Duration::from_secs(2);
/// A line that has advanced by this many places within a grace is too busy for all waiters to watch it.
const BUSY_PLACES: usize = 4;
const PLACES_READ_MAX: u32 = 1000;
/// Only removes leftovers: no waiter waits for the expiry of a place.
const PLACE_TTL: Duration = Duration::from_secs(120);
/// A waiter begins another wait after this time, which renews its place.
pub const WAIT_MAX: Duration = Duration::from_secs(60);
/// A watch reports an expiry up to a second late, so a lease counts as gone this long after its time.
const EXPIRY_MARGIN: Duration = Duration::from_millis(30);

/// One caller's part in the line. Dropping it leaves the line in the background.
pub struct LockWaiter<'a> {
    claim: &'a Claim,
    /// False if the name of the lock is too long for the keys of a line.
    exists: bool,
    place: Option<Bytes>,
    /// The places that have missed their turn.
    overtaken: BTreeSet<Bytes>,
}

impl<'a> LockWaiter<'a> {
    pub fn new(claim: &'a Claim) -> Self {
        let exists = limits::key(&claim.keys.place(Version(0), Duration::ZERO)).is_ok();
        Self { claim, exists, place: None, overtaken: BTreeSet::new() }
    }

    pub fn standing(&self, is_newcomer: bool) -> Standing {
        let removes = self.own_keys().into_iter().chain(self.overtaken.iter().cloned()).collect();
        Standing { yields: is_newcomer && self.exists, removes }
    }

    /// Waits until another attempt is due. `failed_at` is the version of the last one.
    pub async fn wait(&mut self, failed_at: Version) -> Result<(), Error> {
        let place = self.write_place(failed_at).await?;
        let client = &self.claim.client;
        let mut view = self.wait_while_busy(&place).await?;
        if Instant::now() < view.due() {
            let query = WatchQuery::between(self.claim.keys.lease.clone(), place).keys_only();
            let mut changes = client.watch(query.after(view.read_at)).await?;
            while Instant::now() < view.due()
                && let Ok(change) = timeout_at(view.due(), changes.try_next()).await
            {
                match change? {
                    Some(change) if change.kind != ChangeKind::DeleteRange => view.apply(change),
                    _ => return Ok(()),
                }
            }
        }
        self.overtaken = view.ahead;
        Ok(())
    }

    /// Watches only the predecessor, until it is gone or the line is slow. So a busy line wakes one waiter at a time.
    async fn wait_while_busy(&self, place: &Bytes) -> Result<View<'a>, Error> {
        let mut view = self.read(place).await?;
        let Some(predecessor) = view.ahead.last().cloned() else { return Ok(view) };
        let query = WatchQuery::key(predecessor.clone()).kinds([ChangeKind::Delete]);
        let mut removals = self.claim.client.watch(query.after(view.read_at)).await?;
        loop {
            let before = view.ahead.len();
            timeout(view.grace(), removals.try_next()).await.ok().transpose()?;
            view = self.read(place).await?;
            if !view.ahead.contains(&predecessor) || view.ahead.len() + BUSY_PLACES > before {
                return Ok(view);
            }
        }
    }

    /// For a caller whose acquisition has deleted its place.
    pub fn forget(mut self) {
        self.place = None;
    }

    /// Deletes the place in the background. After a failure it is overtaken, or expires.
    pub fn leave(&mut self) -> Option<Timeout<JoinHandle<()>>> {
        let deletes: Vec<_> = self.own_keys().iter().map(delete).collect();
        self.place.take()?;
        let leave = |client: Client| async move { drop(batch(&client, deletes).await) };
        Some(self.claim.client.clean_up(leave))
    }

    fn own_keys(&self) -> Vec<Bytes> {
        self.place.iter().flat_map(|place| [place.clone(), self.claim.keys.next.clone()]).collect()
    }

    /// A caller that has waited in vain keeps its place, deletes the overtaken ones, and makes newcomers yield.
    async fn write_place(&mut self, failed_at: Version) -> Result<Bytes, Error> {
        let Claim { client, keys, .. } = self.claim;
        let place = self.place.clone().unwrap_or_else(|| keys.place(failed_at, client.allowance()));
        limits::key(&place)?;
        let mut writes = vec![put(&place, Bytes::new(), Some(PLACE_TTL))];
        if self.place.replace(place.clone()).is_some() {
            writes.push(put(&keys.next, Bytes::new(), Some(PLACE_TTL)));
        }
        writes.extend(std::mem::take(&mut self.overtaken).iter().map(delete));
        batch(client, writes).await?;
        Ok(place)
    }

    async fn read(&self, place: &Bytes) -> Result<View<'a>, Error> {
        let Claim { client, keys, .. } = self.claim;
        let query = RangeQuery::between(keys.lease.clone(), place.clone()).keys_only();
        let mut entries = client.range(query.limit(PLACES_READ_MAX)).await?;
        let (mut ahead, mut free_at) = (BTreeSet::new(), Instant::now());
        while let Some(Entry { key, expires_in, .. }) = entries.try_next().await? {
            if key == keys.lease {
                free_at = expiry(expires_in);
            } else if key.starts_with(&keys.line) {
                ahead.insert(key);
            }
        }
        let allowance = client.allowance();
        Ok(View { keys, allowance, read_at: entries.version(), ahead, free_at, turn_at: free_at })
    }
}

impl Drop for LockWaiter<'_> {
    fn drop(&mut self) {
        if Handle::try_current().is_ok() {
            drop(self.leave());
        }
    }
}

/// A waiter's copy of the lease and of the places ahead of it.
struct View<'a> {
    keys: &'a LockKeys,
    allowance: Duration,
    read_at: Version,
    ahead: BTreeSet<Bytes>,
    /// When the lease has ended, or will expire.
    free_at: Instant,
    /// When the turn of the first waiter begins. Only a change of a place ends a turn, so that newcomers that keep the
    /// lock busy cannot hide a dead waiter.
    turn_at: Instant,
}

impl View<'_> {
    fn due(&self) -> Instant {
        self.turn_at + self.grace()
    }

    fn grace(&self) -> Duration {
        let Some(first) = self.ahead.first() else { return Duration::ZERO };
        let allowance = self.keys.allowance_of(first).unwrap_or_default().max(self.allowance);
        (GRACE * self.ahead.len() as u32).min(GRACE_MAX) + allowance
    }

    fn apply(&mut self, change: Change) {
        let (now, is_put) = (Instant::now(), change.kind == ChangeKind::Put);
        if change.key == self.keys.lease {
            self.free_at = if is_put { expiry(change.ttl) } else { now };
            if self.turn_at > now {
                self.turn_at = self.free_at;
            }
        } else if change.key.starts_with(&self.keys.line) {
            if is_put {
                self.ahead.insert(change.key);
            } else {
                self.ahead.remove(&change.key);
            }
            self.turn_at = self.free_at.max(now);
        }
    }
}

fn expiry(ttl: Option<Duration>) -> Instant {
    Instant::now() + ttl.unwrap_or(WAIT_MAX) + EXPIRY_MARGIN
}
