//! The one generator of the world. The operating system's random bytes come from it too.

use rand::rngs::SmallRng;
use rand::{Rng as _, RngCore as _, SeedableRng as _};
use std::cell::{Cell, RefCell};
use std::ops::RangeInclusive;
use std::time::Duration;

thread_local! {
    static SEED: Cell<u64> = const { Cell::new(0) };
    static GENERATOR: RefCell<SmallRng> = RefCell::new(SmallRng::seed_from_u64(0));
}

pub(crate) fn seed(seed: u64) {
    SEED.set(seed);
    GENERATOR.set(SmallRng::seed_from_u64(seed));
}

/// Draws from a generator that depends on the seed alone, so that all other choices of the seed stay the same.
pub fn apart<T>(draw: impl FnOnce() -> T) -> T {
    let shared = GENERATOR.replace(SmallRng::seed_from_u64(!SEED.get()));
    let drawn = draw();
    GENERATOR.set(shared);
    drawn
}

pub fn fill(bytes: &mut [u8]) {
    GENERATOR.with_borrow_mut(|generator| generator.fill_bytes(bytes));
}

pub fn number(range: RangeInclusive<u64>) -> u64 {
    GENERATOR.with_borrow_mut(|generator| generator.random_range(range))
}

/// An index into `length` items, of which there is at least one.
pub fn below(length: usize) -> usize {
    GENERATOR.with_borrow_mut(|generator| generator.random_range(0..length))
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
