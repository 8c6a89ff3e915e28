//! What timeouts may assume about the bandwidth of a link (`docs/internals/narrow-links.md`).

use std::time::Duration;

/// About 1 Mbit/s: a third of what one TCP connection carries with a round trip of 40 ms and 1 % loss.
const BYTES_PER_SECOND_MIN: u64 = 128 << 10;
/// The usual timeouts leave enough time for a message up to this size.
pub const SMALL_MESSAGE_BYTES_MAX: usize = 64 << 10;

/// What a timeout must add for a message of this size to cross the narrowest link.
pub const fn transfer_time(bytes: usize) -> Duration {
    let excess = bytes.saturating_sub(SMALL_MESSAGE_BYTES_MAX) as u64;
    Duration::from_millis(excess.saturating_mul(1000) / BYTES_PER_SECOND_MIN)
}
