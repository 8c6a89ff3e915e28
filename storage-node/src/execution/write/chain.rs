//! Chained puts: the unconditional puts of the etcd API.
//!
//! The record of such a put continues the `version` and `create_revision` of the record before it. Under an exclusive
//! latch, a key would take one put in each round of consensus. So chained puts share their latch, and each continues
//! the newest record that was *proposed*. Their timestamps and their replication overlap, as those of native puts do.
//!
//! Invariants:
//! 1. While a chain has members, only they write its key. A member leaves when its proposal is settled, so the first
//!    member of a chain finds the newest record in the engine.
//! 2. The members propose one at a time, with rising timestamps, under one leadership.
//! 3. Their proposals are a [`Sequence`]: none is applied unless all earlier ones are.
//! 4. A chained put never changes the lease of its key, because that needs a write of another record.

use super::request::{Write, WriteOperation};
use crate::execution::error::RequestError;
use crate::execution::latch::{Chain, ChainEnd, NOT_GRANTED_IN_TIME};
use crate::execution::read::{RangeSnapshot, Reader};
use crate::execution::write_path::{Latched, TIMESTAMP_ATTEMPTS_MAX, Timestamped, metrics};
use bytes::Bytes;
use futures::future::try_join;
use rangedb_multiraft::store::Sequence;
use rangedb_mvcc::{ReadContext, Value};
use rangedb_types::etcd::{KeyHeader, revision};
use rangedb_types::{Timestamp, planted};
use std::sync::Arc;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout_at;

/// The gateway then runs the write as a transaction.
const CANNOT_FOLLOW: RequestError = RequestError::ConditionFailed { current: None };

/// A put that is the next of its chain. The later ones wait until it is proposed or dropped.
pub(super) struct NextPut {
    end: OwnedMutexGuard<Option<ChainEnd>>,
    header: KeyHeader,
    timestamped: Timestamped,
}

impl NextPut {
    /// Waits for the earlier puts of the key to be proposed, and meanwhile for a timestamp. `base` is the version of the
    /// store's revision 0.
    pub(super) async fn wait(
        reader: &Arc<Reader>,
        write: &Write,
        latched: &mut Latched,
        base: Timestamp,
    ) -> Result<Self, RequestError> {
        let WriteOperation::Put { key, value: Some(value), ttl_ms: 0, .. } = &write.operation
        else {
            return Err(CANNOT_FOLLOW);
        };
        let own = KeyHeader::decode(value).ok_or(CANNOT_FOLLOW)?;
        let chain = latched.join_chain();
        for _ in 0..TIMESTAMP_ATTEMPTS_MAX {
            let place = async {
                let end = lock_end(&chain, write).await?;
                let previous = match &*end {
                    Some(end) if !planted!("chained-put-follows-stored") => {
                        Some((end.header, end.version))
                    }
                    _ => stored_header(reader, write, key).await?,
                };
                let keeps_lease = previous.map_or(0, |(it, _)| it.lease) == own.lease
                    || planted!("chained-put-changes-lease");
                if keeps_lease { Ok((end, previous)) } else { Err(CANNOT_FOLLOW) }
            };
            // The chain and the oracle both serve in the order of arrival, so the timestamps seldom fail to rise.
            let timestamp = latched.timestamp(&*reader.timestamps, write, write.deadline);
            let ((end, previous), timestamped) = try_join(place, timestamp).await?;
            if previous.is_none_or(|(_, version)| version < timestamped.version()) {
                let header = previous.map_or(own, |(it, at)| it.successor(revision(base, at)));
                return Ok(Self { end, header, timestamped });
            }
        }
        Err(RequestError::NotReady("other puts of the key overtook every timestamp of the write"))
    }

    pub(super) async fn propose(
        self,
        mut write: Write,
        latched: Latched,
    ) -> Result<Timestamp, RequestError> {
        let Self { mut end, header, timestamped } = self;
        if let WriteOperation::Put { value: Some(value), .. } = &mut write.operation {
            *value = header.encode(&value[KeyHeader::BYTES..]);
        }
        let (leadership, version) = (write.target.leadership, timestamped.version());
        write.target.state().timestamp_gate.init_lookup_floor(leadership, version);
        let proposal = write.into_proposal(latched, timestamped)?;
        metrics::CHAINED.inc_by(u64::from(end.is_some()));
        let sequence: Sequence = end.take().map(|it| it.sequence).unwrap_or_default();
        let committed = proposal.in_sequence(sequence.clone()).send_until_committed();
        *end = Some(ChainEnd { header, version, leadership, sequence });
        drop(end);
        committed.await
    }
}

/// An unconditional deletion waits for the chain of its key under an exclusive latch, because as a transaction it would lose
/// against every put. It needs a key that exists without a lease.
pub(super) async fn check_deletion(
    reader: &Arc<Reader>,
    write: &Write,
    key: &Bytes,
) -> Result<(), RequestError> {
    match stored_header(reader, write, key).await? {
        Some((KeyHeader { lease: 0, .. }, _)) => Ok(()),
        _ if planted!("etcd-deletion-is-unchecked") => Ok(()),
        _ => Err(CANNOT_FOLLOW),
    }
}

/// Fails at once if the chain cannot go on. So it loses all its members, and their next attempts begin a new one.
async fn lock_end(
    chain: &Chain,
    write: &Write,
) -> Result<OwnedMutexGuard<Option<ChainEnd>>, RequestError> {
    let end = timeout_at(write.deadline, Arc::clone(chain).lock_owned()).await;
    let end = end.map_err(|_| NOT_GRANTED_IN_TIME)?;
    let own = write.target.leadership;
    let goes_on = end.as_ref().is_none_or(|ChainEnd { leadership, sequence, .. }| {
        (leadership.term, leadership.epoch.version) == (own.term, own.epoch.version)
            && !sequence.is_broken()
    });
    if goes_on {
        Ok(end)
    } else {
        Err(RequestError::NotReady("an earlier put of the key may have failed"))
    }
}

/// The header and the version of the newest applied record. The leadership is not confirmed: a proposal confirms it,
/// and a refusal tells the client nothing.
async fn stored_header(
    reader: &Arc<Reader>,
    write: &Write,
    key: &Bytes,
) -> Result<Option<(KeyHeader, Timestamp)>, RequestError> {
    // The cache lacks the bytes of long values, which therefore fail to decode.
    if let Some(Ok(cached)) = reader.get_latched(&write.target, key).map(decode) {
        return Ok(cached);
    }
    let (cache, target, key) = (Arc::clone(reader), write.target.clone(), key.clone());
    let read = move |view: &RangeSnapshot| {
        cache.report_check(&target, &key);
        let tombstones = &view.metadata.tombstones;
        decode(rangedb_mvcc::get(&*view.snapshot, tombstones, &key, ReadContext::LATEST)?)
    };
    reader.read_local(&write.target, write.deadline, read).await?.value
}

fn decode(stored: Option<Value>) -> Result<Option<(KeyHeader, Timestamp)>, RequestError> {
    let Some(Value { bytes, version, expiry, .. }) = stored else { return Ok(None) };
    let header = KeyHeader::decode(&bytes).filter(|_| expiry.is_none());
    Ok(Some((header.ok_or(CANNOT_FOLLOW)?, version)))
}
