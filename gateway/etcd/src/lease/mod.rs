//! The Lease service.
//!
//! A lease is a record, which each renewal writes again. `revocation` deletes it with its keys, for a client or for the
//! `reaper`. Invariant: a client is told that a lease does not exist only when its keys are gone.

mod deadlines;
mod reaper;
mod revocation;

use crate::backend::{Commit, Record, Scan, Write};
use crate::call::{Access, Call};
use crate::error::Error;
use crate::keys::{KeySpan, LeaseId};
use crate::open_call::{OpenCall, StreamOptions};
use crate::records::LeaseRecord;
use crate::store::{Store, until_no_conflict};
use crate::wire::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use futures::stream::{BoxStream, StreamExt as _};
use rangedb_host::SystemRandom;
use rangedb_types::{Random as _, Timestamp};
use std::sync::Arc;
use std::time::Duration;

/// etcd's bounds of a time to live. A shorter one is raised.
const TTL_SECONDS_MIN: i64 = 2;
const TTL_SECONDS_MAX: i64 = 9_000_000_000;
/// Renewals of one stream that are written at the same time.
const RENEWALS_MAX: usize = 64;

/// A lease as it is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Lease {
    id: LeaseId,
    record: LeaseRecord,
    /// Of the grant or of the last renewal.
    version: Timestamp,
}

impl Lease {
    fn ttl(&self) -> Duration {
        Duration::from_secs(self.record.ttl_seconds.clamp(0, TTL_SECONDS_MAX).cast_unsigned())
    }

    /// By the time of the oracle.
    fn time_left(&self, now: Timestamp) -> Duration {
        self.ttl().saturating_sub(now.since(self.version))
    }
}

impl Store {
    pub async fn lease_grant(
        &self,
        call: &Call,
        request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Error> {
        if let Some(response) = self.forward(call, &request).await? {
            return Ok(response);
        }
        self.check_lease_user(call)?;
        let revisions = self.revisions(call).await?;
        if request.ttl > TTL_SECONDS_MAX {
            return Err(Error::LeaseTtlTooLarge);
        }
        let random_id = || SystemRandom.below(i64::MAX.cast_unsigned()).cast_signed() + 1;
        let id = if request.id == 0 { random_id() } else { request.id };
        let record = LeaseRecord { ttl_seconds: request.ttl.max(TTL_SECONDS_MIN), revoking: false };
        let granted = until_no_conflict(call, |_| async move {
            match self.live_lease(call, LeaseId(id)).await? {
                (_, Some(_)) => Err(Error::LeaseExists),
                (now, None) => self.write_lease(call, LeaseId(id), record, now).await,
            }
        });
        let header = Some(self.header(revisions.revision(granted.await?)));
        Ok(LeaseGrantResponse { header, id, ttl: record.ttl_seconds, error: String::new() })
    }

    /// Renews leases, and answers in the order of the requests. A lease that does not exist gets a time to live of 0.
    pub fn lease_keep_alive(
        self: &Arc<Self>,
        call: &Call,
        requests: BoxStream<'static, LeaseKeepAliveRequest>,
        options: StreamOptions,
    ) -> BoxStream<'static, Result<LeaseKeepAliveResponse, Error>> {
        let open = OpenCall::new(self, call, options.requires_leader);
        let renewing = open.clone();
        let renewals = requests.map(move |request| {
            let open = renewing.clone();
            async move { open.store.renew_lease(&open.step()?, request).await }
        });
        open.guard(renewals.buffered(RENEWALS_MAX), None)
    }

    pub(crate) async fn renew_lease(
        &self,
        call: &Call,
        request: LeaseKeepAliveRequest,
    ) -> Result<LeaseKeepAliveResponse, Error> {
        if let Some(response) = self.forward(call, &request).await? {
            return Ok(response);
        }
        let id = LeaseId(request.id);
        self.check_lease_user(call)?;
        let is_reader = !call.writes_some(&self.keys.all_keys());
        let revisions = self.revisions(call).await?;
        let renewed = until_no_conflict(call, |_| async move {
            let (now, lease) = self.live_lease(call, id).await?;
            let Some(Lease { record, .. }) = lease else { return Ok((now, 0)) };
            if is_reader {
                // A caller that writes nothing must not keep the keys of others alive.
                Box::pin(self.check_attached_keys(call, id, now)).await?;
            }
            Ok((self.write_lease(call, id, record, now).await?, record.ttl_seconds))
        });
        let (version, ttl) = renewed.await?;
        let header = Some(self.header(revisions.revision(version)));
        Ok(LeaseKeepAliveResponse { header, id: id.0, ttl })
    }

    /// A lease that does not exist has a time to live of -1.
    /// The caller needs a grant in the store and, if it asks for the keys, the permission to read all of them.
    pub async fn lease_time_to_live(
        &self,
        call: &Call,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        if let Some(response) = self.forward(call, &request).await? {
            return Ok(response);
        }
        self.check_lease_user(call)?;
        let revisions = self.revisions(call).await?;
        let (now, lease) = self.live_lease(call, LeaseId(request.id)).await?;
        let header = Some(self.header(revisions.revision(now)));
        let mut response =
            LeaseTimeToLiveResponse { header, id: request.id, ttl: -1, ..Default::default() };
        let Some(lease) = lease else { return Ok(response) };
        // Some time has always passed since the renewal, also within the same millisecond.
        let left = lease.time_left(now).saturating_sub(Duration::from_micros(1));
        response.ttl = left.as_secs().cast_signed();
        response.granted_ttl = lease.record.ttl_seconds;
        if request.keys {
            let attachments = Scan::all(self.keys.attachments(lease.id), now);
            let records = self.backend.scan(call, attachments).await?;
            // The caller must be allowed to read each attached key.
            let check = || {
                let keys: Vec<_> =
                    records.iter().map(|it| self.keys.attached_key(&it.key)).collect();
                keys.iter()
                    .try_for_each(|key| call.may(Access::Read, &self.keys.span(key, &[])))?;
                Ok(keys)
            };
            response.keys =
                self.computations.run_until(call.deadline, records.len(), check).await?;
        }
        Ok(response)
    }

    /// Lists the leases in the order in which they end.
    /// The caller needs a grant in the store.
    pub async fn lease_leases(
        &self,
        call: &Call,
        _request: LeaseLeasesRequest,
    ) -> Result<LeaseLeasesResponse, Error> {
        self.check_lease_user(call)?;
        let revisions = self.revisions(call).await?;
        let now = self.backend.timestamp(call).await?;
        let records = self.backend.scan(call, Scan::all(self.keys.all_leases(), now)).await?;
        let list = || {
            let mut leases = Vec::with_capacity(records.len());
            for record in &records {
                leases.push(self.decode_lease(record)?);
            }
            leases.sort_by_key(|lease| (lease.time_left(now), lease.version));
            Ok(leases.iter().map(|lease| LeaseStatus { id: lease.id.0 }).collect())
        };
        let leases = self.computations.run_until(call.deadline, records.len(), list).await?;
        Ok(LeaseLeasesResponse { header: Some(self.header(revisions.revision(now))), leases })
    }

    /// Leases are for callers with any permission in the store. Those who only read need one for a session.
    fn check_lease_user(&self, call: &Call) -> Result<(), Error> {
        let all_keys = self.keys.all_keys();
        if call.writes_some(&all_keys) { Ok(()) } else { call.may_some(Access::Read, &all_keys) }
    }

    /// Refuses a caller that may not write every key of a lease. It skips the keys that the caller may write, so it
    /// reads at most one attachment more than the caller has permissions.
    pub(crate) async fn check_attached_keys(
        &self,
        call: &Call,
        id: LeaseId,
        version: Timestamp,
    ) -> Result<(), Error> {
        let (keys, mut rest) = (&self.keys, self.keys.all_keys());
        while let Some(first) = call.caller.as_ref().and_then(|it| it.first_unwritable(&rest)) {
            let start = keys.attachment(id, &keys.client_key(&first));
            let span = KeySpan { start, end: keys.attachments(id).end };
            let scan = Scan { limit: Some(1), ..Scan::all(span, version) };
            let Some(attachment) = self.backend.scan(call, scan).await?.pop() else { break };
            let key = keys.span(&keys.attached_key(&attachment.key), &[]);
            call.may(Access::Write, &key)?;
            rest.start = key.end;
        }
        Ok(())
    }

    /// A new timestamp, and the lease at that time. Waits for a revocation that has begun.
    async fn live_lease(
        &self,
        call: &Call,
        id: LeaseId,
    ) -> Result<(Timestamp, Option<Lease>), Error> {
        loop {
            match self.read_lease(call, id).await? {
                (_, Some(lease)) if lease.record.revoking => {
                    Box::pin(self.wait_for_revocation(call, id)).await?;
                }
                found => return Ok(found),
            }
        }
    }

    /// A new timestamp, and the lease at that time.
    async fn read_lease(
        &self,
        call: &Call,
        id: LeaseId,
    ) -> Result<(Timestamp, Option<Lease>), Error> {
        let now = self.backend.timestamp(call).await?;
        let record = self.record(call, self.keys.lease(id), now).await?;
        Ok((now, record.map(|record| self.decode_lease(&record)).transpose()?))
    }

    /// Commits unless the lease has changed after `now`.
    async fn write_lease(
        &self,
        call: &Call,
        id: LeaseId,
        record: LeaseRecord,
        now: Timestamp,
    ) -> Result<Timestamp, Error> {
        let writes = vec![Write::put(self.keys.lease(id), record.encode())];
        self.backend.commit(call, Commit::at(now, writes)).await
    }

    fn decode_lease(&self, stored: &Record) -> Result<Lease, Error> {
        let id = self.keys.lease_of(&stored.key).ok_or(Error::Corrupt { of: "a lease" })?;
        Ok(Lease { id, record: LeaseRecord::decode(&stored.value)?, version: stored.version })
    }
}
