//! Exact sums. Adding doubles one by one rounds at each step, so the result would depend on the division into ranges.
//!
//! A sum is an integer of 128 bits, plus a fixed-point number that is wide enough for all doubles (Kulisch's
//! accumulator), of which only the digits in use are kept. It is rounded once, at the end. A sum of `DECIMAL`s
//! is the same in another [`Base`].

use crate::framing::{take_array, take_part, write_part};
use crate::number::Number;

/// So many digits lie below the point: the smallest double is 2^-1074, or 5e-324.
const FRACTION_DIGITS: usize = 34;
/// Room for 2^64 times the largest double.
const DIGITS: usize = FRACTION_DIGITS + 36;
/// The most that [`Sum::write`] appends.
pub const SUM_BYTES_MAX: usize = 16 + 1 + 4 + DIGITS * 16;

/// The decimal places of a digit of [`Base::Decimal`].
const PLACES: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Base {
    /// A double counts with its exact value.
    Binary,
    /// A double counts as its shortest form, so 0.1 is a tenth.
    Decimal,
}

impl Base {
    /// One more than the greatest digit.
    const fn size(self) -> u64 {
        match self {
            Self::Binary => 1 << 32,
            Self::Decimal => 10_u64.pow(PLACES as u32),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Sum {
    integer: i128,
    /// The position of the first of `digits`.
    lowest: usize,
    /// Carries are left for the end: each digit has room for those of 2^93 additions.
    digits: Vec<i128>,
}

impl Sum {
    pub fn add(&mut self, number: Number, base: Base) {
        match number {
            Number::Integer(integer) => match self.integer.checked_add(integer) {
                Some(sum) => self.integer = sum,
                None => self.add_wide(integer, base),
            },
            Number::Unsigned(size) => self.add_digits(FRACTION_DIGITS, size, false, base),
            Number::Float(_) if base == Base::Decimal => {
                let (digits, exponent) = number.to_decimal().expect("a double has 17 digits");
                let place = (FRACTION_DIGITS * PLACES).saturating_add_signed(exponent as isize);
                let size = digits.unsigned_abs() * 10_u128.pow((place % PLACES) as u32);
                self.add_digits(place / PLACES, size, digits < 0, base);
            }
            Number::Float(float) => {
                let (bits, hidden) = (float.to_bits(), 1_u64 << 52);
                let exponent = ((bits >> 52) & 0x7ff) as usize;
                let mantissa = (bits & (hidden - 1)) | if exponent == 0 { 0 } else { hidden };
                let bit = exponent.max(1) + FRACTION_DIGITS * 32 - 1075;
                self.add_digits(bit / 32, u128::from(mantissa) << (bit % 32), float < 0.0, base);
            }
        }
    }

    fn add_wide(&mut self, integer: i128, base: Base) {
        self.add_digits(FRACTION_DIGITS, integer.unsigned_abs(), integer < 0, base);
    }

    fn add_digits(&mut self, mut position: usize, mut size: u128, is_negative: bool, base: Base) {
        while size != 0 {
            let higher = match base {
                Base::Binary => size >> 32,
                Base::Decimal => size / u128::from(base.size()),
            };
            let digit = (size - higher * u128::from(base.size())) as i128;
            *self.digit(position) += if is_negative { -digit } else { digit };
            (position, size) = (position + 1, higher);
        }
    }

    fn digit(&mut self, position: usize) -> &mut i128 {
        if self.digits.is_empty() {
            self.lowest = position;
        }
        while position < self.lowest {
            self.digits.insert(0, 0);
            self.lowest -= 1;
        }
        let at = position - self.lowest;
        if at >= self.digits.len() {
            self.digits.resize(at + 1, 0);
        }
        &mut self.digits[at]
    }

    /// The sum: exact if it is an integer, otherwise the nearest double. `None` beyond the doubles.
    pub fn total(&self, base: Base) -> Option<Number> {
        if self.digits.is_empty() {
            return Some(Number::Integer(self.integer));
        }
        let mut wide = self.clone();
        wide.add_wide(self.integer, base);
        let (sign, digits) = match wide.carried(1, base) {
            Some(digits) => (1, digits),
            None => (-1, wide.carried(-1, base)?),
        };
        let (fraction, whole) = digits.split_at(FRACTION_DIGITS);
        let shift_in = |size: u128, digit: &u64| {
            size.checked_mul(base.size().into())?.checked_add((*digit).into())
        };
        if fraction.iter().all(|digit| *digit == 0)
            && let Some(size) = whole.iter().rev().try_fold(0, shift_in)
            && let Some(integer) = Number::from_whole(sign < 0, size)
        {
            return Some(integer);
        }
        let size = match base {
            Base::Binary => nearest_double(&digits),
            Base::Decimal => {
                let texts: Vec<_> =
                    digits.iter().rev().map(|it| format!("{it:0PLACES$}")).collect();
                format!("{}e-{}", texts.concat(), FRACTION_DIGITS * PLACES).parse().ok()?
            }
        };
        let float = size * f64::from(sign);
        float.is_finite().then(|| Number::from_f64(float))
    }

    /// The digits of the wide part times `sign`, lowest first. `None` if that is negative.
    fn carried(&self, sign: i128, base: Base) -> Option<[u64; DIGITS]> {
        let (mut digits, mut carry, base) = ([0; DIGITS], 0_i128, i128::from(base.size()));
        for (at, digit) in digits[self.lowest..].iter_mut().enumerate() {
            carry += sign * self.digits.get(at).copied().unwrap_or(0);
            *digit = carry.rem_euclid(base) as u64;
            carry = carry.div_euclid(base);
        }
        (carry == 0).then_some(digits)
    }

    /// The bytes that the digits take, in memory and when they are written.
    pub fn heap_bytes(&self) -> usize {
        self.digits.len() * 16
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.integer.to_le_bytes());
        out.push(self.lowest as u8);
        write_part(out, |out| out.extend(self.digits.iter().flat_map(|digit| digit.to_le_bytes())));
    }

    /// Adds a sum that it takes from the start of the bytes.
    pub fn merge(&mut self, bytes: &mut &[u8], base: Base) -> Option<()> {
        self.add(Number::Integer(i128::from_le_bytes(take_array(bytes)?)), base);
        let lowest = usize::from(*bytes.split_off_first()?);
        let (digits, _) = take_part(bytes)?.as_chunks::<16>();
        if lowest + digits.len() > DIGITS {
            return None;
        }
        for (at, added) in digits.iter().enumerate() {
            let digit = self.digit(lowest + at);
            *digit = digit.checked_add(i128::from_le_bytes(*added))?;
        }
        Some(())
    }
}

fn nearest_double(digits: &[u64; DIGITS]) -> f64 {
    // The four highest digits, and one bit for all lower ones, which only decide ties.
    let lowest = digits.iter().rposition(|digit| *digit != 0).unwrap_or(0).saturating_sub(3);
    let highest = digits[lowest..lowest + 4].iter().rev();
    let size = highest.fold(0, |size: u128, digit| (size << 32) | u128::from(*digit));
    let mut float = (size | u128::from(digits[..lowest].iter().any(|digit| *digit != 0))) as f64;
    // These steps are exact: a sum too small for all 53 bits is still a multiple of the smallest double.
    const BASE: f64 = (1_u64 << 32) as f64;
    (FRACTION_DIGITS..lowest).for_each(|_| float *= BASE);
    (lowest..FRACTION_DIGITS).for_each(|_| float /= BASE);
    float
}
