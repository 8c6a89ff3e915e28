//! The random numbers of the world. Each component has a [`Generator`] of its own, which depends only on the seed and
//! its name. So code that draws one number more changes no choice of another component.
//!
//! The functions of this module draw from the generator that was entered last. Without one, that is the generator of the
//! running machine.

use rand::rngs::SmallRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use std::cell::{Cell, RefCell};
use std::ops::RangeInclusive;
use std::time::Duration;
use twox_hash::XxHash64;

thread_local! {
    static SEED: Cell<u64> = const { Cell::new(0) };
    static ENTERED: Cell<Generator> = Cell::new(Generator::new("world"));
}

pub(crate) fn seed(seed: u64) {
    SEED.set(seed);
}

/// Copies share their state.
#[derive(Clone, Copy)]
pub struct Generator(&'static RefCell<SmallRng>);

impl Generator {
    pub fn new(name: &str) -> Self {
        let seed = XxHash64::oneshot(SEED.get(), name.as_bytes());
        Self(Box::leak(Box::new(RefCell::new(SmallRng::seed_from_u64(seed)))))
    }

    /// Runs code that draws from this generator. On a simulated thread, the code must not wait.
    pub fn enter<T>(self, draw: impl FnOnce() -> T) -> T {
        let outer = ENTERED.replace(self);
        let drawn = draw();
        ENTERED.set(outer);
        drawn
    }

    /// Enters this generator whenever the future is polled.
    pub fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        let mut future = Box::pin(future);
        std::future::poll_fn(move |context| self.enter(|| future.as_mut().poll(context)))
    }
}

pub fn fill(bytes: &mut [u8]) {
    ENTERED.get().0.borrow_mut().fill_bytes(bytes);
}

pub fn number(range: RangeInclusive<u64>) -> u64 {
    ENTERED.get().0.borrow_mut().random_range(range)
}

/// An index into `length` items, of which there is at least one.
pub fn below(length: usize) -> usize {
    ENTERED.get().0.borrow_mut().random_range(0..length)
}

pub fn one_in(count: u64) -> bool {
    number(1..=count) == 1
}

pub fn pick<T>(items: &[T]) -> &T {
    &items[below(items.len())]
}

pub fn micros(range: RangeInclusive<u64>) -> Duration {
    Duration::from_micros(number(range))
}

pub fn millis(range: RangeInclusive<u64>) -> Duration {
    micros(range.start() * 1000..=range.end() * 1000)
}
