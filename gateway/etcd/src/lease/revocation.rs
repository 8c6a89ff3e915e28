//! Ends a lease, in two transactions.
//!
//! The first marks the record as `revoking`. After it no key is attached and no renewal commits, so they
//! cannot starve the second, which deletes the keys, their attachments and the record at one revision. Any gateway may
//! run the second.

use super::Lease;
use crate::backend::{Commit, Scan, Write};
use crate::call::{Access, Call};
use crate::error::Error;
use crate::keys::{KeySpan, LeaseId};
use crate::records::LeaseRecord;
use crate::store::{Store, until_no_conflict};
use crate::wire::{LeaseRevokeRequest, LeaseRevokeResponse};
use rangedb_types::Timestamp;

/// One transaction deletes about this many keys, or keys and attachments of this size. A larger lease ends in parts.
const PART_KEYS_MAX: usize = 100_000;
const PART_BYTES_MAX: usize = 16 << 20;
/// Attachments that are read at a time. With the longest keys, a part and a further page fit into a transaction.
const PAGE_KEYS: usize = 2000;

impl Store {
    /// # Errors
    /// `LeaseNotFound`; `PermissionDenied` if the caller may not write one of its keys; those of a commit.
    pub async fn lease_revoke(
        &self,
        call: &Call,
        request: LeaseRevokeRequest,
    ) -> Result<LeaseRevokeResponse, Error> {
        let (revisions, id) = (self.revisions(call).await?, LeaseId(request.id));
        let all_keys = self.keys.all_keys();
        call.may_write_some(&all_keys)?;
        let is_restricted = call.caller.as_ref().is_some_and(|it| !it.writes_all(&all_keys));
        until_no_conflict(call, |conflicts| async move {
            let (now, lease) = self.live_lease(call, id).await?;
            let mut commit = self.marking(lease.ok_or(Error::LeaseNotFound)?, now, conflicts);
            if is_restricted {
                self.permitted_keys(call, id, now, Access::Write).await?;
                commit.read_spans.push(self.keys.attachments(id));
            }
            self.backend.commit(call, commit).await
        })
        .await?;
        let revision = revisions.revision(self.delete_lease(call, id).await?);
        Ok(LeaseRevokeResponse { header: Some(self.header(revision)) })
    }

    /// Revokes a lease unless it was renewed after `version`.
    pub(super) async fn expire_lease(
        &self,
        call: &Call,
        id: LeaseId,
        version: Timestamp,
    ) -> Result<(), Error> {
        self.revisions(call).await?;
        let marked = until_no_conflict(call, |conflicts| async move {
            match self.read_lease(call, id).await? {
                (_, Some(lease)) if lease.version != version => Ok(false),
                (_, Some(lease)) if lease.record.revoking => Ok(true),
                (now, Some(lease)) => {
                    let commit = self.marking(lease, now, conflicts);
                    self.backend.commit(call, commit).await.map(|_| true)
                }
                (_, None) => Ok(false),
            }
        });
        if marked.await? { self.finish_revocation(call, id).await } else { Ok(()) }
    }

    /// Completes the revocation of a lease, if one has begun.
    pub(crate) async fn finish_revocation(&self, call: &Call, id: LeaseId) -> Result<(), Error> {
        self.delete_lease(call, id).await.map(drop)
    }

    fn marking(&self, lease: Lease, now: Timestamp, conflicts: usize) -> Commit {
        let record = LeaseRecord { revoking: true, ..lease.record };
        let writes = vec![Write::put(self.keys.lease(lease.id), record.encode())];
        Commit { conflicts, ..Commit::at(now, writes) }
    }

    /// Returns a version at which the revoked lease is gone.
    async fn delete_lease(&self, call: &Call, id: LeaseId) -> Result<Timestamp, Error> {
        loop {
            // What a part has read is released, but not the memory of the call itself.
            let part = &Call::new(None, call.deadline);
            let deleted =
                until_no_conflict(part, |conflicts| self.delete_part(part, id, conflicts));
            if let Some(version) = deleted.await? {
                return Ok(version);
            }
        }
    }

    /// Returns `None` if keys are left. A put that detaches one of the keys meanwhile writes the key, and so conflicts.
    async fn delete_part(
        &self,
        call: &Call,
        id: LeaseId,
        conflicts: usize,
    ) -> Result<Option<Timestamp>, Error> {
        self.revisions(call).await?;
        let (now, lease) = self.read_lease(call, id).await?;
        // The id may have been granted again.
        let Some(lease) = lease.filter(|it| it.record.revoking) else { return Ok(Some(now)) };
        let (mut rest, mut writes, mut bytes) = (self.keys.attachments(id), Vec::new(), 0);
        let is_last = loop {
            let scan = Scan { limit: Some(PAGE_KEYS as u64), ..Scan::all(rest.clone(), now) };
            let page = self.backend.scan(call, scan).await?;
            for attachment in &page {
                let key = self.keys.key(&self.keys.attached_key(&attachment.key));
                bytes += key.len() + attachment.key.len();
                writes.extend([Write::delete(key), Write::delete(attachment.key.clone())]);
            }
            let Some(last) = page.get(PAGE_KEYS - 1) else { break true };
            if writes.len() / 2 > PART_KEYS_MAX || bytes > PART_BYTES_MAX {
                break false;
            }
            rest.start = KeySpan::of_key(&last.key).end;
        };
        // A part writes the record again, which tells reapers that the revocation goes on.
        let value = (!is_last).then(|| lease.record.encode());
        writes.push(Write { key: self.keys.lease(id), value });
        let commit = Commit { conflicts, ..Commit::at(now, writes) };
        let version = self.backend.commit(call, commit).await?;
        Ok(is_last.then_some(version))
    }
}
