//! The files of `etcdctl snapshot save`: a bbolt database, followed by its SHA-256.
//!
//! `page` has the pages of bbolt, `tree` builds its B+trees, and `records` has what etcd keeps in them. [`Writer`]
//! produces a file from its start to its end, and [`Snapshot`] checks and reads one.

mod error;
mod page;
mod read;
mod records;
#[cfg(test)]
mod tests;
mod tree;
mod write;

pub use error::Error;
pub use read::Snapshot;
pub use records::{HASH_BYTES, KeyValue, Lease, Logins, Permission, Role, User, UserOptions};
pub use write::{PAGE_BYTES, Writer};
