//! Pauses between attempts: exponential with jitter (Brooker, "Exponential Backoff and Jitter", AWS 2015).

use crate::random::{Random, SystemRandom};
use std::marker::PhantomData;
use std::time::Duration;

/// The backoff of all processes and of the Rust client.
pub type Backoff = JitteredBackoff<SystemRandom>;

/// A step that doubles up to a limit. Simulations choose `R`, the source of the jitter.
#[derive(Clone, Debug)]
pub struct JitteredBackoff<R> {
    first: Duration,
    longest: Duration,
    next: Duration,
    random: PhantomData<R>,
}

impl<R: Random + Default> JitteredBackoff<R> {
    #[must_use]
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest, next: first, random: PhantomData }
    }

    /// The next step, without jitter.
    pub fn step(&mut self) -> Duration {
        let step = self.next;
        self.next = step.saturating_mul(2).min(self.longest);
        step
    }

    /// The next pause: between half of the step and the whole step, so it is never zero.
    pub fn pause(&mut self) -> Duration {
        self.pause_at_least(Duration::ZERO)
    }

    /// The next pause if a server has asked for one. The jitter is added, because all its clients get the same figure.
    pub fn pause_at_least(&mut self, requested: Duration) -> Duration {
        let half = self.step().max(requested) / 2;
        half.max(requested) + R::default().jitter(half)
    }

    /// Begins again with the first step.
    pub const fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
