//! The calls of functions and aggregates, and `CAST`.

use super::lexer::Token;
use super::parser::{Parsed, Parser};
use super::typing::{self, as_decimal, as_number, is_decimal};
use crate::aggregate::{Aggregate, Function};
use crate::cast::Type;
use crate::dialect::Dialect;
use crate::expression::{Comparison, Expression, Source};
use crate::like::Pattern;
use crate::limits::COLUMNS_MAX;
use crate::scalar::{OPERANDS_MAX, Scalar};
use crate::sum::Base;
use crate::time::Unit;
use crate::value::Value;
use rangedb_types::text::excerpt;

const FUNCTIONS: &str = "count, sum, avg, min, max, coalesce, ifnull, nullif, round, abs, lower, upper, length, substr, split_part, date_trunc, typeof, starts_with and contains";

impl Parser<'_> {
    /// After the name of the function.
    pub fn call(&mut self, name: Token<'_>) -> Parsed<Expression> {
        self.require("(")?;
        let call = match name.text.to_ascii_lowercase().as_str() {
            "count" => self.aggregate(name, Function::Count),
            "sum" => self.aggregate(name, Function::Sum),
            "avg" => self.aggregate(name, Function::Average),
            "min" => self.aggregate(name, Function::Min),
            "max" => self.aggregate(name, Function::Max),
            "abs" => self.scalar(name, Scalar::Abs, (1, 1)),
            "round" => self.scalar(name, Scalar::Round, (1, 2)),
            "lower" => self.scalar(name, Scalar::Lower, (1, 1)),
            "upper" => self.scalar(name, Scalar::Upper, (1, 1)),
            "length" => self.scalar(name, Scalar::Length, (1, 1)),
            "substr" | "substring" => self.scalar(name, Scalar::Substr, (2, OPERANDS_MAX)),
            "split_part" => self.scalar(name, Scalar::SplitPart, (3, 3)),
            "date_trunc" => self.date_trunc(name),
            "typeof" => {
                let operands = self.arguments(name, (1, 1))?;
                self.fold(name, Expression::Call(Scalar::TypeOf, operands))
            }
            "coalesce" => self.coalesce(name, COLUMNS_MAX),
            "ifnull" => self.coalesce(name, 2),
            "nullif" => self.null_if(name),
            "cast" => self.cast(name, Scalar::Cast),
            "try_cast" => self.cast(name, Scalar::TryCast),
            "starts_with" => self.search(Pattern::starts_with),
            "contains" => self.search(Pattern::contains),
            "any" => Err(self.error(name, "ANY is supported only in value = ANY(array)")),
            "exists" | "all" => Err(self.error(name, "a subquery is not supported")),
            other => {
                let other = excerpt(other.as_bytes());
                let message =
                    format!("the function {other}() is not supported; there are {FUNCTIONS}");
                Err(self.error(name, message))
            }
        }?;
        self.require(")").map(|()| call)
    }

    fn scalar(
        &mut self,
        name: Token<'_>,
        scalar: Scalar,
        counts: (usize, usize),
    ) -> Parsed<Expression> {
        let operands = self.arguments(name, counts)?;
        self.fold(name, typing::call(scalar, operands))
    }

    fn date_trunc(&mut self, name: Token<'_>) -> Parsed<Expression> {
        let token = self.peek();
        let unit = Unit::parse(&self.string("the unit")?).map_err(|it| self.error(token, it))?;
        self.require(",")?;
        let time = self.expression()?;
        if self.peek().is(",") {
            let message = "date_trunc() takes no time zone; its periods are those of UTC";
            return Err(self.error(self.peek(), message));
        }
        self.fold(name, typing::call(Scalar::DateTrunc(unit), vec![time]))
    }

    fn coalesce(&mut self, name: Token<'_>, count_max: usize) -> Parsed<Expression> {
        let operands = self.arguments(name, (2, count_max))?;
        self.fold(name, Expression::Coalesce(operands))
    }

    fn arguments(
        &mut self,
        name: Token<'_>,
        (min, max): (usize, usize),
    ) -> Parsed<Vec<Expression>> {
        let mut arguments = vec![self.expression()?];
        while self.accept(",") {
            arguments.push(self.expression()?);
        }
        if !self.peek().is(")") {
            return Err(self.unexpected("`,` or `)`"));
        }
        if (min..=max).contains(&arguments.len()) {
            return Ok(arguments);
        }
        let count = match max {
            1 => "one argument".to_owned(),
            _ if min == max => format!("{max} arguments"),
            _ => format!("{min} to {max} arguments"),
        };
        Err(self.error(name, format!("{}() takes {count}", name.text)))
    }

    fn aggregate(&mut self, name: Token<'_>, function: Function) -> Parsed<Expression> {
        if self.is_in_row {
            let message = format!(
                "{}() is not allowed in WHERE or in another aggregate; HAVING filters groups",
                name.text
            );
            return Err(self.error(name, message));
        }
        let is_distinct =
            self.accept("DISTINCT") && !matches!(function, Function::Min | Function::Max);
        let may_count_rows =
            function == Function::Count && !is_distinct && self.peek_after(1).is(")");
        self.is_in_row = true;
        let mut of = if may_count_rows && (self.accept("*") || self.accept("1")) {
            Expression::Source(Source::Key)
        } else if self.peek().is("*") {
            return Err(self.error(self.peek(), format!("{}() takes a field here", name.text)));
        } else {
            self.arguments(name, (1, 1))?.remove(0)
        };
        self.is_in_row = false;
        let is_sum = matches!(function, Function::Sum | Function::Average);
        if is_sum {
            of = as_number(of);
        }
        let base = if is_sum && is_decimal(&of) { Base::Decimal } else { Base::Binary };
        let aggregate = Aggregate { function, of, is_distinct, base };
        let known = self.aggregates.iter().position(|it| *it == aggregate);
        self.aggregates.extend(known.is_none().then_some(aggregate));
        let slot = known.unwrap_or(self.aggregates.len() - 1);
        if matches!(function, Function::Min | Function::Max) {
            return Ok(typing::typed_extreme(Expression::Slot(slot), &self.aggregates[slot].of));
        }
        let result = Expression::Slot(slot);
        Ok(if base == Base::Decimal { as_decimal(result) } else { result })
    }

    /// `nullif(a, b)` is `CASE WHEN a = b THEN NULL ELSE a END`.
    fn null_if(&mut self, name: Token<'_>) -> Parsed<Expression> {
        let wrong_count = |it: &Self| it.error(name, format!("{}() takes 2 arguments", name.text));
        let value = self.item(Self::expression)?;
        if self.peek().is(")") {
            return Err(wrong_count(self));
        }
        self.require(",")?;
        let compared = self.count_copy(value.clone())?;
        let comparison = typing::compare(compared, Comparison::EQUAL, self.expression()?);
        let is_equal = match self.checked_periods(name, comparison)? {
            Expression::Compare(_, pair) => Expression::IsSame(pair),
            other => other,
        };
        if self.peek().is(",") {
            return Err(wrong_count(self));
        }
        let null = Expression::Constant(Value::Null);
        self.fold(name, Expression::Case(vec![self.fold(name, is_equal)?, null, value.expression]))
    }

    fn cast(&mut self, first: Token<'_>, scalar: fn(Type) -> Scalar) -> Parsed<Expression> {
        let operand = self.expression()?;
        self.require("AS")?;
        let name = self.advance();
        let target = match name.text.to_ascii_uppercase().as_str() {
            "INTEGER" | "INT" | "BIGINT" => Type::Integer,
            "REAL" | "FLOAT" | "DOUBLE" => Type::Real,
            "NUMERIC" | "DECIMAL" if self.dialect == Dialect::Fifth => Type::Numeric,
            "NUMERIC" | "DECIMAL" => Type::Decimal,
            "TEXT" | "VARCHAR" => Type::Text,
            _ => return Err(self.error(name, "CAST converts to INTEGER, REAL, DECIMAL or TEXT")),
        };
        self.fold(first, typing::call(scalar(target), vec![operand]))
    }

    fn search(&mut self, pattern: fn(&[u8]) -> Pattern) -> Parsed<Expression> {
        let text = self.operand()?;
        self.require(",")?;
        Ok(Expression::Like(Box::new(text), pattern(&self.string("the text to find")?)))
    }
}
