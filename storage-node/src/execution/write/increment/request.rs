//! An increment and its result.

use crate::execution::error::RequestError;
use crate::execution::target::Target;
use crate::execution::write::request::WriteIdentity;
use bytes::Bytes;
use rangedb_types::Timestamp;
use tokio::time::Instant;

/// One attempt of an increment.
#[derive(Clone)]
pub struct Increment {
    pub target: Target,
    pub key: Bytes,
    pub delta: i64,
    /// The time to live of the key if the increment creates it. Zero: none.
    pub ttl_ms: u64,
    pub identity: WriteIdentity,
    pub deadline: Instant,
}

/// An increment that was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Incremented {
    /// The value of the key directly after this increment.
    pub value: i64,
    /// The version of the key, which all increments of one round share.
    pub version: Timestamp,
}

pub type IncrementResult = Result<Incremented, RequestError>;
