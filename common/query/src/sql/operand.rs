//! The operands of comparisons: arithmetic on constants, names, calls, `CASE`, and expressions in parentheses.

use super::lexer::Kind;
use super::parser::{Parsed, Parser};
use super::typing::{ZERO, call, compare};
use crate::arithmetic::Operator;
use crate::expression::{Comparison, Expression};
use crate::limits::OPERATORS_MAX;
use crate::scalar::Scalar;
use crate::value::Value;

const SUMS: [(&str, Operator); 2] = [("+", Operator::Add), ("-", Operator::Subtract)];
const PRODUCTS: [(&str, Operator); 3] =
    [("*", Operator::Multiply), ("/", Operator::Divide), ("%", Operator::Remainder)];

impl Parser<'_> {
    pub fn operand(&mut self) -> Parsed<Expression> {
        self.arithmetic(&SUMS, |parser| parser.arithmetic(&PRODUCTS, Self::primary))
    }

    /// An operand that must be a constant string.
    pub fn string(&mut self, what: &str) -> Parsed<Vec<u8>> {
        let token = self.peek();
        match self.operand()? {
            Expression::Constant(Value::String(bytes)) => Ok(bytes.into_owned()),
            Expression::Constant(_) => Err(self.error(token, format!("{what} must be a string"))),
            _ => {
                Err(self.error(token, format!("expected {what} in single quotes, or a parameter")))
            }
        }
    }

    /// Operators of one precedence, from left to right.
    fn arithmetic(
        &mut self,
        operators: &[(&str, Operator)],
        operand: fn(&mut Self) -> Parsed<Expression>,
    ) -> Parsed<Expression> {
        let mut left = operand(self)?;
        while let Some((_, operator)) = operators.iter().find(|(text, _)| self.peek().is(text)) {
            let token = self.advance();
            self.operators += 1;
            if self.operators > OPERATORS_MAX {
                let message = format!("a query has at most {OPERATORS_MAX} arithmetic operators");
                return Err(self.error(token, message));
            }
            let operands = vec![left, operand(self)?];
            left = self.fold(token, call(Scalar::Arithmetic(*operator), operands))?;
        }
        Ok(left)
    }

    fn primary(&mut self) -> Parsed<Expression> {
        let token = self.peek();
        if let Some(value) = self.constant()? {
            Ok(Expression::Constant(value))
        } else if token.is("+") {
            self.nested(Self::primary)
        } else if token.is("-") {
            let operands = vec![ZERO, self.nested(Self::primary)?];
            self.fold(token, call(Scalar::Arithmetic(Operator::Subtract), operands))
        } else if token.is("(") && !self.peek_after(1).is("SELECT") {
            let inner = self.nested(Self::expression)?;
            self.require(")").map(|()| inner)
        } else if token.is("CASE") {
            self.nested(Self::case)
        } else if self.is_at_call() {
            self.nested(|parser| parser.call(token))
        } else if matches!(token.kind, Kind::Word | Kind::Name) {
            self.field_or_alias()
        } else {
            Err(self.unexpected("a field or a value"))
        }
    }

    /// After `CASE`.
    fn case(&mut self) -> Parsed<Expression> {
        let subject =
            if self.peek().is("WHEN") { None } else { Some(self.item(Self::expression)?) };
        let mut parts = Vec::new();
        while parts.is_empty() || self.peek().is("WHEN") {
            self.require("WHEN")?;
            parts.push(match subject.clone() {
                Some(subject) => {
                    let (token, subject) = (self.peek(), self.count_copy(subject)?);
                    let condition = compare(subject, Comparison::EQUAL, self.expression()?);
                    self.checked_comparison(token, condition)?
                }
                None => self.condition()?,
            });
            self.require("THEN")?;
            parts.push(self.expression()?);
        }
        let has_else = self.accept("ELSE");
        parts.push(if has_else { self.expression()? } else { Expression::Constant(Value::Null) });
        self.require("END")?;
        Ok(Expression::Case(parts))
    }
}
