//! The grammar of `WHERE`.

use super::lexer::Kind;
use super::parameters::Parameter;
use super::parser::{Parsed, Parser};
use super::unsupported;
use crate::filter::{Comparison, Filter, Operand, Source};
use crate::like::Pattern;
use crate::limits::NESTING_MAX;
use crate::value::Value;

impl Parser<'_> {
    /// Conditions joined by `OR` and `AND`, inside `depth` parentheses and negations.
    pub fn condition(&mut self, depth: usize) -> Parsed<Filter> {
        let mut alternatives = Vec::new();
        loop {
            let mut all = vec![self.factor(depth)?];
            while self.accept("AND") {
                all.push(self.factor(depth)?);
            }
            alternatives.push(joined(all, Filter::And));
            if !self.accept("OR") {
                return Ok(joined(alternatives, Filter::Or));
            }
        }
    }

    fn factor(&mut self, depth: usize) -> Parsed<Filter> {
        let token = self.peek();
        if (token.is("NOT") || token.is("(")) && depth == NESTING_MAX {
            let message = format!("conditions are nested at most {NESTING_MAX} levels deep");
            return Err(self.error(token, message));
        }
        if self.accept("NOT") {
            return Ok(Filter::Not(Box::new(self.factor(depth + 1)?)));
        }
        let filter = if self.accept("(") {
            self.condition(depth + 1)?
        } else if self.is_at_call() && (token.is("starts_with") || token.is("contains")) {
            self.advance();
            self.require("(")?;
            let operand = self.operand()?;
            self.require(",")?;
            let text = self.string("the text to find")?;
            let pattern =
                if token.is("contains") { Pattern::contains } else { Pattern::starts_with };
            Filter::Like(operand, pattern(&text))
        } else {
            return self.predicate();
        };
        self.require(")")?;
        Ok(filter)
    }

    fn predicate(&mut self) -> Parsed<Filter> {
        let first = self.peek();
        let filter = self.any_predicate()?;
        match mismatch(&filter) {
            Some(message) => Err(self.error(first, message)),
            None => Ok(filter),
        }
    }

    fn any_predicate(&mut self) -> Parsed<Filter> {
        let first = self.peek();
        let left = self.operand()?;
        if let Some(comparison) = comparison(self.peek().text) {
            self.advance();
            return Ok(Filter::Compare(left, comparison, self.operand()?));
        }
        let is = self.peek();
        let has_is = self.accept("IS");
        let is_negated = self.accept("NOT");
        let filter = if has_is {
            if !self.accept("NULL") {
                return Err(self.error(is, "IS is supported only in IS NULL and IS NOT NULL"));
            }
            Filter::IsNull(left)
        } else if self.accept("IN") {
            Filter::In(left, self.list()?)
        } else if self.accept("BETWEEN") {
            let low = Filter::Compare(left.clone(), Comparison::AT_LEAST, self.operand()?);
            self.require("AND")?;
            Filter::And(vec![low, Filter::Compare(left, Comparison::AT_MOST, self.operand()?)])
        } else if self.accept("LIKE") {
            Filter::Like(left, self.pattern()?)
        } else if is_negated {
            return Err(self.unexpected("IN, BETWEEN or LIKE"));
        } else if matches!(left, Operand::Constant(Value::Number(_) | Value::String(_))) {
            return Err(match unsupported::refusal(&self.peek()) {
                Some(_) => self.unexpected("a comparison"),
                None => {
                    self.error(first, "a number or a string is no condition; write TRUE or FALSE")
                }
            });
        } else {
            Filter::Compare(left, Comparison::EQUAL, Operand::Constant(Value::Boolean(true)))
        };
        Ok(if is_negated { Filter::Not(Box::new(filter)) } else { filter })
    }

    fn operand(&mut self) -> Parsed<Operand> {
        match self.constant()? {
            Some(value) => Ok(Operand::Constant(value)),
            None if matches!(self.peek().kind, Kind::Word | Kind::Name) => {
                self.source().map(Operand::Source)
            }
            None => Err(self.unexpected("a field or a value")),
        }
    }

    /// The constants of `IN`, sorted.
    fn list(&mut self) -> Parsed<Vec<Value<'static>>> {
        self.require("(")?;
        let mut values = Vec::new();
        loop {
            if self.peek().kind == Kind::Parameter {
                match self.parameter()? {
                    Parameter::One(value) => values.push(value),
                    Parameter::List(list) => values.extend(list),
                }
            } else {
                let value = self.constant()?;
                let expected = "a number, a string in single quotes, or a parameter";
                values.push(value.ok_or_else(|| self.unexpected(expected))?);
            }
            if !self.accept(",") {
                break;
            }
        }
        self.require(")")?;
        values.sort_by(|a, b| a.order(b));
        values.dedup();
        Ok(values)
    }

    fn pattern(&mut self) -> Parsed<Pattern> {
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
        Pattern::like(&pattern, escape).map_err(|message| self.error(token, message))
    }
}

/// Refuses a comparison of `_version` with a string, which never holds: JSON shows versions as strings elsewhere.
fn mismatch(filter: &Filter) -> Option<&'static str> {
    let is_version = |operand: &Operand| *operand == Operand::Source(Source::Version);
    let is_string = |operand: &Operand| matches!(operand, Operand::Constant(Value::String(_)));
    let is_wrong = match filter {
        Filter::Compare(a, _, b) => {
            (is_version(a) && is_string(b)) || (is_string(a) && is_version(b))
        }
        Filter::In(a, values) => is_version(a) && matches!(values.last(), Some(Value::String(_))),
        Filter::Not(filter) => return mismatch(filter),
        Filter::And(filters) => return filters.iter().find_map(mismatch),
        _ => false,
    };
    is_wrong.then_some("_version is a number, and cannot be compared with a string")
}

fn joined(mut filters: Vec<Filter>, join: fn(Vec<Filter>) -> Filter) -> Filter {
    if filters.len() == 1 { filters.remove(0) } else { join(filters) }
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
