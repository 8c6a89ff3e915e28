//! The writes of a transaction.

use super::range_batches::Keyed;
use bytes::Bytes;
use rangedb_proto::internal::v1::transaction_step::{self, write};
use rangedb_types::key::next_key;

/// What a transaction does to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOp {
    Put(Bytes),
    Delete,
    /// Writes nothing, but fails if another transaction writes the key.
    Check,
}

/// A key, and what a transaction does to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub key: Bytes,
    pub write_op: WriteOp,
    /// Of a put: how long after the commit the value expires. Zero: it does not.
    pub ttl_ms: u64,
}

impl Write {
    /// The start and the end of the span that contains only its key.
    pub(super) fn span(&self) -> (Bytes, Bytes) {
        (self.key.clone(), next_key(&self.key).into())
    }

    pub(super) fn to_wire(&self) -> transaction_step::Write {
        let write_op = match self.write_op.clone() {
            WriteOp::Put(value) => write::WriteOp::Put(value),
            WriteOp::Delete => write::WriteOp::Delete(transaction_step::Nothing {}),
            WriteOp::Check => write::WriteOp::Check(transaction_step::Nothing {}),
        };
        let (key, ttl_ms) = (self.key.clone(), self.ttl_ms);
        transaction_step::Write {
            key,
            write_op: Some(write_op),
            ttl_ms,
            origin_version: 0,
            expiry_version: 0,
        }
    }
}

impl Keyed for Write {
    fn key(&self) -> &Bytes {
        &self.key
    }

    fn byte_size(&self) -> usize {
        let value = match &self.write_op {
            WriteOp::Put(value) => value.len(),
            WriteOp::Delete | WriteOp::Check => 0,
        };
        self.key.len() + value
    }
}
