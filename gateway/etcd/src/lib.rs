//! etcd's v3 API on the transactions, versions and watches of RangeDB (`docs/develop/etcd.md`).
//!
//! * [`api`] is the port. It reaches the gateway's logins and admission through [`api::AccessControl`].
//! * [`wire`] has the messages, and [`encoding`] their forms in gRPC and JSON.
//! * `kv`, `lease`, `watch`, `concurrency` and `snapshot` give the calls their meaning, as methods of [`Store`].
//! * `keys`, `records` and `revision` define what a store keeps in native keys.
//! * `backend` reads, commits and watches those keys through the gateway's core.
//! * `forwarding` hands calls to a gateway that is nearer to their keys.
//! * [`stores`] creates and removes stores.
//!
//! Invariant: every write commits at a revision of its own.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests use the real machine"))]

pub mod api;
mod backend;
mod call;
mod concurrency;
mod counts;
pub mod encoding;
mod error;
#[cfg(test)]
mod fake;
mod forwarding;
mod keys;
mod kv;
mod lease;
mod open_call;
mod records;
mod revision;
mod snapshot;
mod store;
pub mod stores;
mod watch;
pub mod wire;
mod work;

pub use backend::{
    Backend, Change, ChangeBatch, ChangeKind, ChangeStream, Commit, ConditionalWrite, Expected,
    Follow, Record, Scan, Write,
};
pub use call::{Access, Call, Caller};
pub use error::Error;
pub use keys::{KeySpan, Keys, LeaseId};
pub use open_call::StreamOptions;
pub use records::{Envelope, LeaseRecord, Metadata};
pub use revision::{REVISION_SHIFT, Revisions};
pub use store::{Limits, Store};
pub use work::Computations;
