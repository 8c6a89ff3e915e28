//! The operators and functions that compute a value from values of one row or group.
//!
//! Invariant: only a change of case and `date_trunc` make a text longer, and at most three times as long.

use crate::arithmetic::{Operator, absolute, rounded};
use crate::cast::{Type, cast};
use crate::dialect::Dialect;
use crate::like::begins_character;
use crate::number::Number;
use crate::problem::{Problem, number, string, text};
use crate::time::Unit;
use crate::value::Value;
use memchr::memmem;
use std::borrow::Cow;

pub const OPERANDS_MAX: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scalar {
    Arithmetic(Operator),
    /// With an operand of the type `DECIMAL`.
    Decimal(Operator),
    Abs,
    Round,
    Lower,
    Upper,
    /// The form of a text in which `ILIKE` matches it.
    Fold,
    Length,
    Substr,
    SplitPart,
    DateTrunc(Unit),
    TypeOf,
    Cast(Type),
    TryCast(Type),
}

impl Scalar {
    pub const fn returns_text(self) -> bool {
        matches!(
            self,
            Self::Lower
                | Self::Upper
                | Self::Fold
                | Self::Substr
                | Self::SplitPart
                | Self::DateTrunc(_)
                | Self::TypeOf
                | Self::Cast(Type::Text)
                | Self::TryCast(Type::Text)
        )
    }

    /// `None` is `NULL`. An error has the position of its operand.
    pub fn apply(
        self,
        operands: &[Value<'_>],
        dialect: Dialect,
    ) -> Result<Option<Value<'static>>, (usize, Problem)> {
        if self != Self::TypeOf && operands.iter().any(|it| matches!(it, Value::Null)) {
            return Ok(None);
        }
        let first = &operands[0];
        let number = |at: usize| number(&operands[at]).map_err(|problem| (at, problem));
        let text = |at: usize| text(&operands[at]).map_err(|problem| (at, problem));
        let count = |at: usize, default: i64| match operands.get(at) {
            Some(_) => number(at).map(|it| it.to_f64() as i64),
            None => Ok(default),
        };
        Ok(match self {
            Self::Arithmetic(it) => it.apply(number(0)?, number(1)?).map(Value::Number),
            Self::Decimal(it) => it.apply_to_decimals(number(0)?, number(1)?).map(Value::Number),
            Self::Abs => Some(Value::Number(absolute(number(0)?))),
            Self::Round => rounded(number(0)?, count(1, 0)?).map(Value::Number),
            Self::Lower | Self::Upper | Self::Fold => {
                Some(string(self.recased(&text(0)?, dialect)))
            }
            Self::Length => {
                Some(Value::Number(Number::Integer(character_starts(&text(0)?).count() as i128)))
            }
            Self::Substr => {
                Some(string(substring(&text(0)?, count(1, 1)?, count(2, i64::MAX)?).to_vec()))
            }
            Self::SplitPart => {
                let position = part_position(number(2)?).ok_or((2, Problem::NoPosition))?;
                Some(string(split_part(&text(0)?, &text(1)?, position).to_vec()))
            }
            Self::DateTrunc(unit) => {
                Some(string(unit.truncate(&text(0)?).ok_or((0, Problem::NoTime))?))
            }
            Self::TypeOf => Some(Value::String(Cow::Borrowed(first.type_name().as_bytes()))),
            Self::Cast(target) => Some(cast(first, target, dialect).map_err(|it| (0, it))?),
            Self::TryCast(target) => cast(first, target, Dialect::Sixth).ok(),
        })
    }

    /// The result of `Lower`, `Upper` or `Fold`. Bytes that are not UTF-8 stay as they are.
    pub fn recased(self, text: &[u8], dialect: Dialect) -> Vec<u8> {
        if dialect == Dialect::Fifth || text.is_ascii() {
            let is_upper = self == Self::Upper;
            return if is_upper { text.to_ascii_uppercase() } else { text.to_ascii_lowercase() };
        }
        let mut bytes = Vec::with_capacity(text.len());
        for chunk in text.utf8_chunks() {
            let recased: String = match self {
                Self::Upper => chunk.valid().to_uppercase(),
                Self::Fold => chunk.valid().chars().map(folded).collect(),
                _ => chunk.valid().to_lowercase(),
            };
            bytes.extend_from_slice(recased.as_bytes());
            bytes.extend_from_slice(chunk.invalid());
        }
        bytes
    }
}

/// One character for all cases of a letter, such as `σ` for `Σ` and `ς`. It stays one, so that `_` matches it.
fn folded(character: char) -> char {
    let mut upper = character.to_uppercase();
    let upper = if upper.len() == 1 { upper.next().unwrap_or(character) } else { character };
    upper.to_lowercase().next().unwrap_or(character)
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

fn part_position(number: Number) -> Option<i64> {
    let number = number.to_f64();
    (number != 0.0 && number.fract() == 0.0).then_some(number as i64)
}

/// `position` counts from 1, or from the end if it is negative. The text is always split from its start, which matters if
/// delimiters overlap. An empty delimiter splits nothing.
fn split_part<'a>(text: &'a [u8], delimiter: &[u8], position: i64) -> &'a [u8] {
    if delimiter.is_empty() || delimiter.len() > text.len() {
        return if matches!(position, 1 | -1) { text } else { &[] };
    }
    let ends = || memmem::find_iter(text, delimiter).chain([text.len()]);
    let index = if position < 0 { ends().count() as i64 + position } else { position - 1 };
    let mut start = 0;
    for (at, end) in (0..=index).zip(ends()) {
        if at == index {
            return &text[start..end];
        }
        start = end + delimiter.len();
    }
    &[]
}
