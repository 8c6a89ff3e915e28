//! One store, as a gateway serves it.
//!
//! It has what all services share: the backend, the numbering of revisions, headers, and the repetition of attempts
//! after conflicts. The services add their calls to [`Store`] in their own modules.

use crate::backend::{Backend, Record};
use crate::call::Call;
use crate::counts::Counts;
use crate::error::Error;
use crate::keys::Keys;
use crate::records::{Envelope, Metadata};
use crate::revision::Revisions;
use crate::wire::{KeyValue, ResponseHeader};
use crate::work::Computations;
use bytes::Bytes;
use futures::FutureExt as _;
use parking_lot::RwLock;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::forwarding::Forwarder;
use rangedb_gateway_core::transaction::{Setback, restart_after_conflicts};
use rangedb_types::Timestamp;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Limits of a request. The defaults are etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Of the comparisons, and of each branch of a Txn.
    pub operations_max: usize,
    /// Of an encoded request that writes.
    pub request_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { operations_max: 128, request_bytes_max: 1536 << 10 }
    }
}

/// The calls of etcd's API on one store.
pub struct Store {
    pub(crate) backend: Arc<dyn Backend>,
    /// Only the store of a port has one.
    pub(crate) forwarder: Option<Arc<Forwarder>>,
    pub(crate) keys: Keys,
    pub(crate) limits: Limits,
    pub(crate) counts: Counts,
    pub computations: Computations,
    /// From the metadata as it was last read, with the id that the store had before that read.
    revisions: RwLock<Option<(u64, Revisions)>>,
    cluster_id: AtomicU64,
    member_id: AtomicU64,
}

impl Store {
    /// Reads nothing: the store need not exist yet. Until it does, calls fail with `NoStore`.
    pub fn new(backend: Arc<dyn Backend>, prefix: Bytes, limits: Limits) -> Self {
        Self {
            backend,
            forwarder: None,
            keys: Keys::new(prefix),
            limits,
            counts: Counts::default(),
            computations: Computations::default(),
            revisions: RwLock::default(),
            cluster_id: AtomicU64::default(),
            member_id: AtomicU64::default(),
        }
    }

    pub const fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Sets the ids that headers name.
    pub fn set_ids(&self, cluster_id: u64, member_id: u64) {
        self.cluster_id.store(cluster_id, Ordering::Relaxed);
        self.member_id.store(member_id, Ordering::Relaxed);
    }

    pub fn header(&self, revision: i64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster_id.load(Ordering::Relaxed),
            member_id: self.member_id.load(Ordering::Relaxed),
            revision,
            raft_term: 1,
        }
    }

    /// Reads the latest metadata.
    pub async fn metadata(&self, call: &Call) -> Result<Metadata, Error> {
        let id = self.backend.store_id()?;
        let record = self.record(call, self.keys.metadata(), Timestamp::ZERO).await?;
        let metadata = record.map(|record| Metadata::decode(&record.value)).transpose()?;
        *self.revisions.write() = metadata.map(|metadata| (id, metadata.revisions));
        metadata.ok_or(Error::NoStore)
    }

    /// Checks that the store serves, and returns its numbering of revisions. Only the first call reads it.
    pub async fn revisions(&self, call: &Call) -> Result<Revisions, Error> {
        let known = *self.revisions.read();
        let id = self.backend.store_id()?;
        match known {
            Some((known, revisions)) if known == id => Ok(revisions),
            _ => Ok(Box::pin(self.metadata(call)).await?.revisions),
        }
    }

    /// The revision of a new timestamp: acknowledged writes are at or below it, and later ones above.
    pub async fn present_revision(&self, call: &Call) -> Result<i64, Error> {
        let revisions = self.revisions(call).await?;
        Ok(revisions.revision(self.backend.timestamp(call).await?))
    }

    /// Reads one native key. A `version` of zero reads the latest state.
    pub(crate) async fn record(
        &self,
        call: &Call,
        key: Bytes,
        version: Timestamp,
    ) -> Result<Option<Record>, Error> {
        Ok(self.backend.get(call, &[key], version).await?.pop().flatten())
    }

    /// What a client sees of the record of one of its keys.
    pub(crate) fn key_value(
        &self,
        revisions: Revisions,
        record: Record,
    ) -> Result<KeyValue, Error> {
        let key = self.keys.client_key(&record.key);
        Ok(Envelope::decode(record.value)?.into_key_value(key, revisions.revision(record.version)))
    }
}

/// Repeats an attempt while it ends with `Conflict`, within the budget of the call. The attempt gets the number of
/// earlier conflicts. What a failed attempt has read is released.
pub(crate) async fn until_no_conflict<T, F: Future<Output = Result<T, Error>>>(
    call: &Call,
    mut attempt: impl FnMut(u32) -> F,
) -> Result<T, Error> {
    let restarted = restart_after_conflicts(call.budget(), |losses| {
        attempt(losses).map(|result| match result {
            Err(Error::Conflict) => {
                drop(call.take_memory());
                Err(Setback { failure: Failure::Aborted, loser: call.loser.lock().take() })
            }
            done => Ok(done),
        })
    });
    restarted.await?
}
