//! Numbers: exact integers of 128 bits, with or without a sign, and doubles for the rest.

use std::cmp::Ordering;
use std::fmt;

/// 2^128, the smallest double above all integers.
const INTEGER_END: f64 = u128::MAX as f64;

/// A number. Each has one form, so equal numbers are equal in every encoding.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Number {
    Integer(i128),
    /// Above `i128::MAX`.
    Unsigned(u128),
    /// Finite, and either not whole or beyond the integers.
    Float(f64),
}

impl Number {
    /// A number beyond the doubles becomes the largest one.
    pub(crate) fn from_f64(float: f64) -> Self {
        if float.fract() == 0.0
            && float.abs() < INTEGER_END
            && let Some(integer) = Self::from_whole(float < 0.0, float.abs() as u128)
        {
            return integer;
        }
        Self::Float(float.clamp(f64::MIN, f64::MAX))
    }

    /// The integer with this sign and absolute value. `None` below the integers.
    pub(crate) fn from_whole(is_negative: bool, size: u128) -> Option<Self> {
        if is_negative {
            return 0_i128.checked_sub_unsigned(size).map(Self::Integer);
        }
        Some(i128::try_from(size).map_or(Self::Unsigned(size), Self::Integer))
    }

    /// Whether an integer is negative, and its absolute value.
    pub(crate) const fn to_whole(self) -> Option<(bool, u128)> {
        match self {
            Self::Integer(integer) => Some((integer < 0, integer.unsigned_abs())),
            Self::Unsigned(size) => Some((false, size)),
            Self::Float(_) => None,
        }
    }

    /// The digits of its shortest form, and the power of ten by which they are multiplied. `None` above `i128::MAX`.
    pub(crate) fn to_decimal(self) -> Option<(i128, i32)> {
        let text = match self {
            Self::Integer(integer) => return Some((integer, 0)),
            Self::Unsigned(_) => return None,
            Self::Float(float) => format!("{float:e}"),
        };
        let (mantissa, exponent) = text.split_once('e')?;
        let places = mantissa.split_once('.').map_or(0, |(_, fraction)| fraction.len() as i32);
        Some((mantissa.replace('.', "").parse().ok()?, exponent.parse::<i32>().ok()? - places))
    }

    /// Reads a number in decimal, with an optional sign, fraction and exponent.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let (is_negative, digits) = match text {
            [b'-', digits @ ..] => (true, digits),
            digits => (false, digits),
        };
        if (1..=18).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit) {
            let size = digits.iter().fold(0, |sum: i64, digit| sum * 10 + i64::from(digit - b'0'));
            return Some(Self::Integer(i128::from(if is_negative { -size } else { size })));
        }
        let text = str::from_utf8(text).ok()?;
        let float: f64 = text.parse().ok()?;
        // A whole number is also whole as a double, where it may have lost digits.
        let exact = if float.fract() == 0.0 { whole_number(text) } else { None };
        Some(exact.unwrap_or_else(|| Self::from_f64(float)))
    }

    /// The nearest double.
    pub fn to_f64(self) -> f64 {
        match self {
            Self::Integer(integer) => integer as f64,
            Self::Unsigned(integer) => integer as f64,
            Self::Float(float) => float,
        }
    }

    pub(crate) fn compare(self, other: Self) -> Ordering {
        match (self, other) {
            (Self::Integer(a), Self::Integer(b)) => a.cmp(&b),
            (Self::Float(a), Self::Float(b)) => a.total_cmp(&b),
            (Self::Unsigned(a), Self::Unsigned(b)) => a.cmp(&b),
            (Self::Integer(_), Self::Unsigned(_)) => Ordering::Less,
            // Only the largest integers are rounded to a `Float`, which is above them.
            (_, Self::Float(b)) => self.to_f64().total_cmp(&b).then(Ordering::Less),
            _ => other.compare(self).reverse(),
        }
    }
}

/// The value of a valid decimal number, if it is whole and fits.
fn whole_number(text: &str) -> Option<Number> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let fraction = mantissa.split_once('.').map_or(0, |(_, fraction)| fraction.len());
    let significant = mantissa.trim_end_matches(['0', '.']);
    let zeros = mantissa[significant.len()..].bytes().filter(|byte| *byte == b'0').count();
    let exponent = exponent.parse::<i64>().ok()?.checked_add(zeros as i64 - fraction as i64)?;
    let mut digits = significant.bytes().filter(u8::is_ascii_digit).map(|it| u128::from(it - b'0'));
    let size = digits.try_fold(0_u128, |size, digit| size.checked_mul(10)?.checked_add(digit))?;
    let size = size.checked_mul(10_u128.checked_pow(u32::try_from(exponent).ok()?)?)?;
    Number::from_whole(text.starts_with('-'), size)
}

impl fmt::Display for Number {
    /// As JSON, with the fewest digits that give the same number again.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Integer(integer) => write!(formatter, "{integer}"),
            Self::Unsigned(integer) => write!(formatter, "{integer}"),
            Self::Float(float) => write!(formatter, "{float:?}"),
        }
    }
}
