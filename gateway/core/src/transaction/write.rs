//! The writes of a transaction.

use super::range_batches::Keyed;
use bytes::Bytes;
use rangedb_proto::internal::v1::transaction_step::{self, write};
use rangedb_types::Span;
use rangedb_types::key::next_key;
use rangedb_types::limits::TTL_MS_NEVER;

/// What a transaction does to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOp {
    Put(Bytes),
    Delete,
    /// Writes nothing, but fails if another transaction writes the key.
    Check,
    /// Adds to the latest value. Unless it `is_checked`, a write of the key since the snapshot is no conflict.
    Increment {
        delta: i64,
        is_checked: bool,
    },
}

/// A key, and what a transaction does to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub key: Bytes,
    pub write_op: WriteOp,
    /// How long after the commit the value expires; zero: as its key space says. Applies to a put, and to an increment
    /// that creates the key. A put may have [`TTL_MS_NEVER`].
    pub ttl_ms: u64,
}

impl Write {
    pub fn key_and_size(&self) -> (&Bytes, usize) {
        (&self.key, self.byte_size())
    }

    /// The span that contains only the written key.
    pub(super) fn span(&self) -> Span<Bytes> {
        Span { start: self.key.clone(), end: next_key(&self.key).into() }
    }

    pub const fn is_increment(&self) -> bool {
        matches!(self.write_op, WriteOp::Increment { .. })
    }

    /// Makes the write conflict with newer versions of its key, so that a read of the key needs no separate check. Only
    /// increments do not conflict by default.
    pub(super) fn cover_read(&mut self) {
        if let WriteOp::Increment { is_checked, .. } = &mut self.write_op {
            *is_checked = true;
        }
    }

    pub(super) fn to_wire(&self) -> transaction_step::Write {
        let write_op = match self.write_op.clone() {
            WriteOp::Put(value) => write::WriteOp::Put(value),
            WriteOp::Delete => write::WriteOp::Delete(transaction_step::Nothing {}),
            WriteOp::Check => write::WriteOp::Check(transaction_step::Nothing {}),
            WriteOp::Increment { delta, is_checked: check } => {
                write::WriteOp::Increment(transaction_step::Increment { delta, check })
            }
        };
        let is_permanent = self.ttl_ms == TTL_MS_NEVER;
        transaction_step::Write {
            key: self.key.clone(),
            write_op: Some(write_op),
            ttl_ms: if is_permanent { 0 } else { self.ttl_ms },
            is_permanent,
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
            WriteOp::Increment { delta, .. } => size_of_val(delta),
            WriteOp::Delete | WriteOp::Check => 0,
        };
        self.key.len() + value
    }
}
