//! Defers requests that arrive during an election or while the range's bounds change. They wait here for a short time,
//! because the gateway cannot know how long it should wait and which node to try next. Their number is bounded by
//! the requests that a stream may have in flight.

use crate::execution::RequestError;

/// The pauses between retries. After the last one the request is refused. An election after a split takes a few writes
/// to disk.
pub(super) const RETRY_PAUSES_MS: [u64; 7] = [1, 2, 4, 8, 12, 20, 30];

/// Retries while the right part of a split range may still be created here. It may also have been moved to other nodes
/// long ago.
pub(super) const SPLIT_RETRIES_MAX: usize = 4;

/// True if the request should be retried here: this replica is about to lead, or no leader is known.
pub(super) const fn is_transient(error: &RequestError, retries: usize) -> bool {
    match error {
        RequestError::NotReady(_) | RequestError::NotLeader { leader: None, .. } => {
            retries < RETRY_PAUSES_MS.len()
        }
        RequestError::EpochMismatch { ranges } => ranges.is_empty() && retries < SPLIT_RETRIES_MAX,
        _ => false,
    }
}
