//! Evaluates expressions on a row or a group.

use crate::cast::Type;
use crate::dialect::Dialect;
use crate::expression::{Expression, Source};
use crate::fields::{Fields, Row};
use crate::json;
use crate::misfit::{Misfit, Truth};
use crate::number::Number;
use crate::problem::Problem;
use crate::scalar::{OPERANDS_MAX, Scalar};
use crate::value::Value;
use std::borrow::Cow;
use std::cell::Cell;
use std::cmp::Ordering;

pub type Evaluated<'a, T> = Result<T, Misfit<'a>>;

/// A row or a group as an expression sees it.
pub struct Input<'a> {
    pub key: &'a [u8],
    pub version: u64,
    pub fields: Row<'a>,
    /// The values of [`Expression::Slot`].
    pub slots: &'a [Value<'a>],
    /// The text that functions and patterns may still read. At 0, the results of expressions are invalid.
    pub text_bytes_left: Cell<usize>,
    pub dialect: Dialect,
}

impl<'a> Input<'a> {
    pub fn of_group(slots: &'a [Value<'a>], text_bytes_left: usize, dialect: Dialect) -> Self {
        Self {
            key: &[],
            version: 0,
            fields: Fields::default().extract(&[]),
            slots,
            text_bytes_left: Cell::new(text_bytes_left),
            dialect,
        }
    }

    /// The outcome of an operation on a value that does not fit it.
    pub fn misfit<T>(&self, of: &'a Expression, problem: Problem) -> Evaluated<'a, Option<T>> {
        if self.dialect == Dialect::Fifth { Ok(None) } else { Err(Misfit { of, problem }) }
    }

    /// The outcome of an operation that needs another type: `NULL` stays `NULL`.
    pub fn wrong_type<T>(
        &self,
        of: &'a Expression,
        value: &Value<'_>,
        wanted: &'static str,
    ) -> Evaluated<'a, Option<T>> {
        match value {
            Value::Null => Ok(None),
            _ => self.misfit(of, Problem::WrongType { found: value.type_name(), wanted }),
        }
    }

    /// `left` is the value of `of`. `None` if one is `NULL`.
    fn compare(
        &self,
        of: &'a Expression,
        left: &Value<'_>,
        right: &Value<'_>,
    ) -> Evaluated<'a, Option<Ordering>> {
        match (left.compare(right), left, right) {
            (Some(outcome), ..) => Ok(Some(outcome)),
            (None, Value::Null, _) | (None, _, Value::Null) => Ok(None),
            _ => {
                let (found, other) = (left.type_name(), right.type_name());
                self.misfit(of, Problem::Compared { found, other })
            }
        }
    }
}

impl Expression {
    #[inline]
    pub fn value<'a>(&'a self, input: &Input<'a>) -> Evaluated<'a, Value<'a>> {
        Ok(match self {
            Self::Source(Source::Key) => Value::String(Cow::Borrowed(input.key)),
            Self::Source(Source::Version) => Value::Number(Number::Integer(input.version.into())),
            Self::Source(Source::Field(field)) if input.fields.is_lost(*field) => {
                return Err(Misfit { of: self, problem: Problem::InvalidJson });
            }
            Self::Source(Source::Field(field)) => input.fields.value(*field),
            Self::Constant(value) => value.borrowed(),
            Self::Slot(slot) => input.slots[*slot].borrowed(),
            _ => self.computed(input)?.unwrap_or(Value::Null),
        })
    }

    fn computed<'a>(&'a self, input: &Input<'a>) -> Evaluated<'a, Option<Value<'a>>> {
        match self {
            Self::Call(scalar, operands) => call(*scalar, operands, input),
            Self::Coalesce(all) => {
                let mut values = all.iter().map(|it| it.value(input));
                values.find(|it| !matches!(it, Ok(Value::Null))).transpose()
            }
            Self::Case(all) => {
                let (branches, otherwise) = all.as_chunks::<2>();
                for [when, then] in branches {
                    if when.holds(input).is_true()? {
                        return then.value(input).map(Some);
                    }
                }
                otherwise.first().map(|it| it.value(input)).transpose()
            }
            _ => Ok(self.holds(input).value()?.map(Value::Boolean)),
        }
    }

    /// The value for an operation that reads all of its text. `NULL` if the input allows no more of that.
    fn charged_value<'a>(&'a self, input: &Input<'a>) -> Evaluated<'a, Value<'a>> {
        let value = self.value(input)?;
        input.text_bytes_left.update(|left| left.saturating_sub(value.text_len()));
        Ok(if input.text_bytes_left.get() > 0 { value } else { Value::Null })
    }

    pub fn holds<'a>(&'a self, input: &Input<'a>) -> Truth<'a> {
        match self {
            Self::And(all) => Truth::all(all.iter().map(|it| it.holds(input))),
            Self::Or(all) => Truth::any(all.iter().map(|it| it.holds(input))),
            Self::Not(condition) => condition.holds(input).negated(),
            _ => Truth::of(self.predicate(input)),
        }
    }

    /// `None`: unknown. A number is true unless it is 0.
    fn predicate<'a>(&'a self, input: &Input<'a>) -> Evaluated<'a, Option<bool>> {
        match self {
            Self::Compare(comparison, pair) => {
                let (left, right) = (pair[0].value(input)?, pair[1].value(input)?);
                // An error names the side that is no constant.
                let outcome = match &pair[0] {
                    Self::Constant(_) => {
                        input.compare(&pair[1], &right, &left)?.map(Ordering::reverse)
                    }
                    _ => input.compare(&pair[0], &left, &right)?,
                };
                Ok(outcome.map(|it| comparison.accepts(it)))
            }
            Self::IsSame(pair) => {
                Ok(pair[0].value(input)?.compare(&pair[1].value(input)?).map(Ordering::is_eq))
            }
            Self::In(operand, values) => is_among(operand, values, input),
            Self::InArray(pair) => is_element(&pair[0], &pair[1], input),
            Self::IsNull(operand) => Ok(Some(matches!(operand.value(input)?, Value::Null))),
            Self::Like(operand, pattern) => match operand.charged_value(input)? {
                Value::String(text) => Ok(Some(pattern.matches(&text))),
                other => input.wrong_type(operand, &other, "text"),
            },
            _ => match self.value(input)? {
                Value::Boolean(holds) => Ok(Some(holds)),
                Value::Number(number) => Ok(Some(number.compare(Number::Integer(0)).is_ne())),
                other => input.wrong_type(self, &other, "boolean"),
            },
        }
    }

    /// Appends the cell of a result. The numbers of a field stay as they are stored.
    pub fn write_json<'a>(&'a self, input: &Input<'a>, out: &mut Vec<u8>) -> Evaluated<'a, ()> {
        match self.source() {
            Some(Source::Field(field)) if !input.fields.text(field).is_empty() => {
                json::write_compact(input.fields.text(field), out);
            }
            _ => self.value(input)?.write_json(out),
        }
        Ok(())
    }
}

fn call<'a>(
    scalar: Scalar,
    operands: &'a [Expression],
    input: &Input<'a>,
) -> Evaluated<'a, Option<Value<'a>>> {
    let mut values = [const { Value::Null }; OPERANDS_MAX];
    for (value, operand) in values.iter_mut().zip(operands) {
        *value = operand.charged_value(input)?;
    }
    if matches!(scalar, Scalar::Cast(Type::Decimal) | Scalar::TryCast(Type::Decimal))
        && matches!(values[0], Value::Number(_))
        && let Some(Source::Field(field)) = operands[0].source()
    {
        // The double may have lost some of the stored digits.
        values[0] = Value::String(Cow::Borrowed(input.fields.text(field)));
    }
    match scalar.apply(&values[..operands.len()], input.dialect) {
        Ok(result) => Ok(result),
        Err((at, problem)) => input.misfit(&operands[at], problem),
    }
}

/// Like `=` with each of the sorted values, joined by `OR`. A list of several types fits each of them.
fn is_among<'a>(
    operand: &'a Expression,
    sorted: &[Value<'static>],
    input: &Input<'a>,
) -> Evaluated<'a, Option<bool>> {
    let value = operand.value(input)?;
    let (Some(first), Some(last)) = (sorted.first(), sorted.last()) else { return Ok(Some(false)) };
    if let Ok(at) = sorted.binary_search_by(|listed| listed.order(&value)) {
        return Ok(value.compare(&sorted[at]).map(Ordering::is_eq));
    }
    if input.dialect == Dialect::Fifth {
        return Ok(value.compare(first).and(value.compare(last)).map(|_| false));
    }
    if sorted.binary_search_by_key(&value.type_tag(), Value::type_tag).is_ok() {
        return Ok((!matches!(first, Value::Null)).then_some(false));
    }
    input.compare(operand, &value, last).map(|_| None)
}

/// The same as `=` with each element, joined by `OR`.
fn is_element<'a>(
    sought: &'a Expression,
    array: &'a Expression,
    input: &Input<'a>,
) -> Evaluated<'a, Option<bool>> {
    let (value, all) = (sought.value(input)?, array.charged_value(input)?);
    let elements = if let Value::Composite(text) = &all { json::elements(text) } else { None };
    let Some(elements) = elements else { return input.wrong_type(array, &all, "array") };
    let are_equal = elements.map(Value::from_json).map(|element| {
        let problem = Problem::Element { found: element.type_name(), other: value.type_name() };
        let outcome = input.compare(array, &element, &value).map_err(|it| Misfit { problem, ..it });
        Truth::of(outcome.map(|it| it.map(Ordering::is_eq)))
    });
    Truth::any(are_equal).value()
}
