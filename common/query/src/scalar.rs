//! The operators and functions that compute a value from values of one row or group, by the rules of SQLite.
//!
//! Invariants: none fails, since an operand of a wrong type gives `NULL`; none makes a text longer.

use crate::arithmetic::{Operator, absolute, rounded, truncated};
use crate::like::begins_character;
use crate::number::Number;
use crate::value::Value;
use std::borrow::Cow;

pub const OPERANDS_MAX: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scalar {
    Arithmetic(Operator),
    Abs,
    Round,
    Lower,
    Upper,
    Length,
    Substr,
    Cast(Type),
}

/// The target of `CAST`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Type {
    Integer,
    /// The nearest double.
    Real,
    /// Any number.
    Numeric,
    Text,
}

impl Scalar {
    pub const fn returns_text(self) -> bool {
        matches!(self, Self::Lower | Self::Upper | Self::Substr | Self::Cast(Type::Text))
    }

    /// True for a `CAST` to a number of a text that is more than that number, or has no digits.
    #[inline]
    pub fn drops_characters(self, operand: &Value<'_>) -> bool {
        match (self, operand) {
            (Self::Cast(target), Value::String(text)) if target != Type::Text => {
                let text = text.trim_ascii();
                let mut mantissa = text.iter().take_while(|it| !b"eE".contains(it));
                leading_number_end(text, target) < text.len() || !mantissa.any(u8::is_ascii_digit)
            }
            _ => false,
        }
    }

    /// `None` is `NULL`.
    pub fn apply(self, operands: &[Value<'_>]) -> Option<Value<'static>> {
        let first = operands.first()?;
        let count = |at: usize, default: i64| match operands.get(at) {
            Some(operand) => number(operand).map(|it| it.to_f64() as i64),
            None => Some(default),
        };
        Some(match self {
            Self::Arithmetic(operator) => {
                Value::Number(operator.apply(number(first)?, number(operands.get(1)?)?)?)
            }
            Self::Abs => Value::Number(absolute(number(first)?)),
            Self::Round => Value::Number(rounded(number(first)?, count(1, 0)?)?),
            Self::Lower => string(text(first)?.to_ascii_lowercase()),
            Self::Upper => string(text(first)?.to_ascii_uppercase()),
            Self::Length => {
                Value::Number(Number::Integer(character_starts(&text(first)?).count() as i128))
            }
            Self::Substr => {
                string(substring(&text(first)?, count(1, 1)?, count(2, i64::MAX)?).to_vec())
            }
            Self::Cast(target) => cast(first, target)?,
        })
    }
}

const fn string(bytes: Vec<u8>) -> Value<'static> {
    Value::String(Cow::Owned(bytes))
}

const fn number(value: &Value<'_>) -> Option<Number> {
    if let Value::Number(number) = value { Some(*number) } else { None }
}

/// A string, or the digits of a number.
fn text<'a>(value: &'a Value<'_>) -> Option<Cow<'a, [u8]>> {
    match value {
        Value::String(bytes) => Some(Cow::Borrowed(&bytes[..])),
        Value::Number(Number::Float(float)) => Some(Cow::Owned(float_text(*float)?.into_bytes())),
        Value::Number(integer) => Some(Cow::Owned(integer.to_string().into_bytes())),
        _ => None,
    }
}

/// At most 15 significant digits, so that `0.1 + 0.2` is `0.3`.
fn float_text(float: f64) -> Option<String> {
    let rounded = format!("{float:.14e}");
    let (mantissa, exponent) = rounded.split_once('e')?;
    Some(match exponent.parse::<i32>().ok()? {
        -4..15 => format!("{:?}", rounded.parse::<f64>().ok()?),
        exponent => format!("{:?}e{exponent:+03}", mantissa.parse::<f64>().ok()?),
    })
}

fn character_starts(text: &[u8]) -> impl Iterator<Item = usize> {
    (0..text.len()).filter(move |at| *at == 0 || begins_character(text[*at]))
}

/// `first` counts from 1, or from the end if it is negative. A negative `count` takes the characters before it.
fn substring(text: &[u8], first: i64, count: i64) -> &[u8] {
    let from = if first < 0 { character_starts(text).count() as i64 + first } else { first - 1 };
    let to = from.saturating_add(count);
    let offset = |at: i64| character_starts(text).nth(at.max(0) as usize).unwrap_or(text.len());
    &text[offset(from.min(to))..offset(from.max(to))]
}

fn cast(value: &Value<'_>, target: Type) -> Option<Value<'static>> {
    let number = || match value {
        Value::Boolean(boolean) => Some(Number::Integer(i128::from(*boolean))),
        Value::String(text) => Some(leading_number(text.trim_ascii_start(), target)),
        _ => number(value),
    };
    Some(match (target, value) {
        (Type::Integer, _) => Value::Number(truncated(number()?)),
        (Type::Real, _) => Value::Number(Number::from_f64(number()?.to_f64())),
        (Type::Numeric, _) => Value::Number(number()?),
        (Type::Text, Value::Boolean(_) | Value::Composite(_)) => {
            string(value.to_json().into_bytes())
        }
        (Type::Text, _) => string(text(value)?.into_owned()),
    })
}

/// The number with which the text begins, or 0.
fn leading_number(text: &[u8], target: Type) -> Number {
    Number::parse(&text[..leading_number_end(text, target)]).unwrap_or(Number::Integer(0))
}

/// An integer ends before a point or an exponent.
fn leading_number_end(text: &[u8], target: Type) -> usize {
    let after_one_of = |bytes: &[u8], at: usize| {
        at + usize::from(text.get(at).is_some_and(|it| bytes.contains(it)))
    };
    let after_digits =
        |at: usize| at + text[at..].iter().take_while(|it| it.is_ascii_digit()).count();
    let mut end = after_digits(after_one_of(b"+-", 0));
    if target != Type::Integer {
        end = after_digits(after_one_of(b".", end));
        let exponent = after_one_of(b"+-", end + 1);
        if after_one_of(b"eE", end) > end && after_digits(exponent) > exponent {
            end = after_digits(exponent);
        }
    }
    end
}
