//! Finds cells of a column that differ as text and are equal as numbers, such as the versions `3.1` and `3.10`.
//!
//! Invariant: memory is limited by [`NUMBERS_MAX`]. Beyond it, the forms of the numbers decide, which may raise a
//! doubt without cause.

use super::cell::Numeral;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};

/// The different numbers of all columns whose spellings are kept. Each takes 16 bytes.
const NUMBERS_MAX: usize = 200_000;

/// The hash of the first spelling, by the hash of a number and its column.
#[derive(Default)]
pub struct Spellings(HashMap<u64, u64>);

impl Spellings {
    /// True if an earlier cell of the column is the same number, and is written differently.
    pub fn add(&mut self, column: impl Hash, numeral: &Numeral, text: &str) -> bool {
        // The sum makes 0 of -0.
        let (number, spelling) = (hash((column, (numeral.size + 0.0).to_bits())), hash(text));
        match self.0.get(&number) {
            Some(first) => *first != spelling,
            None if self.is_full() => false,
            None => self.0.insert(number, spelling).is_some(),
        }
    }

    pub fn is_full(&self) -> bool {
        self.0.len() == NUMBERS_MAX
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The lengths of the fractions in a column.
#[derive(Clone, Copy, Default)]
pub struct Fractions {
    digits_min: Option<usize>,
    /// Of those that end with a zero.
    padded_digits_max: usize,
}

impl Fractions {
    /// True if one of the numbers so far has a zero at its end, and another one has fewer digits after its point.
    pub fn add(&mut self, numeral: &Numeral) -> bool {
        let mantissa = numeral.json.split(['e', 'E']).next().unwrap_or_default();
        let fraction = mantissa.split_once('.').map_or("", |(_, fraction)| fraction);
        if fraction.ends_with('0') {
            self.padded_digits_max = self.padded_digits_max.max(fraction.len());
        }
        let digits_min = self.digits_min.map_or(fraction.len(), |it| it.min(fraction.len()));
        self.digits_min = Some(digits_min);
        self.padded_digits_max > digits_min
    }
}
