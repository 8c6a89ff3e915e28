//! Errors of reads and of the record codecs.

use crate::intent::LockRecord;
use rangedb_engine::{EngineError, Family};

/// An error of the versioned store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MvccError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The key has an intent whose transaction may commit below the read timestamp. The outcome is known at the
    /// transaction's primary.
    #[error("the key is locked by the transaction {}", .lock.start_ts)]
    KeyLocked { key: Vec<u8>, lock: Box<LockRecord> },
    /// Stored bytes that no version of the program writes.
    #[error("a record of {family} is damaged: {detail}; rebuild this replica")]
    Damaged { family: Family, detail: &'static str },
    /// Stored bytes that a newer version of the program wrote.
    #[error("a record of {family} has format {found}, which is newer than this version reads")]
    NewerFormat { family: Family, found: u8 },
    #[error("the value is encrypted with key {key_id}, which this version cannot use")]
    Encrypted { key_id: u32 },
}
