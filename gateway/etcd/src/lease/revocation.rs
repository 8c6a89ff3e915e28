//! Ends a lease.
//!
//! A first transaction marks the record as `revoking`. After it no key is attached and no renewal commits, so they cannot
//! starve the second, which deletes the keys, their attachments and the record at one revision.
//!
//! Only the gateway that has written the mark deletes, because several large transactions for the same keys would keep
//! aborting each other. It writes the mark again every second. When that stops, a reaper writes it and continues.
//! Correctness does not depend on this: of two transactions that delete a key, one conflicts.

use super::Lease;
use crate::backend::{Commit, Scan, Write};
use crate::call::Call;
use crate::error::Error;
use crate::keys::LeaseId;
use crate::records::LeaseRecord;
use crate::store::{Store, until_no_conflict};
use crate::wire::{LeaseRevokeRequest, LeaseRevokeResponse};
use rangedb_host::{Backoff, detached};
use rangedb_types::Timestamp;
use rangedb_types::key::next_key;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::Code;

/// One transaction deletes this many keys, or keys and attachments of this size. A larger lease ends in parts.
const PART_KEYS_MAX: usize = 100_000;
const PART_BYTES_MAX: usize = 16 << 20;
/// A larger part leaves the record to a transaction of its own, so that the mark can be written meanwhile.
const QUICK_BYTES_MAX: usize = 256 << 10;
/// Attachments that are read at a time.
const PAGE_KEYS: usize = 2000;
/// The time limit of a part.
const PART_TIMEOUT: Duration = Duration::from_secs(60);
const MARK_INTERVAL: Duration = Duration::from_secs(1);
/// The pauses of a call that waits for a revocation.
const WAIT_PAUSE_FIRST: Duration = Duration::from_millis(2);
const WAIT_PAUSE_MAX: Duration = Duration::from_millis(200);

/// What a transaction of a revocation has deleted.
struct Part {
    version: Timestamp,
    has_keys: bool,
    /// The record is gone.
    is_last: bool,
}

impl Store {
    /// The caller must be allowed to write all keys of the lease. A revocation that has begun goes on after `Timeout`.
    pub async fn lease_revoke(
        self: &Arc<Self>,
        call: &Call,
        request: LeaseRevokeRequest,
    ) -> Result<LeaseRevokeResponse, Error> {
        if let Some(response) = self.forward(call, &request).await? {
            return Ok(response);
        }
        let all_keys = self.keys.all_keys();
        self.check_lease_user(call)?;
        let (revisions, id) = (self.revisions(call).await?, LeaseId(request.id));
        let is_restricted = call.caller.as_ref().is_some_and(|it| !it.writes_all(&all_keys));
        until_no_conflict(call, |_| async move {
            let (now, lease) = self.live_lease(call, id).await?;
            let mut commit = self.marking(lease.ok_or(Error::LeaseNotFound)?, now);
            if is_restricted {
                self.check_attached_keys(call, id, now).await?;
                commit.read_spans.push(self.keys.attachments(id));
            }
            self.backend.commit(call, commit).await
        })
        .await?;
        // The task outlasts the call. It ends at its first failure, and then a reaper continues.
        let store = Arc::clone(self);
        let deletion = detached(async move { store.delete_lease(id).await });
        let deleted = timeout_at(call.deadline, deletion).await.map_err(|_| Error::Timeout)?;
        let deleted = deleted.map_err(|error| Error::other(Code::Internal, error))?;
        let revision = revisions.revision(deleted.map_err(|_| Error::Timeout)?);
        Ok(LeaseRevokeResponse { header: Some(self.header(revision)) })
    }

    /// Revokes a lease, or continues its revocation, unless its record was written after `version`.
    pub(crate) async fn expire_lease(&self, id: LeaseId, version: Timestamp) -> Result<(), Error> {
        let call = &Call::new(None, Instant::now() + PART_TIMEOUT);
        let is_unchanged = move |lease: Lease| lease.version == version;
        if until_no_conflict(call, |_| self.mark_if(call, id, is_unchanged)).await? {
            self.delete_lease(id).await?;
        }
        Ok(())
    }

    /// Waits until a revocation that has begun is complete.
    pub(crate) async fn wait_for_revocation(&self, call: &Call, id: LeaseId) -> Result<(), Error> {
        let mut backoff = Backoff::new(WAIT_PAUSE_FIRST, WAIT_PAUSE_MAX);
        loop {
            let resume = Instant::now() + backoff.pause();
            if resume >= call.deadline {
                return Err(Error::Timeout);
            }
            sleep_until(resume).await;
            if !self.read_lease(call, id).await?.1.is_some_and(|it| it.record.revoking) {
                return Ok(());
            }
        }
    }

    /// Returns false if the lease is gone, or the condition does not hold.
    async fn mark_if(
        &self,
        call: &Call,
        id: LeaseId,
        condition: impl Fn(Lease) -> bool,
    ) -> Result<bool, Error> {
        self.revisions(call).await?;
        let (now, lease) = self.read_lease(call, id).await?;
        let Some(lease) = lease.filter(|it| condition(*it)) else { return Ok(false) };
        self.backend.commit(call, self.marking(lease, now)).await?;
        Ok(true)
    }

    fn marking(&self, lease: Lease, now: Timestamp) -> Commit {
        let record = LeaseRecord { revoking: true, ..lease.record };
        let writes = vec![Write::put(self.keys.lease(lease.id), record.encode())];
        Commit::at(now, writes)
    }

    /// Deletes a lease that this gateway has marked. Returns the version at which its last keys were deleted.
    async fn delete_lease(&self, id: LeaseId) -> Result<Timestamp, Error> {
        tokio::select! {
            deleted = self.delete_parts(id) => deleted,
            never = self.keep_marking(id) => match never {},
        }
    }

    async fn keep_marking(&self, id: LeaseId) -> Infallible {
        loop {
            sleep(MARK_INTERVAL).await;
            let call = Call::new(None, Instant::now() + PART_TIMEOUT);
            if let Err(error) = self.mark_if(&call, id, |lease| lease.record.revoking).await {
                tracing::debug!(%error, "could not mark a lease again");
            }
        }
    }

    async fn delete_parts(&self, id: LeaseId) -> Result<Timestamp, Error> {
        let mut keys_deleted = None;
        loop {
            let call = &Call::new(None, Instant::now() + PART_TIMEOUT);
            let part = until_no_conflict(call, |conflicts| self.delete_part(call, id, conflicts));
            let Part { version, has_keys, is_last } = part.await?;
            if has_keys {
                keys_deleted = Some(version);
            }
            if is_last {
                return Ok(keys_deleted.unwrap_or(version));
            }
        }
    }

    /// A put that detaches one of the keys meanwhile writes the key, and so conflicts.
    async fn delete_part(&self, call: &Call, id: LeaseId, conflicts: u32) -> Result<Part, Error> {
        self.revisions(call).await?;
        let (now, lease) = self.read_lease(call, id).await?;
        // The id may have been granted again.
        if !lease.is_some_and(|it| it.record.revoking) {
            return Ok(Part { version: now, has_keys: false, is_last: true });
        }
        let (mut writes, bytes) = self.deletions(call, id, now).await?;
        let has_keys = !writes.is_empty();
        // A full part is never quick. A conflict may have been one with the mark.
        let is_last = !has_keys || (bytes <= QUICK_BYTES_MAX && conflicts == 0);
        if is_last {
            writes.push(Write::delete(self.keys.lease(id)));
        }
        let commit = Commit::at(now, writes);
        Ok(Part { version: self.backend.commit(call, commit).await?, has_keys, is_last })
    }

    /// The deletions of one part of the keys and attachments, and their size.
    async fn deletions(
        &self,
        call: &Call,
        id: LeaseId,
        version: Timestamp,
    ) -> Result<(Vec<Write>, usize), Error> {
        let (mut rest, mut writes, mut bytes) = (self.keys.attachments(id), Vec::new(), 0);
        loop {
            let scan = Scan { limit: Some(PAGE_KEYS as u64), ..Scan::all(rest.clone(), version) };
            let page = self.backend.scan(call, scan).await?;
            for attachment in &page {
                let key = self.keys.key(&self.keys.attached_key(&attachment.key));
                bytes += key.len() + attachment.key.len();
                writes.extend([Write::delete(key), Write::delete(attachment.key.clone())]);
                if writes.len() == 2 * PART_KEYS_MAX || bytes >= PART_BYTES_MAX {
                    return Ok((writes, bytes));
                }
            }
            let Some(last) = page.get(PAGE_KEYS - 1) else { return Ok((writes, bytes)) };
            rest.start = next_key(&last.key).into();
        }
    }
}
