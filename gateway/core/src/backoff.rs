//! The backoff of this crate. Its jitter is constant in the crate's tests, so that their runs are reproducible.

use rangedb_host::SystemRandom;
use rangedb_types::Random;
use rangedb_types::backoff::JitteredBackoff;
use std::time::Duration;

pub type Backoff = JitteredBackoff<Jitter>;

#[derive(Clone, Copy, Debug, Default)]
pub struct Jitter;

impl Random for Jitter {
    fn next_u64(&mut self) -> u64 {
        SystemRandom.next_u64()
    }

    fn jitter(&mut self, longest: Duration) -> Duration {
        if cfg!(test) { longest / 2 } else { SystemRandom.jitter(longest) }
    }
}
