//! The position in the tokens, and what all parts of the grammar share: errors, constants, fields.

use super::lexer::{Kind, Token, tokens};
use super::parameters::{self, Parameter};
use super::unsupported;
use crate::error::QueryError;
use crate::fields::FieldPath;
use crate::limits::PARAMETER_BYTES_MAX;
use crate::number::Number;
use crate::value::Value;
use rangedb_types::text::excerpt;
use std::borrow::Cow;

pub type Parsed<T> = Result<T, QueryError>;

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
}

impl<'a> Parser<'a> {
    pub fn new(sql: &'a str, texts: &[String]) -> Parsed<Self> {
        let tokens = tokens(sql)?;
        let parsed = parameters::parse_all(texts)?.into_iter().zip(texts);
        let parameters = parsed.map(|(parameter, text)| (parameter, text.len(), false)).collect();
        Ok(Self { sql, tokens, next: 0, parameters, parameter_bytes: 0, paths: Vec::new() })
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

    /// A constant that must be a string.
    pub fn string(&mut self, what: &str) -> Parsed<Vec<u8>> {
        let token = self.peek();
        match self.constant()? {
            Some(Value::String(bytes)) => Ok(bytes.into_owned()),
            Some(_) => Err(self.error(token, format!("{what} must be a string"))),
            None => Err(self.unexpected(&format!("{what} in single quotes, or a parameter"))),
        }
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
