//! The JSON that the REST interface and `rangedb-cli` share: entries, changes, operations, conditions, batches and queries.
//!
//! This crate defines the names of their members and their JSON Schemas, and reads the documents. Invariants: bytes
//! that are not UTF-8 are in a member whose name ends in `_base64`; versions are strings, because they exceed 2^53.

mod batch;
mod binary;
mod change;
mod entry;
mod forms;
mod operation;
mod query;
pub mod schema;
mod strict;

pub use batch::{Batch, BatchJson, ConditionalJson};
pub use binary::{
    InvalidMember, decode_base64, encode_base64, one_of, required_key, string_bytes_max,
    text_or_base64,
};
pub use change::{Change, ChangeJson, ChangeKind};
pub use entry::{
    CountJson, ENTRY_BYTES, EntryJson, IncrementJson, VersionJson, VersionNumber, milliseconds,
};
pub use operation::{OperationJson, WriteJson};
pub use query::{QueryJson, StatisticsJson};
pub use rangedb_proto::v1::TransactionWrite;
pub use strict::{ELEMENTS_MAX, from_slice};
