//! Writes of many keys that need not be atomic.
//!
//! Invariant: every attempt is a transaction of its own, whose snapshot lies before the writes of all later attempts.
//! An attempt that arrives late therefore conflicts with them, and replaces nothing.

use super::begin::transactions;
use super::commit::CommitMessages;
use crate::attempts::TimeShare;
use crate::client::timed;
use crate::error::classify_status;
use crate::value::ttl_ms;
use crate::{Client, Error, Version, limits};
use bytes::Bytes;
use futures::stream;
use rangedb_proto::v1::transaction_write::WriteOp;
use rangedb_proto::v1::{BeginRequest, Isolation};
use std::time::Duration;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;

/// Metadata of a Commit whose writes need not be atomic.
const NON_ATOMIC_METADATA: &str = "rangedb-non-atomic";

impl Client {
    /// Writes many keys, each with its value and time to live, but not atomically. Neighbouring keys are written
    /// together, so it is fastest for a few thousand of them. The keys must be distinct. Returns a version at which all
    /// are written.
    ///
    /// # Errors
    /// [`Error::Conflict`] if one of the keys is written during the call; see [`Error`]. After any error, whatever it
    /// says, some of the keys may be written.
    pub async fn put_many<K>(&self, entries: K) -> Result<Version, Error>
    where
        K: IntoIterator<Item = (Bytes, Bytes, Option<Duration>)>,
    {
        let mut commit = CommitMessages::new(Bytes::new(), true);
        for (key, value, ttl) in entries {
            limits::entry(&key, &value)?;
            commit.write(&key, &WriteOp::Put(value), ttl.map_or(0, ttl_ms));
        }
        self.check_outside_writes(commit.written_spans())?;
        let messages = commit.into_messages();
        let begin = || BeginRequest { isolation: Isolation::Snapshot.into(), ..Default::default() };
        let attempts = self.attempts().with_time_share(TimeShare::Long);
        let committed = self.repeat(attempts, |gateway, time, _| {
            let (mut rpc, mut messages) = (transactions(gateway), messages.clone());
            let end = Instant::now() + time;
            async move {
                let begun = rpc.begin(timed(begin(), time)).await.map_err(classify_status)?;
                messages[0].token = begun.into_inner().token;
                messages[0].first_attempt = true;
                let time = end.saturating_duration_since(Instant::now());
                let mut request = timed(stream::iter(messages), time);
                let non_atomic = MetadataValue::from_static("true");
                request.metadata_mut().insert(NON_ATOMIC_METADATA, non_atomic);
                rpc.commit(request).await.map_err(classify_status)
            }
        });
        Ok(self.record_outcome(committed.await.map_err(|end| end.error)?.into_inner().version))
    }
}
