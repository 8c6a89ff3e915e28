//! Sources of randomness. Simulations use a seeded source, so that a run can be repeated.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::time::Duration;

/// A source of random numbers.
pub trait Random: Send {
    fn next_u64(&mut self) -> u64;

    /// A random 128-bit identifier. Never 0, which means "none".
    fn next_id(&mut self) -> u128 {
        loop {
            let id = u128::from(self.next_u64()) << 64 | u128::from(self.next_u64());
            if id != 0 {
                return id;
            }
        }
    }

    /// A random number below `bound`; 0 if the bound is 0.
    fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.next_u64() % bound }
    }

    /// A random duration from zero to `longest` ("full jitter": Brooker, "Exponential Backoff and Jitter", AWS 2015).
    fn jitter(&mut self, longest: Duration) -> Duration {
        let micros = u64::try_from(longest.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(self.below(micros.saturating_add(1)))
    }
}

/// A generator that produces the same numbers for the same seed on every machine.
#[derive(Debug)]
pub struct SeededRandom {
    rng: StdRng,
}

impl SeededRandom {
    pub fn new(seed: u64) -> Self {
        Self { rng: StdRng::seed_from_u64(seed) }
    }
}

impl Random for SeededRandom {
    fn next_u64(&mut self) -> u64 {
        self.rng.next_u64()
    }
}
