//! HashKV: a checksum of the keys that exist at a revision, with their values, revisions, versions and leases.
//!
//! Unlike etcd's, it leaves out the history, which each range discards at its own time. It does not depend on the prefix
//! of the store, or on the bounds of ranges and pages.

use crate::call::{Access, Call};
use crate::error::Error;
use crate::revision::Revisions;
use crate::store::Store;
use crate::wire::{HashKvRequest, HashKvResponse};
use prost::Message as _;
use rangedb_types::key::next_key;
use ring::digest::{Context, SHA256};

/// What etcd reports before the first compaction.
const NEVER_COMPACTED: i64 = -1;

impl Store {
    /// Reads the whole store, a page at a time.
    pub async fn hash_kv(
        &self,
        call: &Call,
        request: HashKvRequest,
    ) -> Result<HashKvResponse, Error> {
        call.may(Access::Read, &self.keys.all_keys())?;
        // Read first, so that it is not above the present revision.
        let compacted = self.metadata(call).await?.compacted;
        let present = self.present(call, false).await?;
        let revision = match request.revision {
            ..=0 => present.revision(),
            revision if revision > present.revision() => return Err(Error::FutureRevision),
            revision if revision < compacted => return Err(Error::Compacted),
            revision => revision,
        };
        let hash = match self.hash_at(call, present.revisions, revision).await {
            Err(Error::VersionTooOld { .. }) => return Err(Error::Compacted),
            hashed => hashed?,
        };
        let compact_revision = if compacted == 0 { NEVER_COMPACTED } else { compacted };
        Ok(HashKvResponse { header: Some(self.header(present.revision())), hash, compact_revision })
    }

    async fn hash_at(
        &self,
        call: &Call,
        revisions: Revisions,
        revision: i64,
    ) -> Result<u32, Error> {
        let (mut rest, mut sum) = (self.keys.all_keys(), Context::new(&SHA256));
        loop {
            let page =
                self.backend.first_page(call, rest.clone(), revisions.version(revision)).await?;
            let Some(last) = page.last() else { break };
            rest.start = next_key(&last.key).into();
            let steps = page.len();
            let add = || {
                for record in page {
                    sum.update(
                        &self.key_value(revisions, record)?.encode_length_delimited_to_vec(),
                    );
                }
                Ok(())
            };
            self.computations.run_until(call.deadline, steps, add).await?;
            drop(call.take_memory());
        }
        Ok(u32::from_be_bytes(*sum.finish().as_ref().first_chunk().expect("a digest has 32 bytes")))
    }
}
