//! The host's random numbers. Keys and nonces of ciphers come from the operating system instead, through `ring`.

use crate::host::current;
use rand::Rng as _;
use rangedb_types::Random;
use rangedb_types::backoff::JitteredBackoff;

/// The backoff of all processes and of the Rust client.
pub type Backoff = JitteredBackoff<SystemRandom>;

/// On a real machine, the thread-local generator that the operating system seeds.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemRandom;

impl Random for SystemRandom {
    fn next_u64(&mut self) -> u64 {
        current().map_or_else(|| rand::rng().next_u64(), |host| host.random())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const MILLISECOND: Duration = Duration::from_millis(1);

    #[test]
    fn steps_double_up_to_the_limit_until_a_reset() {
        let mut backoff = Backoff::new(4 * MILLISECOND, 20 * MILLISECOND);
        let steps: Vec<_> = (0..5).map(|_| backoff.step().as_millis()).collect();
        assert_eq!(steps, [4, 8, 16, 20, 20]);
        backoff.reset();
        assert_eq!(backoff.step(), 4 * MILLISECOND);
    }

    #[test]
    fn a_pause_is_at_least_half_of_its_step_and_what_was_requested() {
        let mut backoff = Backoff::new(20 * MILLISECOND, 20 * MILLISECOND);
        for _ in 0..100 {
            assert!((10..=20).contains(&backoff.pause().as_millis()));
            assert!((100..=150).contains(&backoff.pause_at_least(100 * MILLISECOND).as_millis()));
        }
    }
}
