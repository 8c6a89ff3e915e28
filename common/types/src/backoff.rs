//! Pauses between attempts: exponential with jitter (Brooker, "Exponential Backoff and Jitter", AWS 2015).

use crate::random::Random;
use std::marker::PhantomData;
use std::time::Duration;

/// A step that doubles up to a limit. Simulations choose `R`, the source of the jitter.
#[derive(Clone, Debug)]
pub struct JitteredBackoff<R> {
    first: Duration,
    longest: Duration,
    next: Duration,
    random: PhantomData<R>,
}

impl<R: Random + Default> JitteredBackoff<R> {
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
