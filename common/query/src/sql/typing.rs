//! Builds expressions from their operands, with the conversions that the text of a query decides.
//!
//! As in SQLite, a condition counts as 1 or 0 where a number is needed, and a computed number as true unless it is 0.
//! Fields are never converted. `DECIMAL` is a type of expressions, not of values: it chooses how they are computed.

use crate::cast::Type;
use crate::dialect::Dialect;
use crate::evaluation::Input;
use crate::expression::{Comparison, Expression};
use crate::number::Number;
use crate::problem::Problem;
use crate::scalar::Scalar;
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

/// True for a `CAST` to `DECIMAL`, and for the numbers that are computed from one.
pub fn is_decimal(expression: &Expression) -> bool {
    match expression {
        Expression::Call(
            Scalar::Cast(Type::Decimal) | Scalar::TryCast(Type::Decimal) | Scalar::Decimal(_),
            _,
        ) => true,
        Expression::Call(Scalar::Abs | Scalar::Round, operands) => is_decimal(&operands[0]),
        _ => expression.alternatives().any(is_decimal),
    }
}

/// The same number with the type `DECIMAL`.
pub fn as_decimal(number: Expression) -> Expression {
    Expression::Call(Scalar::Cast(Type::Decimal), vec![number])
}

/// The value of a constant, also of one with the type `DECIMAL`.
pub fn constant(expression: &Expression) -> Option<&Value<'static>> {
    match expression {
        Expression::Constant(value) => Some(value),
        Expression::Call(Scalar::Cast(Type::Decimal), operands) => constant(&operands[0]),
        _ => None,
    }
}

/// For a comparison, to which `DECIMAL` means nothing: a plain constant can be a bound in an index.
pub fn plain(expression: Expression) -> Expression {
    match expression {
        Expression::Call(..) => {
            constant(&expression).cloned().map_or(expression, Expression::Constant)
        }
        _ => expression,
    }
}

/// The unchanged result of `min` or `max`, in a form that has the static type of their operand.
pub fn typed_extreme(result: Expression, operand: &Expression) -> Expression {
    if is_always(operand, StaticType::Condition) {
        compare(result, Comparison::EQUAL, Expression::Constant(Value::Boolean(true)))
    } else if is_always(operand, StaticType::Number) {
        let target = if is_decimal(operand) { Type::Decimal } else { Type::Numeric };
        call(Scalar::Cast(target), vec![result])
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
    let pair = [left, right].map(plain);
    let has_number = pair.iter().any(|it| static_type(it) == Some(StaticType::Number));
    Expression::Compare(comparison, Box::new(if has_number { pair.map(as_number) } else { pair }))
}

pub fn call(scalar: Scalar, operands: Vec<Expression>) -> Expression {
    let scalar = match scalar {
        Scalar::Arithmetic(operator) if operands.iter().any(is_decimal) => {
            Scalar::Decimal(operator)
        }
        _ => scalar,
    };
    Expression::Call(scalar, operands.into_iter().map(as_number).collect())
}

/// Evaluates an expression of constants, so that it can be a pattern, a limit, or a bound in an index.
pub fn folded(expression: Expression, dialect: Dialect) -> Result<Expression, Problem> {
    if !expression.operands().iter().all(|it| constant(it).is_some()) {
        return Ok(expression);
    }
    let input = Input::of_group(&[], usize::MAX, dialect);
    let value = expression.value(&input).map_err(|misfit| misfit.problem)?.into_owned();
    let keeps_type = matches!(value, Value::Number(_)) && is_decimal(&expression);
    let folded = Expression::Constant(value);
    Ok(if keeps_type { as_decimal(folded) } else { folded })
}
