//! The mutations of writes outside of transactions. Nothing here reads: an unconditional write needs no read.

use crate::key::versioned_key;
use crate::record::{Origin, TombstoneRecord, WriteKind, WriteRecord, encode_value};
use bytes::Bytes;
use rangedb_engine::{Family, WriteBatch};
use rangedb_types::{RequestId, Span, Timestamp};

/// The longest value that is stored in its write record; longer ones go to the data family. Reads accept any
/// length, so the limit may change. It is this high because writes and scans of short values are several times
/// faster without the second record.
pub const SHORT_VALUE_BYTES_MAX: usize = 1024;

/// One change of the engine, as the Raft log carries it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutation {
    pub family: Family,
    pub key: Bytes,
    /// `None` removes the key.
    pub value: Option<Bytes>,
}

impl Mutation {
    pub fn put(family: Family, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self { family, key: key.into(), value: Some(value.into()) }
    }

    pub fn remove(family: Family, key: impl Into<Bytes>) -> Self {
        Self { family, key: key.into(), value: None }
    }

    /// Appends the change to a batch.
    pub fn add_to(&self, batch: &mut WriteBatch) {
        match &self.value {
            Some(value) => batch.put(self.family, &self.key, value),
            None => batch.delete(self.family, &self.key),
        }
    }

    /// Bytes of key and value.
    pub fn byte_size(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// Writes a value without a transaction: the start timestamp equals the commit timestamp.
pub fn put(
    key: &[u8],
    value: &[u8],
    ttl_ms: u64,
    commit_ts: Timestamp,
    request_id: RequestId,
) -> Vec<Mutation> {
    let short = value.len() <= SHORT_VALUE_BYTES_MAX;
    let record = WriteRecord {
        request_id,
        expiry: expiry(commit_ts, ttl_ms),
        short_value: short.then_some(value),
        ..WriteRecord::new(WriteKind::Put, commit_ts)
    };
    let key = Bytes::from(versioned_key(key, commit_ts));
    let write = Mutation::put(Family::Write, key.clone(), record.encode());
    if short {
        return vec![write];
    }
    // Start and commit timestamp are equal, so both families use the same key.
    vec![Mutation::put(Family::Data, key, encode_value(value)), write]
}

/// When a value expires that is committed at `commit_ts`. Zero milliseconds: never.
pub fn expiry(commit_ts: Timestamp, ttl_ms: u64) -> Option<Timestamp> {
    let expiry_ms = commit_ts.physical_ms().saturating_add(ttl_ms);
    // Rounded up, so that the value is never gone too early.
    (ttl_ms > 0).then(|| Timestamp::new(expiry_ms.min(Timestamp::MAX.physical_ms() - 1) + 1, 0))
}

/// These fields of the record that is committed at `commit_ts`. Its expiry is always above that timestamp.
pub(crate) fn expiry_and_origin(
    commit_ts: Timestamp,
    ttl_ms: u64,
    origin: Option<Origin>,
) -> (Option<Timestamp>, Timestamp) {
    let Some(origin) = origin else { return (expiry(commit_ts, ttl_ms), Timestamp::ZERO) };
    let earliest = Timestamp::new(commit_ts.physical_ms() + 1, 0);
    (origin.expiry.map(|expiry| expiry.max(earliest)), origin.version)
}

/// Deletes a key without a transaction.
pub fn delete(key: &[u8], commit_ts: Timestamp, request_id: RequestId) -> Vec<Mutation> {
    vec![removal(WriteKind::Delete, key, commit_ts, request_id)]
}

/// Removes a key on behalf of the storage node: its time to live is over, or it is evicted.
pub fn expire(key: &[u8], commit_ts: Timestamp) -> Mutation {
    removal(WriteKind::Expire, key, commit_ts, RequestId::default())
}

fn removal(kind: WriteKind, key: &[u8], commit_ts: Timestamp, request_id: RequestId) -> Mutation {
    let record = WriteRecord { request_id, ..WriteRecord::new(kind, commit_ts) };
    Mutation::put(Family::Write, versioned_key(key, commit_ts), record.encode())
}

/// Deletes every key of `span`, which must lie inside the range: reads at or above `commit_ts` do not see versions
/// with a commit timestamp below it.
pub fn delete_range(span: &Span, commit_ts: Timestamp, request_id: RequestId) -> Vec<Mutation> {
    let record = TombstoneRecord { request_id, intent: None, has_writes: false, end: &span.end };
    let key = versioned_key(&span.start, commit_ts);
    vec![Mutation::put(Family::RangeTombstone, key, record.encode())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_values_go_to_the_data_family() {
        let short = put(b"k", &[1; SHORT_VALUE_BYTES_MAX], 0, Timestamp(5), RequestId(1));
        assert_eq!(short.len(), 1);
        let long = put(b"k", &[1; SHORT_VALUE_BYTES_MAX + 1], 0, Timestamp(5), RequestId(1));
        let families: Vec<_> = long.iter().map(|mutation| mutation.family).collect();
        assert_eq!(families, [Family::Data, Family::Write]);
    }
}
