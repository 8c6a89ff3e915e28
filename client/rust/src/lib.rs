//! The Rust client of RangeDB.
//!
//! A [`Client`] uses any number of gateways and switches to the next one when a gateway fails. Every write has a
//! request id, so a write that is retried after a lost response is applied only once. Each error states whether the
//! call can be retried ([`Error::retry_advice`]). If the outcome of a write is unknown, the error is
//! [`Error::OutcomeUnknown`]; [`Client::commit_status`] then determines the outcome.
//!
//! ```no_run
//! # async fn run() -> Result<(), rangedb_client::Error> {
//! use rangedb_client::Client;
//!
//! let client = Client::connect(["127.0.0.1:8081"]).await?;
//! let version = client.put("greeting", "hello").await?;
//! let found = client.get("greeting").await?.expect("just written");
//! assert_eq!((&found.value[..], found.version), (&b"hello"[..], version));
//! # Ok(()) }
//! ```
//!
//! Calls that a client and its clones make at the same moment share a request, so many concurrent calls cost much less
//! than as many single ones. Each keeps its own timeout, result and trace, and dropping its future cancels it.
//!
//! Keys can expire ([`Client::put_with_ttl`]), and [`Client::watch`] returns every change of a span of keys as it is
//! committed. The examples reload a configuration and keep a cache current with them. [`Client::lock`] and
//! [`Client::elect`] coordinate processes. [`Client::query`] filters and aggregates JSON values where they are stored.
//!
//! For a cluster with TLS and identity, pass [`Credentials`] to [`Client::connect_as`].
//!
//! Invariant: all attempts of a write have the same request id, and are marked as retries once an earlier attempt may
//! have been applied.

mod allowance;
mod api_key;
mod attempts;
mod channel;
mod choice;
mod client;
mod cluster;
mod conditional;
mod consistency;
mod credentials;
mod delete_span;
mod endpoints;
mod error;
mod hold;
mod increment;
mod limits;
mod locator;
mod lock;
mod operation;
mod pipeline;
mod query;
mod range;
mod read;
mod retry_budget;
mod routing;
mod row;
mod share_list;
mod sharing;
mod survey;
mod trace;
mod transaction;
mod ttl;
mod value;
mod version_tracker;
mod watch;
mod write;
mod write_id;

pub use channel::FailoverChannel;
pub use client::{Client, Options};
pub use conditional::{Conditional, ConditionalOutcome, Operations};
pub use consistency::Consistency;
pub use credentials::{AuthenticatedChannel, Authorization, Credentials};
pub use error::{Error, IncrementRefusal, RetryAdvice};
pub use hold::HeldVersion;
pub use increment::{IncrementOptions, Incremented};
pub use lock::{Election, Leader, Leadership, Lock, LockError, LockOptions};
pub use pipeline::Pipeline;
pub use query::{Query, QueryStatistics, Rows};
pub use range::{Entries, Entry, RangeQuery};
pub use read::GetOptions;
pub use row::Row;
pub use trace::with_traceparent;
pub use transaction::{
    Isolation, PessimisticTransaction, SavedLocks, SavedTransaction, Transaction,
    TransactionOptions, TransactionScope,
};
pub use value::Value;
pub use watch::{Change, ChangeKind, Changes, CommittedVersion, CommittedVersions, WatchQuery};
pub use write::{Condition, PutOptions};
pub use write_id::WriteId;

/// The commit timestamp of a value. It increases with every write of a key.
pub use rangedb_types::Timestamp as Version;

/// The generated messages and clients, for calls that this crate does not wrap. See [`Client::channel`].
/// Releases add members to them, so end literals with `..Default::default()`, and give matches a `_` arm.
pub use rangedb_proto::v1 as proto;

/// Compiles the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct Readme;
