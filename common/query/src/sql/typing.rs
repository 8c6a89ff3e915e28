//! Builds expressions from their operands, with the conversions that the text of a query decides.
//!
//! As in SQLite, a condition counts as 1 or 0 where a number is needed, and a computed number as true unless it is 0.
//! Fields are never converted.

use crate::expression::{Comparison, Expression, Input};
use crate::number::Number;
use crate::scalar::{Scalar, Type};
use crate::value::Value;

pub const ZERO: Expression = Expression::Constant(Value::Number(Number::Integer(0)));

/// The type that an expression has in every row in which it is not `NULL`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StaticType {
    Condition,
    Number,
    Text,
}

/// `None` if the type depends on the row, and for `NULL`, `TRUE` and `FALSE`, which are not converted either.
pub fn static_type(expression: &Expression) -> Option<StaticType> {
    match expression {
        Expression::Call(scalar, _) if scalar.returns_text() => Some(StaticType::Text),
        Expression::Constant(Value::String(_)) => Some(StaticType::Text),
        Expression::Call(..) | Expression::Constant(Value::Number(_)) => Some(StaticType::Number),
        Expression::Source(_)
        | Expression::Constant(_)
        | Expression::Slot(_)
        | Expression::Coalesce(_)
        | Expression::Case(_) => None,
        _ => Some(StaticType::Condition),
    }
}

/// True if the expression, or each result of `CASE` and `coalesce`, has this type or is `NULL`.
fn is_always(expression: &Expression, wanted: StaticType) -> bool {
    match expression {
        Expression::Constant(Value::Null) => true,
        Expression::Coalesce(all) => all.iter().all(|it| is_always(it, wanted)),
        Expression::Case(all) => all.chunks(2).all(|it| is_always(&it[it.len() - 1], wanted)),
        _ => static_type(expression) == Some(wanted),
    }
}

/// The unchanged result of `min` or `max`, in a form that has the static type of their operand.
pub fn typed_extreme(result: Expression, operand: &Expression) -> Expression {
    if is_always(operand, StaticType::Condition) {
        compare(result, Comparison::EQUAL, Expression::Constant(Value::Boolean(true)))
    } else if is_always(operand, StaticType::Number) {
        call(Scalar::Cast(Type::Numeric), vec![result])
    } else {
        result
    }
}

/// Makes 1 or 0 of a condition, also where it is a result of `CASE` or `coalesce`.
pub fn as_number(mut expression: Expression) -> Expression {
    let is_case = match expression {
        Expression::Case(_) => true,
        Expression::Coalesce(_) => false,
        _ if static_type(&expression) == Some(StaticType::Condition) => {
            return Expression::Call(Scalar::Cast(Type::Integer), vec![expression]);
        }
        _ => return expression,
    };
    let count = expression.operands().len();
    for (at, operand) in expression.operands_mut().iter_mut().enumerate() {
        if !is_case || at % 2 == 1 || at + 1 == count {
            *operand = as_number(std::mem::replace(operand, ZERO));
        }
    }
    expression
}

/// A field alone means `= TRUE`, and in this form an index can serve it.
pub fn as_condition(expression: Expression) -> Expression {
    if expression.source().is_none() {
        return expression;
    }
    compare(expression, Comparison::EQUAL, Expression::Constant(Value::Boolean(true)))
}

pub fn compare(left: Expression, comparison: Comparison, right: Expression) -> Expression {
    let pair = [left, right];
    let has_number = pair.iter().any(|it| static_type(it) == Some(StaticType::Number));
    Expression::Compare(comparison, Box::new(if has_number { pair.map(as_number) } else { pair }))
}

pub fn call(scalar: Scalar, operands: Vec<Expression>) -> Expression {
    folded(Expression::Call(scalar, operands.into_iter().map(as_number).collect()))
}

/// Evaluates an expression of constants, so that it can be a pattern, a limit, or a bound in an index.
pub fn folded(expression: Expression) -> Expression {
    if !expression.operands().iter().all(|it| matches!(it, Expression::Constant(_))) {
        return expression;
    }
    Expression::Constant(expression.value(&Input::of_group(&[], usize::MAX)).into_owned())
}
