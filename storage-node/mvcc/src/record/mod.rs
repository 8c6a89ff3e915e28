//! The records of the families data, lock, write and range tombstone.

mod lock;
mod tombstone;
mod value;
mod write;

pub use crate::intent::{ExpiringSum, LockKind, LockRecord, Origin};
pub use tombstone::TombstoneRecord;
pub use value::{decode_value, encode_value};
pub use write::{Receipt, WriteKind, WriteRecord, encode_receipts, encode_spans};
