//! The operators that make conditions, from the weakest: `OR`, `AND`, `NOT`, and the comparisons.

use super::lexer::{Kind, Token};
use super::parameters::Parameter;
use super::parser::{Item, Parsed, Parser};
use super::typing::{self, StaticType, as_condition, as_number, compare, plain, static_type};
use super::unsupported;
use crate::aggregate::{Aggregate, Function};
use crate::dialect::Dialect;
use crate::expression::{Comparison, Expression, Source};
use crate::like::Pattern;
use crate::scalar::Scalar;
use crate::time::has_result_form;
use crate::value::{TYPE_NAMES, Value};
use std::slice;

impl Parser<'_> {
    pub fn expression(&mut self) -> Parsed<Expression> {
        self.chain("OR", Expression::Or, |it| it.chain("AND", Expression::And, Self::negation))
    }

    /// An expression of which only its truth matters.
    pub fn condition(&mut self) -> Parsed<Expression> {
        let item = self.item(Self::expression)?;
        self.checked_condition(item)
    }

    fn checked_condition(&self, item: Item<'_>) -> Parsed<Expression> {
        if static_type(&item.expression) != Some(StaticType::Text) {
            return Ok(as_condition(item.expression));
        }
        Err(match unsupported::refusal(&self.peek()) {
            Some(_) => self.unexpected("a comparison"),
            None => self.error(item.token, "a string is no condition; compare it with another one"),
        })
    }

    /// One operand, or several with the keyword between them.
    fn chain(
        &mut self,
        keyword: &str,
        join: fn(Vec<Expression>) -> Expression,
        operand: fn(&mut Self) -> Parsed<Expression>,
    ) -> Parsed<Expression> {
        let first = self.item(operand)?;
        if !self.peek().is(keyword) {
            return Ok(first.expression);
        }
        let mut all = vec![self.checked_condition(first)?];
        while self.accept(keyword) {
            let next = self.item(operand)?;
            all.push(self.checked_condition(next)?);
        }
        Ok(join(all))
    }

    fn negation(&mut self) -> Parsed<Expression> {
        let first = self.peek();
        if first.is("NOT") {
            return self.nested(|parser| {
                let negated = parser.item(Self::negation)?;
                Ok(Expression::Not(Box::new(parser.checked_condition(negated)?)))
            });
        }
        let left = self.item(Self::operand)?;
        let predicate = self.predicate(left)?;
        self.checked_comparison(first, predicate)
    }

    /// Refuses a comparison with constants that no row could pass.
    pub fn checked_comparison(
        &self,
        first: Token<'_>,
        condition: Expression,
    ) -> Parsed<Expression> {
        match mistake_in(&condition, self.dialect) {
            Some(message) => Err(self.error(first, message)),
            None => self.checked_periods(first, condition),
        }
    }

    /// Refuses a comparison of a result of `date_trunc` with text that is not ordered as its time is.
    pub fn checked_periods(&self, first: Token<'_>, condition: Expression) -> Parsed<Expression> {
        if !has_other_time(&condition, &self.aggregates) {
            return Ok(condition);
        }
        let message = "date_trunc() is compared as text; write the other value like '2026-03-01T00:00:00Z', or pass it to date_trunc() too";
        Err(self.error(first, message))
    }

    /// The condition that begins with this operand, or else the operand.
    fn predicate(&mut self, left: Item<'_>) -> Parsed<Expression> {
        if let Some(comparison) = comparison(self.peek().text) {
            self.advance();
            if comparison == Comparison::EQUAL && self.is_at_call() && self.accept("ANY") {
                self.require("(")?;
                let membership = self.in_array(left.expression)?;
                return self.require(")").map(|()| membership);
            }
            return Ok(compare(left.expression, comparison, self.operand()?));
        }
        let is = self.peek();
        let (has_is, is_negated) = (self.accept("IS"), self.accept("NOT"));
        let condition = if has_is {
            if !self.accept("NULL") {
                return Err(self.error(is, "IS is supported only in IS NULL and IS NOT NULL"));
            }
            Expression::IsNull(Box::new(left.expression))
        } else if self.accept("IN") {
            if self.accept("(") { self.in_list(left)? } else { self.in_array(left.expression)? }
        } else if self.accept("BETWEEN") {
            let low =
                compare(self.count_copy(left.clone())?, Comparison::AT_LEAST, self.operand()?);
            self.require("AND")?;
            let high = compare(left.expression, Comparison::AT_MOST, self.operand()?);
            Expression::And(vec![low, high])
        } else if self.peek().is("LIKE") || self.peek().is("ILIKE") {
            self.like(left.expression)?
        } else if is_negated {
            return Err(self.unexpected("IN, BETWEEN, LIKE or ILIKE"));
        } else {
            left.expression
        };
        Ok(if is_negated { Expression::Not(Box::new(condition)) } else { condition })
    }

    /// After `IN (`. Constants are sought together, and each other item is a comparison.
    fn in_list(&mut self, left: Item<'_>) -> Parsed<Expression> {
        let (mut values, mut others) = (Vec::new(), Vec::new());
        loop {
            let after = self.peek_after(1);
            if self.peek().kind == Kind::Parameter && (after.is(",") || after.is(")")) {
                match self.parameter()? {
                    Parameter::One(value) => values.push(value),
                    Parameter::List(list) => values.extend(list),
                }
            } else {
                match plain(self.operand()?) {
                    Expression::Constant(value) => values.push(value),
                    other => others.push(compare(
                        self.count_copy(left.clone())?,
                        Comparison::EQUAL,
                        other,
                    )),
                }
            }
            if !self.accept(",") {
                break;
            }
        }
        self.require(")")?;
        let listed = among(left.expression, values);
        if others.is_empty() {
            return Ok(listed);
        }
        others.push(listed);
        Ok(Expression::Or(others))
    }

    /// After `= ANY(`, or `IN` without a parenthesis.
    fn in_array(&mut self, left: Expression) -> Parsed<Expression> {
        let token = self.peek();
        if token.kind != Kind::Parameter {
            let array = self.operand()?;
            if static_type(&array).is_none() {
                return Ok(Expression::InArray(Box::new([left, array])));
            }
        } else if let Parameter::List(values) = self.parameter()? {
            return Ok(among(left, values));
        }
        Err(self.error(
            token,
            "expected a field or a parameter with an array; a list is written IN (1, 2)",
        ))
    }

    fn like(&mut self, mut text: Expression) -> Parsed<Expression> {
        let ignores_case = self.advance().is("ILIKE");
        let token = self.peek();
        let pattern = self.string("the pattern")?;
        let mut escape = None;
        if self.accept("ESCAPE") {
            let token = self.peek();
            match self.string("the escape character")?[..] {
                [byte] if byte.is_ascii() => escape = Some(byte),
                _ => return Err(self.error(token, "ESCAPE takes one ASCII character")),
            }
        }
        let mut pattern = Pattern::like(&pattern, escape).map_err(|it| self.error(token, it))?;
        if ignores_case {
            let folded = pattern.map_text(|it| Scalar::Fold.recased(it, self.dialect));
            pattern = folded.map_err(|it| self.error(token, it))?;
            text = self.fold(token, typing::call(Scalar::Fold, vec![text]))?;
        }
        Ok(Expression::Like(Box::new(text), pattern))
    }
}

fn among(left: Expression, mut values: Vec<Value<'static>>) -> Expression {
    values.sort_by(|a, b| a.order(b));
    values.dedup();
    let has_numbers = matches!(values.last(), Some(Value::Number(_)));
    Expression::In(Box::new(if has_numbers { as_number(left) } else { left }), values)
}

/// The operand that a condition compares with constants, and their sorted values.
fn compared_constants(condition: &Expression) -> Option<(&Expression, &[Value<'static>])> {
    match condition {
        Expression::Compare(_, pair) => match &**pair {
            [operand, Expression::Constant(value)] | [Expression::Constant(value), operand] => {
                Some((operand, slice::from_ref(value)))
            }
            _ => None,
        },
        Expression::In(operand, values) => Some((&**operand, &values[..])),
        _ => None,
    }
}

fn has_other_time(condition: &Expression, aggregates: &[Aggregate]) -> bool {
    if matches!(condition, Expression::Not(_) | Expression::And(_) | Expression::Or(_)) {
        return condition.operands().iter().any(|it| has_other_time(it, aggregates));
    }
    let Some((operand, values)) = compared_constants(condition) else { return false };
    is_period(operand, aggregates)
        && values.iter().any(|it| matches!(it, Value::String(text) if !has_result_form(text)))
}

/// True if each value of the expression is a result of `date_trunc`, or `NULL`. Until the query has its shape, every slot
/// is that of an aggregate.
fn is_period(expression: &Expression, aggregates: &[Aggregate]) -> bool {
    match expression {
        Expression::Call(Scalar::DateTrunc(_), _) => true,
        Expression::Slot(slot) => aggregates.get(*slot).is_some_and(|it| {
            matches!(it.function, Function::Min | Function::Max) && is_period(&it.of, aggregates)
        }),
        _ => {
            expression.alternatives().next().is_some()
                && expression.alternatives().all(|it| is_period(it, aggregates))
        }
    }
}

fn mistake_in(condition: &Expression, dialect: Dialect) -> Option<&'static str> {
    if matches!(condition, Expression::Not(_) | Expression::And(_)) {
        return condition.operands().iter().find_map(|it| mistake_in(it, dialect));
    }
    let (operand, values) = compared_constants(condition)?;
    let is_type = |value: &Value<'_>| matches!(value, Value::String(name) if TYPE_NAMES.iter().any(|it| it.0.as_bytes() == &name[..]));
    // Strings are the last of sorted values.
    match (operand, values.last()?) {
        // JSON shows versions as strings elsewhere.
        (Expression::Source(Source::Version), Value::String(_)) => {
            Some("_version is a number, and cannot be compared with a string")
        }
        (Expression::Source(Source::Key), Value::Boolean(_) | Value::Number(_))
            if dialect == Dialect::Sixth =>
        {
            Some("_key is text, and can only be compared with a string")
        }
        (Expression::Call(Scalar::TypeOf, _), _) if !values.iter().all(is_type) => {
            Some("typeof() is 'null', 'boolean', 'number', 'text', 'array' or 'object'")
        }
        _ => None,
    }
}

fn comparison(symbol: &str) -> Option<Comparison> {
    let (less, equal, greater) = match symbol {
        "=" | "==" => (false, true, false),
        "!=" | "<>" => (true, false, true),
        "<" => (true, false, false),
        "<=" => (true, true, false),
        ">" => (false, false, true),
        ">=" => (false, true, true),
        _ => return None,
    };
    Some(Comparison { less, equal, greater })
}
