//! The condition of `WHERE`, and its evaluation in the three-valued logic of SQL.

use crate::fields::Row;
use crate::json;
use crate::like::Pattern;
use crate::number::Number;
use crate::value::Value;
use std::borrow::Cow;
use std::cmp::Ordering;

/// Something that each row has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Key,
    Version,
    /// By its position in the fields of the query.
    Field(usize),
}

/// A row as a query sees it.
pub struct Input<'a> {
    pub key: &'a [u8],
    pub version: u64,
    pub fields: Row<'a>,
}

impl<'a> Input<'a> {
    pub fn value(&self, source: Source) -> Value<'a> {
        match source {
            Source::Key => Value::String(Cow::Borrowed(self.key)),
            Source::Version => Value::Number(Number::Integer(self.version.into())),
            Source::Field(field) => self.fields.value(field),
        }
    }

    /// Appends the cell of a result. Numbers stay as they are stored.
    pub fn write_json(&self, source: Source, out: &mut Vec<u8>) {
        match source {
            Source::Field(field) if !self.fields.text(field).is_empty() => {
                json::write_compact(self.fields.text(field), out);
            }
            _ => self.value(source).write_json(out),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Operand {
    Source(Source),
    Constant(Value<'static>),
}

impl Operand {
    fn value<'a>(&'a self, input: &Input<'a>) -> Value<'a> {
        match self {
            Self::Source(source) => input.value(*source),
            Self::Constant(value) => value.borrowed(),
        }
    }
}

/// The outcomes for which a comparison is true: `<=` is `less` and `equal`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Comparison {
    pub less: bool,
    pub equal: bool,
    pub greater: bool,
}

impl Comparison {
    pub const EQUAL: Self = Self { less: false, equal: true, greater: false };
    pub const AT_LEAST: Self = Self { less: false, equal: true, greater: true };
    pub const AT_MOST: Self = Self::AT_LEAST.mirrored();

    /// The comparison with its operands exchanged.
    pub const fn mirrored(self) -> Self {
        Self { less: self.greater, equal: self.equal, greater: self.less }
    }

    const fn accepts(self, outcome: Ordering) -> bool {
        match outcome {
            Ordering::Less => self.less,
            Ordering::Equal => self.equal,
            Ordering::Greater => self.greater,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Filter {
    /// Flat, so a long chain is not deep. True if it is empty.
    And(Vec<Self>),
    Or(Vec<Self>),
    Not(Box<Self>),
    Compare(Operand, Comparison, Operand),
    /// The values are sorted by [`Value::order`].
    In(Operand, Vec<Value<'static>>),
    IsNull(Operand),
    Like(Operand, Pattern),
}

impl Filter {
    /// `None`: unknown.
    pub fn evaluate(&self, input: &Input<'_>) -> Option<bool> {
        match self {
            Self::And(filters) => decide(filters, false, input),
            Self::Or(filters) => decide(filters, true, input),
            Self::Not(filter) => filter.evaluate(input).map(|holds| !holds),
            Self::Compare(left, comparison, right) => {
                left.value(input).compare(&right.value(input)).map(|it| comparison.accepts(it))
            }
            Self::In(operand, values) => is_among(&operand.value(input), values),
            Self::IsNull(operand) => Some(matches!(operand.value(input), Value::Null)),
            Self::Like(operand, pattern) => match operand.value(input) {
                Value::String(text) => Some(pattern.matches(&text)),
                _ => None,
            },
        }
    }
}

/// Evaluates `AND`, which one false filter decides, or `OR`, which a true one does.
fn decide(filters: &[Filter], decisive: bool, input: &Input<'_>) -> Option<bool> {
    let mut outcome = Some(!decisive);
    for filter in filters {
        match filter.evaluate(input) {
            Some(holds) if holds == decisive => return Some(decisive),
            Some(_) => {}
            None => outcome = None,
        }
    }
    outcome
}

/// The same as `=` with each of the sorted values, joined by `OR`.
fn is_among(value: &Value<'_>, sorted: &[Value<'static>]) -> Option<bool> {
    let (Some(first), Some(last)) = (sorted.first(), sorted.last()) else { return Some(false) };
    match sorted.binary_search_by(|listed| listed.order(value)) {
        Ok(at) => value.compare(&sorted[at]).map(Ordering::is_eq),
        Err(_) => value.compare(first).and(value.compare(last)).map(|_| false),
    }
}
