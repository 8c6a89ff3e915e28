//! The commands that read and write keys.

pub mod batch;
pub mod increment;
pub mod keys;
pub mod lock;
pub mod query;
pub mod txn;
pub mod watch;
