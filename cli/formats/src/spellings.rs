//! Finds cells of a column that differ in their digits and are equal as numbers, such as the versions `3.1` and `3.10`.
//!
//! Invariant: memory is limited by [`NUMBERS_MAX`]. Beyond it, [`Fractions`] tells whether such cells are possible.

use super::cell::Numeral;
use std::collections::HashMap;

/// The different numbers of all columns whose spellings are kept. Each takes 24 bytes.
const NUMBERS_MAX: usize = 200_000;
/// Fractions with more significant digits are not compared.
const FRACTION_DIGITS_MAX: usize = 24;

/// The length of the first spelling, by the column and the bits of the number.
#[derive(Default)]
pub struct Spellings(HashMap<(usize, u64), usize>);

impl Spellings {
    /// True if an earlier cell of the column is the same number with other digits.
    pub fn add(&mut self, column: usize, numeral: &Numeral) -> bool {
        // The sum makes 0 of -0, which rounding leaves in measurements.
        let number = (column, (numeral.size + 0.0).to_bits());
        let length = numeral.json.trim_start_matches('-').len();
        match self.0.get(&number) {
            Some(first) => *first != length,
            None if self.is_full() => false,
            None => self.0.insert(number, length).is_some(),
        }
    }

    pub fn is_full(&self) -> bool {
        self.0.len() == NUMBERS_MAX
    }
}

/// The first length of a fraction in a column, for each number of digits before its final zeros.
#[derive(Clone, Copy, Default)]
pub struct Fractions([Option<u8>; FRACTION_DIGITS_MAX]);

impl Fractions {
    /// True if an earlier fraction has as many significant digits and another number of zeros, as `2.5` has for `3.10`.
    pub fn add(&mut self, numeral: &Numeral) -> bool {
        if numeral.json.contains(['e', 'E']) {
            return false;
        }
        let fraction = numeral.json.split_once('.').map_or("", |(_, fraction)| fraction);
        let length = u8::try_from(fraction.len()).unwrap_or(u8::MAX);
        let first = self.0.get_mut(fraction.trim_end_matches('0').len());
        first.is_some_and(|first| *first.get_or_insert(length) != length)
    }
}
