//! Expressions, and their evaluation. Conditions are those with the values `TRUE`, `FALSE` and `NULL`, which is the
//! unknown of SQL's three-valued logic.

use crate::fields::{Fields, Row};
use crate::json;
use crate::like::Pattern;
use crate::limits::FIELDS_MAX;
use crate::number::Number;
use crate::scalar::{OPERANDS_MAX, Scalar};
use crate::value::Value;
use std::borrow::Cow;
use std::cell::Cell;
use std::cmp::Ordering;
use std::slice;

/// Something that each row has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Key,
    Version,
    /// By its position in the fields of the query.
    Field(usize),
}

/// A set of the fields from which a value can come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origins(u128);

impl Origins {
    pub const NONE: Self = Self(0);
    /// `_key`, `_version` or a constant.
    pub const OTHER: Self = Self(1 << FIELDS_MAX);

    pub const fn of_field(field: usize) -> Self {
        Self(1 << field)
    }

    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub const fn has_any(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// A row or a group as an expression sees it.
pub struct Input<'a> {
    pub key: &'a [u8],
    pub version: u64,
    pub fields: Row<'a>,
    /// The values of [`Expression::Slot`].
    pub slots: &'a [Value<'a>],
    /// The text that functions and patterns may still read. At 0, the results of expressions are invalid.
    pub text_bytes_left: Cell<usize>,
    /// For each of `slots`; may be empty.
    pub slot_origins: &'a [Origins],
    /// The origins of the texts of which a `CAST` has dropped characters.
    pub cut: Cell<Origins>,
}

impl<'a> Input<'a> {
    pub fn of_group(slots: &'a [Value<'a>], text_bytes_left: usize) -> Self {
        Self {
            key: &[],
            version: 0,
            fields: Fields::default().extract(&[]),
            slots,
            text_bytes_left: Cell::new(text_bytes_left),
            slot_origins: &[],
            cut: Cell::default(),
        }
    }

    pub fn value(&self, source: Source) -> Value<'a> {
        match source {
            Source::Key => Value::String(Cow::Borrowed(self.key)),
            Source::Version => Value::Number(Number::Integer(self.version.into())),
            Source::Field(field) => self.fields.value(field),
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
pub enum Expression {
    Source(Source),
    Constant(Value<'static>),
    /// By its position among the values of a group: those of its aggregates, and then those of `GROUP BY`.
    Slot(usize),
    Call(Scalar, Vec<Self>),
    Coalesce(Vec<Self>),
    /// Each condition followed by its result, and last the result of `ELSE`.
    Case(Vec<Self>),
    /// Flat, so a long chain is not deep. True if it is empty.
    And(Vec<Self>),
    Or(Vec<Self>),
    Not(Box<Self>),
    Compare(Comparison, Box<[Self; 2]>),
    /// The values are sorted by [`Value::order`].
    In(Box<Self>, Vec<Value<'static>>),
    /// A value, and the array in which it is sought.
    InArray(Box<[Self; 2]>),
    IsNull(Box<Self>),
    Like(Box<Self>, Pattern),
}

impl Expression {
    /// The condition of a clause that is left out.
    pub const ALWAYS: Self = Self::And(Vec::new());

    pub const fn source(&self) -> Option<Source> {
        if let Self::Source(source) = self { Some(*source) } else { None }
    }

    pub fn operands(&self) -> &[Self] {
        match self {
            Self::Source(_) | Self::Constant(_) | Self::Slot(_) => &[],
            Self::Call(_, all)
            | Self::Coalesce(all)
            | Self::Case(all)
            | Self::And(all)
            | Self::Or(all) => all,
            Self::Compare(_, pair) | Self::InArray(pair) => &pair[..],
            Self::Not(one) | Self::In(one, _) | Self::IsNull(one) | Self::Like(one, _) => {
                slice::from_ref(&**one)
            }
        }
    }

    pub fn operands_mut(&mut self) -> &mut [Self] {
        match self {
            Self::Source(_) | Self::Constant(_) | Self::Slot(_) => &mut [],
            Self::Call(_, all)
            | Self::Coalesce(all)
            | Self::Case(all)
            | Self::And(all)
            | Self::Or(all) => all,
            Self::Compare(_, pair) | Self::InArray(pair) => &mut pair[..],
            Self::Not(one) | Self::In(one, _) | Self::IsNull(one) | Self::Like(one, _) => {
                slice::from_mut(&mut **one)
            }
        }
    }

    /// The operands that can become the value of `CASE` or `coalesce`, except for `NULL`.
    pub fn alternatives(&self) -> impl Iterator<Item = &Self> {
        let (all, step) = match self {
            Self::Coalesce(all) => (&all[..], 1),
            Self::Case(all) => (&all[..], 2),
            _ => (&[][..], 1),
        };
        let results = all.chunks(step).filter_map(<[Self]>::last);
        results.filter(|it| !matches!(it, Self::Constant(Value::Null)))
    }

    /// The fields from which the text of this expression can come.
    pub fn origins(&self, slots: &[Origins]) -> Origins {
        match self {
            Self::Source(Source::Field(field)) => Origins::of_field(*field),
            Self::Slot(slot) => slots.get(*slot).copied().unwrap_or(Origins::OTHER),
            Self::Call(_, operands) => operands[0].origins(slots),
            Self::Coalesce(_) | Self::Case(_) => {
                let computed = self.alternatives().filter(|it| !matches!(it, Self::Constant(_)));
                computed.map(|it| it.origins(slots)).reduce(Origins::with).unwrap_or(Origins::OTHER)
            }
            _ => Origins::OTHER,
        }
    }

    #[inline]
    pub fn value<'a>(&'a self, input: &Input<'a>) -> Value<'a> {
        match self {
            Self::Source(source) => input.value(*source),
            Self::Constant(value) => value.borrowed(),
            Self::Slot(slot) => input.slots[*slot].borrowed(),
            _ => self.computed(input).unwrap_or(Value::Null),
        }
    }

    fn computed<'a>(&'a self, input: &Input<'a>) -> Option<Value<'a>> {
        match self {
            Self::Call(scalar, operands) => {
                let mut values = [const { Value::Null }; OPERANDS_MAX];
                for (value, operand) in values.iter_mut().zip(operands) {
                    *value = operand.charged_value(input)?;
                }
                if scalar.drops_characters(&values[0]) {
                    input.cut.update(|cut| cut.with(self.origins(input.slot_origins)));
                }
                scalar.apply(&values[..operands.len()])
            }
            Self::Coalesce(all) => {
                all.iter().map(|it| it.value(input)).find(|it| !matches!(it, Value::Null))
            }
            Self::Case(all) => {
                let (branches, otherwise) = all.as_chunks::<2>();
                let chosen = branches.iter().find(|[when, _]| when.holds(input) == Some(true));
                Some(chosen.map(|[_, then]| then).or(otherwise.first())?.value(input))
            }
            _ => self.holds(input).map(Value::Boolean),
        }
    }

    /// The value for an operation that reads all of its text. `None` if the input allows no more of that.
    fn charged_value<'a>(&'a self, input: &Input<'a>) -> Option<Value<'a>> {
        let value = self.value(input);
        input.text_bytes_left.update(|left| left.saturating_sub(value.text_len()));
        (input.text_bytes_left.get() > 0).then_some(value)
    }

    /// `None`: unknown. A number is true unless it is 0.
    pub fn holds(&self, input: &Input<'_>) -> Option<bool> {
        match self {
            Self::And(all) => decide(all.iter().map(|it| it.holds(input)), false),
            Self::Or(all) => decide(all.iter().map(|it| it.holds(input)), true),
            Self::Not(condition) => condition.holds(input).map(|holds| !holds),
            Self::Compare(comparison, pair) => {
                pair[0].value(input).compare(&pair[1].value(input)).map(|it| comparison.accepts(it))
            }
            Self::In(operand, values) => is_among(&operand.value(input), values),
            Self::InArray(pair) => {
                is_element(&pair[0].value(input), &pair[1].charged_value(input)?)
            }
            Self::IsNull(operand) => Some(matches!(operand.value(input), Value::Null)),
            Self::Like(operand, pattern) => match operand.charged_value(input)? {
                Value::String(text) => Some(pattern.matches(&text)),
                _ => None,
            },
            Self::Source(_)
            | Self::Constant(_)
            | Self::Slot(_)
            | Self::Call(..)
            | Self::Coalesce(_)
            | Self::Case(_) => match self.value(input) {
                Value::Boolean(holds) => Some(holds),
                Value::Number(number) => Some(number.compare(Number::Integer(0)).is_ne()),
                _ => None,
            },
        }
    }

    /// Appends the cell of a result. The numbers of a field stay as they are stored.
    pub fn write_json(&self, input: &Input<'_>, out: &mut Vec<u8>) {
        match self.source() {
            Some(Source::Field(field)) if !input.fields.text(field).is_empty() => {
                json::write_compact(input.fields.text(field), out);
            }
            _ => self.value(input).write_json(out),
        }
    }
}

/// Evaluates `AND`, which one false condition decides, or `OR`, which a true one does.
fn decide(conditions: impl Iterator<Item = Option<bool>>, decisive: bool) -> Option<bool> {
    let mut outcome = Some(!decisive);
    for condition in conditions {
        match condition {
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

/// The same as `=` with each element, joined by `OR`. Unknown for what is no array.
fn is_element(value: &Value<'_>, array: &Value<'_>) -> Option<bool> {
    let Value::Composite(text) = array else { return None };
    let elements = json::elements(text)?.map(Value::from_json);
    decide(elements.map(|element| value.compare(&element).map(Ordering::is_eq)), true)
}
