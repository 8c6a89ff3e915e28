//! Revokes the leases whose time is over. Every gateway of a store does so
//! (`docs/internals/etcd.md#leases`).
//!
//! The reaper follows the records of all leases. While a deadline is near it probes: it has the changes delivered up to a
//! new timestamp. A lease is revoked only after a probe that began after its deadline, and only if its record is
//! unchanged. A slow probe means that clients could not renew either, and extends the deadlines.

use super::deadlines::{Deadlines, GRACE};
use crate::backend::{ChangeBatch, ChangeKind, ChangeStream, Follow, Record, Scan};
use crate::error::Error;
use crate::keys::LeaseId;
use crate::open_call::OpenCall;
use crate::store::Store;
use futures::StreamExt as _;
use rangedb_host::{Erased, SystemRandom, boxed};
use rangedb_types::Random as _;
use rangedb_types::Timestamp;
use rangedb_types::key::next_key;
use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Code;

/// The pause after a failure, before the leases are read again.
const RESTART_PAUSE: Duration = Duration::from_millis(500);
/// Failures that last this long are logged as a warning.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The longest and the shortest time between two probes while a deadline is near.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_PAUSE: Duration = Duration::from_millis(100);
/// A probe that ends this long after it was due is an outage.
const STALL_TIME: Duration = Duration::from_secs(2);
/// Each gateway adds a random time to a deadline, so that usually one of them revokes the lease before the others try.
const STAGGER_MAX: Duration = Duration::from_millis(300);
/// Revocations that run at the same time.
const REVOCATIONS_MAX: usize = 64;
/// Leases that are read at a time.
const PAGE_LEASES: usize = 10_000;

impl Store {
    /// Revokes expired leases. Never ends; the store need not exist yet.
    pub async fn reap_leases(self: Arc<Self>) {
        let mut failing_since = Instant::now();
        loop {
            let begun = Instant::now();
            let Err(error) = Reaper::run(&self).await;
            // Only a run that outlasts the extended deadlines has had the chance to revoke a lease.
            if begun.elapsed() > GRACE || self.backend.store_id().is_err() {
                failing_since = Instant::now();
            }
            if failing_since.elapsed() > WARNING_INTERVAL {
                tracing::warn!(%error, "this gateway cannot expire the leases of its etcd store");
                failing_since = Instant::now();
            }
            tracing::debug!(%error, "the leases are read again");
            sleep(RESTART_PAUSE).await;
        }
    }
}

type Revocation = (LeaseId, Result<(), Error>);

struct Reaper {
    open: OpenCall,
    deadlines: Deadlines,
    batches: ChangeStream,
    wanted: watch::Sender<Timestamp>,
    /// `deadlines` has all changes up to this version.
    reached: Timestamp,
    /// The start of the last complete probe. `deadlines` has all renewals that were committed before.
    probed_at: Instant,
    /// Each returns a [`Revocation`].
    revocations: JoinSet<Erased>,
    revoking: HashSet<LeaseId>,
}

impl Reaper {
    async fn run(store: &Arc<Store>) -> Result<Infallible, Error> {
        let mut reaper = Self::load(OpenCall::of_gateway(store)).await?;
        loop {
            let (due, now) = (reaper.next_probe(), Instant::now());
            // After an idle time, a new lease makes a probe overdue without any outage.
            if due.is_some_and(|due| due <= now) || reaper.advance(due).await? {
                reaper.probe(due.map_or(now, |due| due.max(now))).await?;
            }
        }
    }

    async fn load(open: OpenCall) -> Result<Self, Error> {
        let (store, call) = (Arc::clone(&open.store), open.step()?);
        store.revisions(&call).await?;
        let probed_at = Instant::now();
        let version = store.backend.timestamp(&call).await?;
        let (mut deadlines, mut rest) = (Deadlines::default(), store.keys.all_leases());
        loop {
            let scan = Scan { limit: Some(PAGE_LEASES as u64), ..Scan::all(rest.clone(), version) };
            let page = store.backend.scan(&open.step()?, scan).await?;
            for record in &page {
                deadlines.found(store.decode_lease(record)?, version, staggered_now());
            }
            let Some(last) = page.get(PAGE_LEASES - 1) else { break };
            rest.start = next_key(&last.key).into();
        }
        let (wanted, asked) = watch::channel(Timestamp::ZERO);
        let span = store.keys.all_leases();
        let follow = Follow { span, after: version, previous_values: false, wanted: asked };
        Ok(Self {
            open,
            deadlines,
            batches: store.backend.follow(follow),
            wanted,
            reached: version,
            probed_at,
            revocations: JoinSet::new(),
            revoking: HashSet::new(),
        })
    }

    fn next_probe(&self) -> Option<Instant> {
        let first = self.deadlines.first()?;
        let regular = self.probed_at + PROBE_INTERVAL;
        let near = first.checked_sub(GRACE).map_or(regular, |near| near.max(regular));
        Some(near.min(first).max(self.probed_at + PROBE_PAUSE))
    }

    async fn probe(&mut self, due: Instant) -> Result<(), Error> {
        let (call, begun) = (self.open.step()?, Instant::now());
        let store = Arc::clone(&self.open.store);
        let version = store.backend.timestamp(&call).await?;
        self.wanted.send_replace(version);
        while self.reached < version {
            self.advance(None).await?;
        }
        // Clients cannot renew leases of a store that is closed.
        store.backend.store_id()?;
        if due.elapsed() > STALL_TIME {
            self.deadlines.extend(staggered_now());
        }
        self.probed_at = begun;
        self.start_revocations();
        Ok(())
    }

    /// Waits for one event. Returns true if it is the time `until`.
    async fn advance(&mut self, until: Option<Instant>) -> Result<bool, Error> {
        tokio::select! {
            biased;
            () = sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some() => {
                return Ok(true);
            }
            Some(revoked) = self.revocations.join_next() => {
                let revoked = revoked.map_err(|error| Error::other(Code::Internal, error))?;
                let (id, revoked): Revocation = revoked.restore();
                if let Err(error) = revoked {
                    tracing::debug!(%error, "could not revoke an expired lease");
                }
                self.revoking.remove(&id);
                self.start_revocations();
            }
            batch = self.batches.next() => self.apply(batch.ok_or(Error::Stopped)??)?,
        }
        Ok(false)
    }

    fn apply(&mut self, batch: ChangeBatch) -> Result<(), Error> {
        let store = &self.open.store;
        for change in batch.changes {
            match (change.kind, store.keys.lease_of(&change.key)) {
                (ChangeKind::Put(value), _) => {
                    let record = Record { key: change.key, value, version: change.version };
                    self.deadlines.written(store.decode_lease(&record)?, staggered_now());
                }
                (ChangeKind::Delete, Some(id)) => self.deadlines.remove(id),
                _ => return Err(Error::Compacted),
            }
        }
        self.reached = batch.reached;
        Ok(())
    }

    fn start_revocations(&mut self) {
        while self.revocations.len() < REVOCATIONS_MAX
            && let Some(lease) = self.deadlines.take_due(self.probed_at, Instant::now())
        {
            if !self.revoking.insert(lease.id) {
                continue;
            }
            let store = Arc::clone(&self.open.store);
            self.revocations.spawn(boxed(async move {
                let ended: Revocation =
                    (lease.id, store.expire_lease(lease.id, lease.version).await);
                Erased::new(ended)
            }));
        }
    }
}

fn staggered_now() -> Instant {
    Instant::now() + SystemRandom.jitter(STAGGER_MAX)
}
