//! The position in the tokens, and what all parts of the grammar share: errors, limits, constants.

use super::lexer::{Kind, Token, tokens};
use super::parameters::{self, Parameter};
use super::{typing, unsupported};
use crate::aggregate::Aggregate;
use crate::cursor::checksum_of;
use crate::dialect::Dialect;
use crate::error::QueryError;
use crate::expression::Expression;
use crate::fields::FieldPath;
use crate::limits::{COPIED_BYTES_MAX, NESTING_MAX, PARAMETER_BYTES_MAX, TOKEN_BYTES};
use crate::number::Number;
use crate::value::Value;
use rangedb_types::text::excerpt;
use std::borrow::Cow;

pub type Parsed<T> = Result<T, QueryError>;

/// An expression with its place in the text.
#[derive(Clone, Debug)]
pub struct Item<'a> {
    /// Where it begins.
    pub token: Token<'a>,
    pub expression: Expression,
    /// What a copy counts towards [`COPIED_BYTES_MAX`].
    pub bytes: usize,
}

/// An item of `SELECT`.
pub struct Column<'a> {
    pub item: Item<'a>,
    pub name: String,
    /// The query has given the name.
    pub is_alias: bool,
}

#[derive(Default)]
pub struct Parser<'a> {
    sql: &'a str,
    tokens: Vec<Token<'a>>,
    next: usize,
    /// Each with the size of its text, and whether the query has used it.
    parameters: Vec<(Parameter, usize, bool)>,
    /// Each use of a parameter makes a copy, so each counts.
    parameter_bytes: usize,
    /// The fields that the query has named.
    pub paths: Vec<FieldPath>,
    /// The different aggregates that the query has named.
    pub aggregates: Vec<Aggregate>,
    /// Empty until all of them are read.
    pub columns: Vec<Column<'a>>,
    /// True in `WHERE` and inside an aggregate, where there are neither aggregates nor aliases.
    pub is_in_row: bool,
    /// True in `GROUP BY`, which does not see the aliases of aggregates.
    pub is_in_group_by: bool,
    /// The set of the fields that are written as one name in double quotes.
    pub quoted_fields: u64,
    pub dialect: Dialect,
    /// The arithmetic operators so far.
    pub operators: usize,
    depth: usize,
    copied_bytes: usize,
}

impl<'a> Parser<'a> {
    pub fn new(sql: &'a str, texts: &[String], dialect: Dialect) -> Parsed<Self> {
        let tokens = tokens(sql)?;
        let parsed = parameters::parse_all(texts)?.into_iter().zip(texts);
        let parameters = parsed.map(|(parameter, text)| (parameter, text.len(), false)).collect();
        Ok(Self { sql, tokens, parameters, dialect, ..Self::default() })
    }

    pub fn peek(&self) -> Token<'a> {
        self.peek_after(0)
    }

    pub fn peek_after(&self, skipped: usize) -> Token<'a> {
        self.tokens[(self.next + skipped).min(self.tokens.len() - 1)]
    }

    pub fn advance(&mut self) -> Token<'a> {
        let token = self.peek();
        self.next += 1;
        token
    }

    /// Passes the next token if it is this keyword or symbol.
    pub fn accept(&mut self, text: &str) -> bool {
        let is_next = self.peek().is(text);
        self.next += usize::from(is_next);
        is_next
    }

    pub fn require(&mut self, text: &str) -> Parsed<()> {
        if self.accept(text) { Ok(()) } else { Err(self.unexpected(&format!("`{text}`"))) }
    }

    /// The text from this token to the last one that was passed.
    pub fn text_since(&self, first: Token<'_>) -> &'a str {
        let last = self.tokens[self.next - 1];
        &self.sql[first.offset..last.offset + last.text.len()]
    }

    /// The checksum of the text before the next token, and of those parameters in `texts` that it has used.
    pub fn checksum_so_far(&self, texts: &[String]) -> u32 {
        let used = texts.iter().zip(&self.parameters).filter(|(_, (_, _, is_used))| *is_used);
        checksum_of(self.sql[..self.peek().offset].trim_end(), used.map(|(text, _)| text))
    }

    /// Passes the token that opens a level of nesting, and parses the rest of that level.
    pub fn nested(
        &mut self,
        parse: impl FnOnce(&mut Self) -> Parsed<Expression>,
    ) -> Parsed<Expression> {
        let token = self.advance();
        // Like the other conditions, these two may stand inside the deepest parentheses.
        let is_condition = token.is("starts_with") || token.is("contains");
        if self.depth >= NESTING_MAX + usize::from(is_condition) {
            let message = format!("expressions are nested at most {NESTING_MAX} levels deep");
            return Err(self.error(token, message));
        }
        self.depth += 1;
        let parsed = parse(self);
        self.depth -= 1;
        parsed
    }

    /// Parses an expression, and notes its place and size.
    pub fn item(&mut self, parse: fn(&mut Self) -> Parsed<Expression>) -> Parsed<Item<'a>> {
        let total = |it: &Self| {
            it.next * TOKEN_BYTES + it.peek().offset + it.parameter_bytes + it.copied_bytes
        };
        let (token, before) = (self.peek(), total(self));
        let expression = parse(self)?;
        let is_reference = matches!(expression, Expression::Source(_) | Expression::Slot(_));
        Ok(Item { token, expression, bytes: if is_reference { 0 } else { total(self) - before } })
    }

    /// Accounts for the copy of an item. Without a limit, copies of copies would grow exponentially.
    pub fn count_copy(&mut self, copy: Item<'_>) -> Parsed<Expression> {
        self.copied_bytes += copy.bytes;
        if self.copied_bytes > COPIED_BYTES_MAX {
            let limit = COPIED_BYTES_MAX >> 10;
            let message = format!(
                "aliases, nullif, BETWEEN, IN and CASE repeat more than {limit} KiB of expressions"
            );
            return Err(self.error(copy.token, message));
        }
        Ok(copy.expression)
    }

    /// Evaluates an expression of constants, which begins at this token.
    pub fn fold(&self, token: Token<'_>, expression: Expression) -> Parsed<Expression> {
        let folded = typing::folded(expression, self.dialect);
        folded.map_err(|problem| self.error(token, problem.explain("a constant or parameter", "…")))
    }

    /// True if a function is called here.
    pub fn is_at_call(&self) -> bool {
        let name = self.peek();
        name.kind == Kind::Word
            && !unsupported::is_reserved(name.text)
            && self.peek_after(1).is("(")
    }

    pub fn error(&self, token: Token<'_>, message: impl Into<String>) -> QueryError {
        QueryError::at(self.sql, token.offset, message)
    }

    /// The error for the next token: the name of the feature that it begins, or else what should be there.
    pub fn unexpected(&self, expected: &str) -> QueryError {
        let token = self.peek();
        let subquery = self.peek_after(1);
        let feature = if token.is("(") && subquery.is("SELECT") { subquery } else { token };
        let message = unsupported::refusal(&feature).unwrap_or_else(|| match token.kind {
            Kind::End => format!("expected {expected}, but the query ends"),
            _ => format!("expected {expected}, but found `{}`", excerpt(token.text.as_bytes())),
        });
        self.error(token, message)
    }

    /// Checks that all tokens and all parameters were used.
    pub fn finish(&self, expected: &str) -> Parsed<()> {
        if self.peek().kind != Kind::End {
            return Err(self.unexpected(expected));
        }
        match self.parameters.iter().position(|(_, _, is_used)| !is_used) {
            Some(at) => Err(QueryError::Parameters(format!(
                "${} is given, but the query does not use it; it must not stand in quotes",
                at + 1
            ))),
            None => Ok(()),
        }
    }

    /// A literal or a parameter, if one is next.
    pub fn constant(&mut self) -> Parsed<Option<Value<'static>>> {
        let token = self.peek();
        let is_signed = (token.is("-") || token.is("+")) && self.peek_after(1).kind == Kind::Number;
        let value = match token.kind {
            Kind::Number => self.number("")?,
            Kind::Symbol if is_signed => {
                self.advance();
                self.number(token.text)?
            }
            Kind::String => Value::String(Cow::Owned(token.content().into_bytes())),
            Kind::Parameter => match self.parameter()? {
                Parameter::One(value) => return Ok(Some(value)),
                Parameter::List(_) => {
                    return Err(
                        self.error(token, "this parameter is an array, which only IN (…) takes")
                    );
                }
            },
            _ if token.is("NULL") => Value::Null,
            _ if token.is("TRUE") || token.is("FALSE") => Value::Boolean(token.is("TRUE")),
            _ => return Ok(None),
        };
        self.advance();
        Ok(Some(value))
    }

    /// The value of the next token, which it does not pass.
    fn number(&self, sign: &str) -> Parsed<Value<'static>> {
        let token = self.peek();
        let number = Number::parse(format!("{sign}{}", token.text).as_bytes());
        number.map(Value::Number).ok_or_else(|| {
            self.error(token, format!("`{}` is not a number", excerpt(token.text.as_bytes())))
        })
    }

    /// The parameter that the next token names.
    pub fn parameter(&mut self) -> Parsed<Parameter> {
        let (token, count) = (self.advance(), self.parameters.len());
        let position = token.text[1..].parse::<usize>().ok().and_then(|it| it.checked_sub(1));
        let Some(position) = position.filter(|position| *position < count) else {
            let name = excerpt(token.text.as_bytes());
            return Err(
                self.error(token, format!("{name} has no value; parameters given: {count}"))
            );
        };
        self.parameter_bytes += self.parameters[position].1;
        if self.parameter_bytes > PARAMETER_BYTES_MAX {
            let limit = PARAMETER_BYTES_MAX >> 10;
            return Err(
                self.error(token, format!("all uses of parameters have more than {limit} KiB"))
            );
        }
        self.parameters[position].2 = true;
        Ok(self.parameters[position].0.clone())
    }
}
