//! The grammar of the statement and of its clauses.

use super::lexer::{Kind, Token};
use super::parser::{Parsed, Parser};
use super::shape::{Clauses, Item, Term};
use super::unsupported;
use crate::aggregate::{Aggregate, Function};
use crate::error::QueryError;
use crate::fields::{FieldPath, Fields};
use crate::filter::{Filter, Source};
use crate::limits::{COLUMNS_MAX, FIELDS_MAX};
use crate::number::Number;
use crate::query::{Query, Sort};
use crate::value::Value;

const FUNCTIONS: [(&str, Function); 5] = [
    ("count", Function::Count),
    ("sum", Function::Sum),
    ("avg", Function::Average),
    ("min", Function::Min),
    ("max", Function::Max),
];

impl Query {
    /// Parses a query. `parameters` are the JSON texts of `$1`, `$2` and so on.
    ///
    /// # Errors
    /// The text or a parameter is wrong, is not supported, or exceeds a limit.
    pub fn parse(sql: &str, parameters: &[String]) -> Result<Self, QueryError> {
        let mut parser = Parser::new(sql, parameters)?;
        let is_explain = parser.accept("EXPLAIN");
        parser.require("SELECT")?;
        let columns = parser.columns()?;
        if !parser.accept("FROM") {
            return Err(parser.unexpected("`,`, AS or FROM"));
        }
        let prefix = parser.prefix()?;
        let filter =
            if parser.accept("WHERE") { parser.condition(0)? } else { Filter::And(Vec::new()) };
        let groups = parser.by_clause("GROUP", &columns)?;
        let order = parser.by_clause("ORDER", &columns)?;
        let limit = if parser.accept("LIMIT") { Some(parser.limit()?) } else { None };
        if parser.accept(";") && parser.peek().kind != Kind::End {
            return Err(parser.error(parser.peek(), "a second statement is not supported"));
        }
        parser
            .finish("the end of the query, or WHERE, GROUP BY, ORDER BY and LIMIT in this order")?;
        let clauses = Clauses { columns, groups, order, limit };
        let shape = clauses.shape(&parser)?;
        let (fields, columns) = (Fields::new(parser.paths), clauses.column_names());
        Ok(Self { is_explain, prefix, fields, filter, columns, shape, limit })
    }
}

impl<'a> Parser<'a> {
    fn columns(&mut self) -> Parsed<Vec<Item<'a>>> {
        let mut columns = Vec::new();
        loop {
            let token = self.peek();
            if self.accept("*") {
                let value = self.field(FieldPath::default()).ok_or_else(|| {
                    self.error(
                        token,
                        format!("a query names at most {FIELDS_MAX} different fields"),
                    )
                })?;
                columns.extend([Source::Key, value].map(|source| self.source_item(token, source)));
            } else {
                let mut item = self.item()?;
                if self.accept("AS") {
                    if !matches!(self.peek().kind, Kind::Word | Kind::Name) {
                        return Err(self.unexpected("the name of the column"));
                    }
                    (item.name, item.is_alias) = (self.advance().content(), true);
                }
                columns.push(item);
            }
            self.check_count(token, columns.len())?;
            if !self.accept(",") {
                return Ok(columns);
            }
        }
    }

    fn check_count(&self, token: Token<'_>, items: usize) -> Parsed<()> {
        if items > COLUMNS_MAX {
            return Err(self.error(token, format!("a clause has at most {COLUMNS_MAX} items")));
        }
        Ok(())
    }

    fn source_item(&self, token: Token<'a>, source: Source) -> Item<'a> {
        Item { token, term: Term::Source(source), name: self.column_name(source), is_alias: false }
    }

    /// A field or an aggregate.
    fn item(&mut self) -> Parsed<Item<'a>> {
        let token = self.peek();
        if token.is("TOP") && self.peek_after(1).kind == Kind::Number {
            return Err(self.unexpected("a field"));
        }
        let called = FUNCTIONS.iter().find(|(name, _)| token.is(name) && self.is_at_call());
        let Some(&(name, function)) = called else {
            let source = self.source()?;
            return Ok(self.source_item(token, source));
        };
        self.advance();
        self.require("(")?;
        let counts_rows = function == Function::Count && (self.accept("*") || self.accept("1"));
        if self.peek().is("*") && !counts_rows {
            return Err(self.error(self.peek(), format!("{name}() takes a field")));
        }
        let of = if counts_rows { Source::Key } else { self.source()? };
        self.require(")")?;
        let argument = if counts_rows { "*".to_owned() } else { self.column_name(of) };
        let term = Term::Aggregate(Aggregate { function, of });
        Ok(Item { token, term, name: format!("{name}({argument})"), is_alias: false })
    }

    fn prefix(&mut self) -> Parsed<Vec<u8>> {
        let token = self.peek();
        let prefix = match token.kind {
            Kind::Name => self.advance().content().into_bytes(),
            Kind::String | Kind::Parameter => self.string("the prefix")?,
            Kind::Symbol if token.is("(") => return Err(self.unexpected("a prefix of keys")),
            _ => {
                let message = "FROM takes a prefix of keys in quotes, such as \"orders/\"";
                return Err(self.error(token, message));
            }
        };
        let (next, after) = (self.peek(), self.peek_after(1));
        if next.is(",") {
            return Err(self.error(next, "JOIN is not supported; a query reads one prefix"));
        }
        // In `FROM "a/" x JOIN …` the join matters more than the alias.
        if next.kind == Kind::Word
            && after.kind == Kind::Word
            && !["WHERE", "GROUP", "ORDER", "LIMIT"].iter().any(|clause| next.is(clause))
            && unsupported::refusal(&next).is_none()
            && let Some(message) = unsupported::refusal(&after)
        {
            return Err(self.error(after, message));
        }
        if next.is("AS") {
            return Err(self.error(next, "an alias for the prefix is not supported"));
        }
        Ok(prefix)
    }

    /// The items of `GROUP BY` or `ORDER BY`; none if the clause is not next.
    fn by_clause(&mut self, clause: &str, columns: &[Item<'a>]) -> Parsed<Vec<Sort<Item<'a>>>> {
        let mut items = Vec::new();
        if !self.accept(clause) {
            return Ok(items);
        }
        self.require("BY")?;
        loop {
            let token = self.peek();
            let by = match self.column_reference(columns)? {
                Some(column) => Item { token, ..column.clone() },
                None => self.item()?,
            };
            let is_descending = clause == "ORDER" && !self.accept("ASC") && self.accept("DESC");
            items.push(Sort { by, is_descending });
            self.check_count(token, items.len())?;
            if !self.accept(",") {
                return Ok(items);
            }
        }
    }

    /// The column whose number or alias is next.
    fn column_reference<'c>(&mut self, columns: &'c [Item<'a>]) -> Parsed<Option<&'c Item<'a>>> {
        let (token, after) = (self.peek(), self.peek_after(1));
        let column = match token.kind {
            Kind::Number => {
                let position = token.text.parse::<usize>().ok().and_then(|it| it.checked_sub(1));
                let column = position.and_then(|position| columns.get(position));
                let message = format!("the number of a column is from 1 to {}", columns.len());
                Some(column.ok_or_else(|| self.error(token, message))?)
            }
            Kind::Word | Kind::Name if !(after.is(".") || after.is("[") || after.is("(")) => {
                columns.iter().find(|column| column.is_alias && column.name == token.content())
            }
            _ => None,
        };
        if column.is_some() {
            self.advance();
        }
        Ok(column)
    }

    fn limit(&mut self) -> Parsed<u64> {
        let token = self.peek();
        let limit = match self.constant()? {
            Some(Value::Number(Number::Integer(limit))) => u64::try_from(limit).ok(),
            Some(Value::String(_)) => {
                return Err(self.error(token, "LIMIT takes a number, but this is a string"));
            }
            _ => None,
        };
        if self.peek().is(",") {
            return Err(self.error(self.peek(), "OFFSET, as in LIMIT m, n, is not supported"));
        }
        limit.ok_or_else(|| self.error(token, "LIMIT takes a whole number that is not negative"))
    }
}
