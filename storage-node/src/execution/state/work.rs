//! Estimates of processor time in microseconds. Only their ratios matter: they share out the time that is measured.

/// On a leader: a key that is read, a page of a scan or query, a write, and a step of a transaction.
pub const READ: u64 = 32;
pub const SCAN: u64 = 500;
pub const WRITE: u64 = 150;
pub const STEP: u64 = 250;
/// A resolution of intents, which shares its request and its log entry with others.
pub const RESOLUTION: u64 = 80;
/// So many written bytes add a microsecond.
pub const BYTES_PER_MICRO: u64 = 128;
/// A write costs a follower this part of what it costs the leader.
pub const FOLLOWER_DIVISOR: u64 = 2;
/// The same as a follower counts it. A put has one or two mutations.
pub const FOLLOWED_MUTATION: u64 = 50;
pub const GATEWAY_REQUEST: u64 = 120;
pub const ORACLE_REQUEST: u64 = 100;
/// A second of timers and heartbeats.
pub const IDLE: u64 = 10_000;

/// At most 1,000.
pub fn permille(part: u64, whole: u64) -> u32 {
    (part.saturating_mul(1_000) / whole.max(1)).min(1_000) as u32
}
