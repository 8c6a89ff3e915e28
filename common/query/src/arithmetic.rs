//! Computes with numbers: exactly while the operands and the result are integers, and otherwise with doubles.

use crate::number::Number;

/// `round` keeps at most so many decimal places, as in SQLite.
const PLACES_MAX: i64 = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    Add,
    Subtract,
    Multiply,
    /// Keeps the fraction, because 7 and 7.0 are the same number.
    Divide,
    /// Of the whole parts of both operands, with the sign of the first.
    Remainder,
}

impl Operator {
    /// `None` for a division by zero, and beyond the doubles.
    pub fn apply(self, left: Number, right: Number) -> Option<Number> {
        self.exact(left, right).or_else(|| {
            let (left, right) = (left.to_f64(), right.to_f64());
            let float = match self {
                Self::Add => left + right,
                Self::Subtract => left - right,
                Self::Multiply => left * right,
                Self::Divide => left / right,
                Self::Remainder => left.trunc() % right.trunc(),
            };
            float.is_finite().then(|| Number::from_f64(float))
        })
    }

    /// Computes with the digits of the shortest forms, and rounds once: 0.1 + 0.2 is 0.3. Uses doubles where those
    /// digits exceed 128 bits.
    pub fn apply_to_decimals(self, left: Number, right: Number) -> Option<Number> {
        let binary = self.apply(left, right)?;
        Some(self.decimal(left, right).unwrap_or(binary))
    }

    fn decimal(self, left: Number, right: Number) -> Option<Number> {
        let (left, right) = (left.to_decimal()?, right.to_decimal()?);
        let lowest = left.1.min(right.1);
        let aligned = |(digits, exponent): (i128, i32)| {
            digits.checked_mul(10_i128.checked_pow(exponent.abs_diff(lowest))?)
        };
        let (digits, exponent) = match self {
            Self::Add => (aligned(left)?.checked_add(aligned(right)?)?, lowest),
            Self::Subtract => (aligned(left)?.checked_sub(aligned(right)?)?, lowest),
            Self::Multiply => (left.0.checked_mul(right.0)?, left.1 + right.1),
            Self::Divide => {
                return self
                    .apply(Number::Integer(aligned(left)?), Number::Integer(aligned(right)?));
            }
            Self::Remainder => return None,
        };
        Number::parse(format!("{digits}e{exponent}").as_bytes())
    }

    fn exact(self, left: Number, right: Number) -> Option<Number> {
        let whole =
            |it: Number| (if self == Self::Remainder { truncated(it) } else { it }).to_whole();
        let ((is_negative, left), (is_right_negative, right)) = (whole(left)?, whole(right)?);
        let signs_differ = is_negative ^ is_right_negative ^ (self == Self::Subtract);
        let (is_negative, size) = match self {
            Self::Add | Self::Subtract if signs_differ => {
                (is_negative ^ (left < right), left.abs_diff(right))
            }
            Self::Add | Self::Subtract => (is_negative, left.checked_add(right)?),
            Self::Multiply => (signs_differ, left.checked_mul(right)?),
            Self::Divide => {
                (signs_differ, left.checked_div(right).filter(|it| it * right == left)?)
            }
            Self::Remainder => (is_negative, left.checked_rem(right)?),
        };
        Number::from_whole(is_negative, size)
    }
}

/// The number without its fraction.
pub fn truncated(number: Number) -> Number {
    if let Number::Float(float) = number { Number::from_f64(float.trunc()) } else { number }
}

pub fn absolute(number: Number) -> Number {
    let exact = number.to_whole().and_then(|(_, size)| Number::from_whole(false, size));
    exact.unwrap_or_else(|| Number::from_f64(number.to_f64().abs()))
}

/// Rounds the digits that a result shows, halves away from zero: 2.675 becomes 2.68, although its double is below it.
pub fn rounded(number: Number, places: i64) -> Option<Number> {
    let Number::Float(float) = number else { return Some(number) };
    let (text, places) = (float.to_string(), places.clamp(0, PLACES_MAX) as usize);
    let (whole, fraction) = text.split_once('.').unwrap_or_default();
    let Some(first_dropped) = fraction.as_bytes().get(places) else { return Some(number) };
    let kept: i64 = format!("{whole}{}", &fraction[..places]).parse().ok()?;
    let carry = if *first_dropped < b'5' { 0 } else { float.signum() as i64 };
    Number::parse(format!("{}e-{places}", kept + carry).as_bytes())
}
