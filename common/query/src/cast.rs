//! `CAST`, which converts all of a value or fails.

use crate::arithmetic::truncated;
use crate::dialect::Dialect;
use crate::number::Number;
use crate::problem::{Problem, number, string, text};
use crate::value::Value;

/// The target of `CAST`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Type {
    Integer,
    /// The nearest double.
    Real,
    /// Any number.
    Numeric,
    /// A number whose shortest form has the same digits. Sums and arithmetic compute with those digits.
    Decimal,
    Text,
}

/// `value` is not `NULL`.
pub fn cast(value: &Value<'_>, target: Type, dialect: Dialect) -> Result<Value<'static>, Problem> {
    let number = || match value {
        Value::Boolean(boolean) => Ok(Number::Integer(i128::from(*boolean))),
        Value::String(text) => number_of_text(text.trim_ascii(), target, dialect),
        _ => number(value),
    };
    Ok(match (target, value) {
        (Type::Integer, _) => Value::Number(truncated(number()?)),
        (Type::Real, _) => Value::Number(Number::from_f64(number()?.to_f64())),
        (Type::Numeric | Type::Decimal, _) => Value::Number(number()?),
        (Type::Text, Value::Boolean(_) | Value::Composite(_)) => {
            string(value.to_json().into_bytes())
        }
        (Type::Text, _) => string(text(value)?.into_owned()),
    })
}

fn number_of_text(text: &[u8], target: Type, dialect: Dialect) -> Result<Number, Problem> {
    if dialect == Dialect::Fifth {
        let start = &text[..leading_number_end(text, target != Type::Integer)];
        return Ok(Number::parse(start).unwrap_or(Number::Integer(0)));
    }
    let whole = Some(text).filter(|text| leading_number_end(text, true) == text.len());
    let number = whole.and_then(Number::parse).ok_or(Problem::NoNumber)?;
    if target == Type::Decimal && digits(text) != digits(number.to_string().as_bytes()) {
        return Err(Problem::TooManyDigits);
    }
    Ok(number)
}

/// The digits of a number, without the zeros at both ends.
fn digits(number: &[u8]) -> String {
    let mantissa = number.iter().take_while(|it| !b"eE".contains(it));
    let digits: String =
        mantissa.filter(|it| it.is_ascii_digit()).map(|it| char::from(*it)).collect();
    digits.trim_matches('0').to_owned()
}

/// Without `has_fraction`, a number ends before a point or an exponent.
fn leading_number_end(text: &[u8], has_fraction: bool) -> usize {
    let after_one_of = |bytes: &[u8], at: usize| {
        at + usize::from(text.get(at).is_some_and(|it| bytes.contains(it)))
    };
    let after_digits =
        |at: usize| at + text[at..].iter().take_while(|it| it.is_ascii_digit()).count();
    let mut end = after_digits(after_one_of(b"+-", 0));
    if has_fraction {
        end = after_digits(after_one_of(b".", end));
        let exponent = after_one_of(b"+-", end + 1);
        if after_one_of(b"eE", end) > end && after_digits(exponent) > exponent {
            end = after_digits(exponent);
        }
    }
    end
}
