//! etcd's v3 API on the transactions, versions and watches of RangeDB (`docs/etcd.md`).
//!
//! Owns: the messages, the records of a store, and the meaning of every call. Must not know: the gateway, which it
//! reaches through [`Backend`] and [`Caller`]; connections. Invariant: every write is a transaction that commits
//! at a revision of its own.
//!
//! The calls are methods of [`Store`].

pub mod api;
mod backend;
mod call;
pub mod cluster;
mod concurrency;
mod counts;
pub mod encoding;
mod error;
#[cfg(test)]
mod fake;
mod keys;
mod kv;
mod lease;
mod open_call;
mod records;
mod revision;
mod store;
pub mod stores;
mod watch;
pub mod wire;
mod work;
mod write_queues;

pub use backend::{
    Backend, Change, ChangeBatch, ChangeKind, ChangeStream, Commit, Follow, Record, Scan, Write,
};
pub use call::{Access, Call, Caller};
pub use error::Error;
pub use keys::{KeySpan, Keys, LeaseId};
pub use open_call::StreamOptions;
pub use records::{Envelope, LeaseRecord, Metadata};
pub use revision::{REVISION_SHIFT, Revisions};
pub use store::{Limits, Store};
pub use work::Computations;
