//! Finds the places in a query that need a field to have certain types.

use crate::aggregate::Function;
use crate::expression::{Expression, Source};
use crate::query::{Query, Shape};
use crate::scalar::Scalar;
use crate::types::Types;

/// What a query does with a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// With a constant of one of these types.
    Compared(Types),
    /// With the field at this position.
    ComparedWithField(usize),
    /// With `_key`, `_version` or the result of a function, which has one of these types. No types: they are unknown.
    ComparedWithResult(Types),
    /// In arithmetic or a sum.
    Computed,
    /// By a function on text.
    ReadAsText,
    /// As an array.
    Searched,
    /// In `ORDER BY`, `min`, `max`, or a comparison such as `<`.
    Ordered,
}

/// The usages, each with the position of its field.
#[derive(Debug, Default)]
pub struct Usages(Vec<(usize, Usage)>);

impl Usages {
    pub fn new(query: &Query) -> Self {
        let mut usages = Self::default();
        usages.visit(query, &query.filter);
        let (Shape::Rows { cells, order } | Shape::Groups { cells, order, .. }) = &query.shape;
        for cell in cells {
            usages.visit(query, cell);
        }
        for sort in order {
            usages.visit(query, &sort.by);
            usages.add(query, &sort.by, Usage::Ordered);
        }
        let Shape::Groups { by, aggregates, having, .. } = &query.shape else { return usages };
        for expression in by.iter().chain([having]) {
            usages.visit(query, expression);
        }
        for aggregate in aggregates {
            usages.visit(query, &aggregate.of);
            match aggregate.function {
                Function::Count => {}
                Function::Sum | Function::Average => {
                    usages.add(query, &aggregate.of, Usage::Computed)
                }
                Function::Min | Function::Max => usages.add(query, &aggregate.of, Usage::Ordered),
            }
        }
        usages
    }

    pub fn of(&self, field: usize) -> impl Iterator<Item = Usage> {
        self.0.iter().filter(move |(used, _)| *used == field).map(|(_, usage)| *usage)
    }

    fn add(&mut self, query: &Query, operand: &Expression, usage: Usage) {
        self.0.extend(field_of(query, operand).map(|field| (field, usage)));
    }

    fn visit(&mut self, query: &Query, expression: &Expression) {
        let operands = expression.operands();
        for (position, operand) in operands.iter().enumerate() {
            self.visit(query, operand);
            let usage = match expression {
                Expression::Compare(..) => compared_with(query, &operands[1 - position]),
                Expression::In(_, values) => Usage::Compared(
                    values.iter().map(Types::comparable_with).fold(Types::NONE, Types::with),
                ),
                Expression::Like(..) => Usage::Compared(Types::TEXT),
                Expression::InArray(_) if position == 0 => Usage::ComparedWithResult(Types::NONE),
                Expression::InArray(_) => Usage::Searched,
                Expression::Call(Scalar::Arithmetic(_) | Scalar::Abs | Scalar::Round, _) => {
                    Usage::Computed
                }
                Expression::Call(Scalar::Lower | Scalar::Upper | Scalar::Substr, _) => {
                    Usage::ReadAsText
                }
                _ => continue,
            };
            self.add(query, operand, usage);
            if matches!(expression, Expression::Compare(it, _) if it.less != it.greater) {
                self.add(query, operand, Usage::Ordered);
            }
        }
    }
}

/// The position of the field whose values an expression has.
fn field_of(query: &Query, expression: &Expression) -> Option<usize> {
    match (expression, &query.shape) {
        (Expression::Source(Source::Field(field)), _) => Some(*field),
        (Expression::Coalesce(operands), _) => field_of(query, operands.first()?),
        (Expression::Slot(slot), Shape::Groups { by, aggregates, .. }) => {
            field_of(query, by.get(slot.checked_sub(aggregates.len())?)?)
        }
        _ => None,
    }
}

fn compared_with(query: &Query, other: &Expression) -> Usage {
    match other {
        Expression::Constant(value) => Usage::Compared(Types::comparable_with(value)),
        Expression::Source(Source::Key) => Usage::ComparedWithResult(Types::TEXT),
        Expression::Call(scalar, _) if scalar.returns_text() => {
            Usage::ComparedWithResult(Types::TEXT)
        }
        Expression::Source(Source::Version) | Expression::Call(..) => {
            Usage::ComparedWithResult(Types::NUMBER)
        }
        _ => field_of(query, other)
            .map_or(Usage::ComparedWithResult(Types::NONE), Usage::ComparedWithField),
    }
}
