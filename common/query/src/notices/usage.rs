//! Finds the places in a query that need a field or a computed value to have certain types.

use crate::aggregate::Function;
use crate::expression::{Expression, Origins, Source};
use crate::query::{Query, Shape};
use crate::scalar::Scalar;
use crate::sql::{StaticType, static_type};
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

impl Usage {
    /// The types of which the value needs one. No types: the text of the query does not tell.
    pub const fn wanted(self) -> Types {
        match self {
            Self::Compared(wanted) | Self::ComparedWithResult(wanted) => wanted,
            Self::Computed => Types::NUMBER,
            Self::ReadAsText => Types::TEXT.with(Types::NUMBER),
            Self::Searched => Types::ARRAY,
            Self::ComparedWithField(_) | Self::Ordered => Types::NONE,
        }
    }
}

/// A value that is no field, and cannot have a type that its place needs.
#[derive(Clone, Copy, Debug)]
pub struct Mismatch {
    pub name: &'static str,
    pub types: Types,
    pub wanted: Types,
}

#[derive(Debug, Default)]
pub struct Usages {
    /// Each with the position of its field.
    of_fields: Vec<(usize, Usage)>,
    pub first_mismatch: Option<Mismatch>,
    /// The fields that occur outside of `CAST` and `IS NULL`, where their types matter.
    pub unconverted: Origins,
}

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
        self.of_fields.iter().filter(move |(used, _)| *used == field).map(|(_, usage)| *usage)
    }

    fn add(&mut self, query: &Query, operand: &Expression, usage: Usage) {
        self.of_fields.extend(field_of(query, operand).map(|field| (field, usage)));
        let (types, wanted) = (known_types(query, operand), usage.wanted());
        let is_wrong = types != Types::NONE && wanted != Types::NONE && !types.has_any(wanted);
        // The notice of a comparison with a constant names the other side.
        let is_compared_constant =
            matches!(operand, Expression::Constant(_)) && usage != Usage::Computed;
        if is_wrong && !is_compared_constant && self.first_mismatch.is_none() {
            self.first_mismatch = Some(Mismatch { name: name_of(query, operand), types, wanted });
        }
    }

    fn visit(&mut self, query: &Query, expression: &Expression) {
        self.unconverted = self.unconverted.with(unconverted_fields(expression));
        self.visit_operands(query, expression);
    }

    fn visit_operands(&mut self, query: &Query, expression: &Expression) {
        let operands = expression.operands();
        for (position, operand) in operands.iter().enumerate() {
            self.visit_operands(query, operand);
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

fn unconverted_fields(expression: &Expression) -> Origins {
    match expression {
        Expression::Source(Source::Field(field)) => Origins::of_field(*field),
        // The parser also casts conditions, whose operands stay as they are.
        Expression::Call(Scalar::Cast(_), operands)
            if static_type(&operands[0]) != Some(StaticType::Condition) =>
        {
            Origins::NONE
        }
        Expression::IsNull(operand) if operand.source().is_some() => Origins::NONE,
        _ => {
            expression.operands().iter().map(unconverted_fields).fold(Origins::NONE, Origins::with)
        }
    }
}

/// The expression of rows from which an item of `GROUP BY`, `min` or `max` has its values; otherwise the same one.
fn origin<'q>(query: &'q Query, expression: &'q Expression) -> &'q Expression {
    let (Expression::Slot(slot), Shape::Groups { by, aggregates, .. }) = (expression, &query.shape)
    else {
        return expression;
    };
    match aggregates.get(*slot) {
        Some(it) if matches!(it.function, Function::Min | Function::Max) => &it.of,
        Some(_) => expression,
        None => &by[*slot - aggregates.len()],
    }
}

/// The position of the field whose values an expression has.
fn field_of(query: &Query, expression: &Expression) -> Option<usize> {
    match origin(query, expression) {
        Expression::Source(Source::Field(field)) => Some(*field),
        Expression::Coalesce(operands) => field_of(query, operands.first()?),
        case @ Expression::Case(_) if case.alternatives().count() == 1 => {
            field_of(query, case.alternatives().next()?)
        }
        _ => None,
    }
}

/// The types that an expression can have besides `NULL`. No types: they depend on a field.
fn known_types(query: &Query, expression: &Expression) -> Types {
    let values = match origin(query, expression) {
        choice @ (Expression::Coalesce(_) | Expression::Case(_)) => choice.alternatives(),
        Expression::Constant(value) => return Types::comparable_with(value),
        Expression::Source(Source::Field(_)) => return Types::NONE,
        Expression::Source(Source::Key) => return Types::TEXT,
        Expression::Call(scalar, _) if scalar.returns_text() => return Types::TEXT,
        Expression::Source(Source::Version) | Expression::Call(..) | Expression::Slot(_) => {
            return Types::NUMBER;
        }
        _ => return Types::BOOLEAN,
    };
    let mut types = values.map(|it| known_types(query, it));
    types
        .try_fold(Types::NONE, |all, it| (it != Types::NONE).then(|| all.with(it)))
        .unwrap_or_default()
}

fn name_of(query: &Query, expression: &Expression) -> &'static str {
    match origin(query, expression) {
        Expression::Source(Source::Key) => "`_key`",
        Expression::Source(Source::Version) => "`_version`",
        Expression::Constant(_) => "a constant or parameter",
        Expression::Slot(_) => "the result of an aggregate",
        Expression::Call(Scalar::Cast(_), _) => "the result of CAST",
        Expression::Call(Scalar::Substr, _) => "the result of substr()",
        _ => "a computed value",
    }
}

fn compared_with(query: &Query, other: &Expression) -> Usage {
    match (other, field_of(query, other)) {
        (Expression::Constant(value), _) => Usage::Compared(Types::comparable_with(value)),
        (_, Some(field)) => Usage::ComparedWithField(field),
        (_, None) => Usage::ComparedWithResult(known_types(query, other)),
    }
}
