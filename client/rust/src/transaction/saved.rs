//! The state with which another process continues a transaction.

use super::begin::Isolation;
use crate::Version;
use bytes::Bytes;
use prost::Message as _;
use rangedb_proto::v1::transaction_write::WriteOp;
use rangedb_proto::v1::{CommitRequest, TransactionWrite};
use std::time::Duration;

/// Begins a saved token that carries increments, or the unsent writes of a pessimistic transaction. A new field would
/// break programs that construct a [`SavedTransaction`], and those that store its fields would lose these writes.
/// Gateways refuse such a token, so an older client cannot commit without them.
const WITH_INCREMENTS: &[u8] = b"token with increments:";
/// The same for a token that also carries deleted spans. A client of 0.4.0 would unpack the other form without them.
const WITH_SPANS: &[u8] = b"token with deleted spans:";

/// The state of a saved transaction, with which it can be continued in another process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedTransaction {
    /// Opaque. It also holds the increments and deleted spans of the transaction, or its unsent writes of locked keys.
    pub token: Bytes,
    pub id: Version,
    pub isolation: Isolation,
    /// `None` is a delete.
    pub writes: Vec<(Bytes, Option<Bytes>)>,
    /// The times to live of written keys that have one.
    pub ttls: Vec<(Bytes, Duration)>,
    pub checks: Vec<Bytes>,
    pub keys_read: Vec<Bytes>,
    /// Start and exclusive end; an empty end is unbounded.
    pub spans_read: Vec<(Bytes, Bytes)>,
    /// Only for pessimistic transactions.
    pub locks: Option<SavedLocks>,
}

/// The locks of a pessimistic transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedLocks {
    pub has_snapshot: bool,
    /// The primary key: the first one that was locked.
    pub primary_key: Option<Bytes>,
    /// The write of a failed call that may have locked its key (an encoded `TransactionWrite`). Opaque for a call
    /// with several keys.
    pub unfinished: Option<Bytes>,
    /// Maximum time that a call may wait for a lock.
    pub wait: Duration,
}

pub(super) fn pack_token(token: Bytes, writes: Vec<TransactionWrite>) -> Bytes {
    if writes.is_empty() {
        return token;
    }
    let has_spans = writes.iter().any(|it| matches!(it.write_op, Some(WriteOp::DeleteRange(_))));
    let form = if has_spans { WITH_SPANS } else { WITH_INCREMENTS };
    let packed = CommitRequest { token, writes, ..CommitRequest::default() };
    [form, &packed.encode_length_delimited_to_vec()].concat().into()
}

/// A damaged token stays as it is, for the gateway to refuse.
pub(super) fn unpack_token(token: Bytes) -> (Bytes, Vec<TransactionWrite>) {
    let packed = token.strip_prefix(WITH_INCREMENTS).or_else(|| token.strip_prefix(WITH_SPANS));
    match packed.map(CommitRequest::decode_length_delimited) {
        Some(Ok(packed)) => (packed.token, packed.writes),
        _ => (token, Vec::new()),
    }
}
