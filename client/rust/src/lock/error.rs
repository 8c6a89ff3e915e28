//! Errors of locks and elections.

use crate::{Error, RetryAdvice};
use bytes::Bytes;

/// Why a lock was not acquired, or a guarded write or the release failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// The lock has expired, was released, or has another holder. The call has written nothing.
    #[error("the lock {:?} is no longer held; this call has written nothing", String::from_utf8_lossy(.name))]
    Lost { name: Bytes },
    /// Another holder had the lock until the timeout.
    #[error("the lock {:?} had another holder until the timeout", String::from_utf8_lossy(.name))]
    Timeout { name: Bytes },
    /// A call failed.
    #[error(transparent)]
    Database(#[from] Error),
}

impl LockError {
    /// How to handle this error. A lock that is lost stays lost: acquire it again.
    #[must_use]
    pub const fn retry_advice(&self) -> RetryAdvice {
        match self {
            Self::Lost { .. } => RetryAdvice::Never,
            Self::Timeout { .. } => RetryAdvice::Safe,
            Self::Database(error) => error.retry_advice(),
        }
    }
}
