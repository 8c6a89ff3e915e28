//! The names of fields: `customer.id`, `"Installed-Size"`, `tags[0]`, and `_key`, `_version` and `_value`.

use super::lexer::{Kind, Token, begins_word, continues_word};
use super::parser::{Parsed, Parser};
use super::unsupported::is_reserved;
use crate::dialect::Dialect;
use crate::error::QueryError;
use crate::expression::Source;
use crate::fields::{FieldPath, Step};
use crate::limits::FIELDS_MAX;
use std::fmt::{self, Write as _};

const KEY: &str = "_key";
const VERSION: &str = "_version";
const VALUE: &str = "_value";

impl Parser<'_> {
    /// A field, `_key` or `_version`.
    pub fn source(&mut self) -> Parsed<Source> {
        let first = self.peek();
        let mut steps = match first.kind {
            Kind::Word if first.text == KEY || first.text == VERSION => {
                self.advance();
                return Ok(if first.text == KEY { Source::Key } else { Source::Version });
            }
            Kind::Word if first.text == VALUE => Vec::new(),
            Kind::Word if [KEY, VERSION, VALUE].iter().any(|name| first.is(name)) => {
                let message = "write _key, _version and _value in lower case, and a field of such a name in double quotes";
                return Err(self.error(first, message));
            }
            Kind::Word if !is_reserved(first.text) => vec![Step::Member(first.content())],
            Kind::Name => vec![Step::Member(first.content())],
            _ => return Err(self.unexpected("a field")),
        };
        self.advance();
        while let Some(step) = self.step()? {
            steps.push(step);
        }
        let is_quoted = first.kind == Kind::Name && steps.len() == 1;
        let source = self.field(first, FieldPath(steps))?;
        if let Source::Field(field) = source {
            self.quoted_fields |= u64::from(is_quoted) << field;
        }
        Ok(source)
    }

    /// Adds a field to those of the query.
    pub fn field(&mut self, token: Token<'_>, path: FieldPath) -> Parsed<Source> {
        let position = self.paths.iter().position(|known| *known == path).unwrap_or_else(|| {
            self.paths.push(path);
            self.paths.len() - 1
        });
        if position == FIELDS_MAX {
            let message = format!("a query names at most {FIELDS_MAX} different fields");
            return Err(self.error(token, message));
        }
        Ok(Source::Field(position))
    }

    fn step(&mut self) -> Parsed<Option<Step>> {
        if self.accept(".") {
            if !matches!(self.peek().kind, Kind::Word | Kind::Name) {
                return Err(self.error(self.peek(), "expected the name of a field after the dot"));
            }
            return Ok(Some(Step::Member(self.advance().content())));
        }
        if !self.accept("[") {
            return Ok(None);
        }
        let token = self.advance();
        let Ok(position) = token.text.parse() else {
            return Err(self.error(token, "expected the position in an array, from 0"));
        };
        self.require("]")?;
        Ok(Some(Step::Element(position)))
    }

    /// True if every row has this name, or the query has used it for a field.
    pub fn is_known_field(&self, name: Token<'_>) -> bool {
        let step = [Step::Member(name.content())];
        [KEY, VERSION, VALUE].contains(&name.text)
            || self.paths.iter().any(|path| path.0.starts_with(&step))
    }

    /// The name of a column that shows the source: its path without quotes.
    pub fn column_name(&self, source: Source) -> String {
        match source {
            Source::Key => KEY.to_owned(),
            Source::Version => VERSION.to_owned(),
            Source::Field(position) => self.paths[position].text(false),
        }
    }
}

impl FieldPath {
    /// Reads the name of a field as a query writes it. Refuses `_key` and `_version`.
    pub fn parse(text: &str) -> Result<Self, QueryError> {
        let mut parser = Parser::new(text, &[], Dialect::default())?;
        let first = parser.peek();
        parser.source()?;
        if parser.peek().kind != Kind::End {
            let message =
                "a name with other characters than letters, digits and _ needs double quotes";
            return Err(parser.error(parser.peek(), message));
        }
        let path = parser.paths.pop();
        path.ok_or_else(|| parser.error(first, format!("{} is no field of a value", first.text)))
    }

    fn text(&self, with_quotes: bool) -> String {
        let mut text = String::new();
        if !matches!(self.0.first(), Some(Step::Member(_))) {
            text.push_str(VALUE);
        }
        for (at, step) in self.0.iter().enumerate() {
            let dot = if at == 0 { "" } else { "." };
            // Writing to a string cannot fail.
            let _ = match step {
                Step::Element(position) => write!(text, "[{position}]"),
                Step::Member(name) if with_quotes && needs_quotes(name, at == 0) => {
                    write!(text, "{dot}\"{}\"", name.replace('"', "\"\""))
                }
                Step::Member(name) => write!(text, "{dot}{name}"),
            };
        }
        text
    }
}

fn needs_quotes(name: &str, is_first: bool) -> bool {
    let is_word = name.starts_with(begins_word) && name.chars().all(continues_word);
    !is_word
        || (is_first
            && (is_reserved(name)
                || [KEY, VERSION, VALUE].iter().any(|it| it.eq_ignore_ascii_case(name))))
}

impl fmt::Display for FieldPath {
    /// The text from which [`FieldPath::parse`] makes the same path.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text(true))
    }
}
