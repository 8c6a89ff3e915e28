//! The grammar of the statement and of its clauses.

use super::lexer::Kind;
use super::parser::{Item, Parsed, Parser};
use super::shape::{Clauses, column_names};
use super::typing::constant;
use super::unsupported;
use crate::cursor::Paging;
use crate::dialect::Dialect;
use crate::error::QueryError;
use crate::expression::Expression;
use crate::fields::Fields;
use crate::limits::OFFSET_MAX;
use crate::number::Number;
use crate::query::Query;
use crate::value::Value;

const CLAUSES: [&str; 6] = ["WHERE", "GROUP", "HAVING", "ORDER", "LIMIT", "OFFSET"];

impl Query {
    /// Parses a query. `parameters` are the JSON texts of `$1`, `$2` and so on.
    pub fn parse(sql: &str, parameters: &[String], dialect: Dialect) -> Result<Self, QueryError> {
        let mut parser = Parser::new(sql, parameters, dialect)?;
        if parser.accept("DESCRIBE") {
            return parser.describe();
        }
        let is_explain = parser.accept("EXPLAIN");
        parser.require("SELECT")?;
        let is_distinct = parser.accept("DISTINCT");
        parser.columns = parser.items(Parser::select_item)?;
        if !parser.accept("FROM") {
            return Err(parser.unexpected("`,`, AS or FROM"));
        }
        let (prefix, filter) = (parser.prefix()?, parser.filter()?);
        let clauses = parser.clauses(is_distinct)?;
        let selection_checksum = parser.checksum_so_far(parameters);
        let (limit, offset) = parser.limit_and_offset()?;
        if parser.accept(";") && parser.peek().kind != Kind::End {
            return Err(parser.error(parser.peek(), "a second statement is not supported"));
        }
        parser.finish("the end of the query, or WHERE, GROUP BY, HAVING, ORDER BY, LIMIT and OFFSET in this order")?;
        Ok(Self {
            is_explain,
            is_describe: false,
            prefix,
            filter,
            shape: clauses.shape(&parser)?,
            columns: column_names(&parser.columns),
            fields: Fields::new(parser.paths, dialect),
            limit,
            offset,
            paging: Paging::new(sql, parameters, selection_checksum),
            quoted_fields: parser.quoted_fields,
        })
    }
}

impl<'a> Parser<'a> {
    /// The rest of `DESCRIBE`, which needs the same keys as a query of its whole prefix.
    fn describe(&mut self) -> Parsed<Query> {
        if !matches!(self.peek().kind, Kind::Name | Kind::String | Kind::Parameter) {
            let message = "DESCRIBE takes a prefix of keys in quotes, such as \"orders/\"";
            return Err(self.error(self.peek(), message));
        }
        let prefix = self.prefix()?;
        self.accept(";");
        self.finish("the end of the statement")?;
        let values = Query::parse("SELECT _value FROM ''", &[], self.dialect)?;
        Ok(Query { is_describe: true, prefix, ..values })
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
            && !CLAUSES.iter().any(|clause| next.is(clause))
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

    fn filter(&mut self) -> Parsed<Expression> {
        self.is_in_row = true;
        let filter = if self.accept("WHERE") { self.condition()? } else { Expression::ALWAYS };
        self.is_in_row = false;
        Ok(filter)
    }

    fn clauses(&mut self, is_distinct: bool) -> Parsed<Clauses<'a>> {
        let mut clauses = Clauses { is_distinct, ..Clauses::default() };
        if self.accept("GROUP") {
            self.require("BY")?;
            self.is_in_group_by = true;
            clauses.groups = self.items(Self::group_item)?;
            self.is_in_group_by = false;
        }
        if self.accept("HAVING") {
            clauses.having = Some(self.item(Self::condition)?);
        }
        if self.accept("ORDER") {
            self.require("BY")?;
            clauses.order = self.items(Self::order_item)?;
        }
        Ok(clauses)
    }

    fn limit_and_offset(&mut self) -> Parsed<(Option<u64>, u64)> {
        let mut after =
            |keyword: &str| self.accept(keyword).then(|| self.item(Self::operand)).transpose();
        let first = after("LIMIT")?;
        let second = if first.is_some() { after(",")? } else { None };
        // `LIMIT m, n` skips m rows.
        let (limit, offset) =
            if second.is_some() { (second, first) } else { (first, after("OFFSET")?) };
        let limit = limit.map(|it| self.row_count("LIMIT", &it, u64::MAX)).transpose()?;
        Ok((limit, offset.map_or(Ok(0), |it| self.row_count("OFFSET", &it, OFFSET_MAX))?))
    }

    fn row_count(&self, clause: &str, item: &Item<'_>, max: u64) -> Parsed<u64> {
        let message = match constant(&item.expression) {
            Some(&Value::Number(Number::Integer(count @ 0..))) => match u64::try_from(count) {
                Ok(count) if count <= max => return Ok(count),
                _ => format!("{clause} is at most {max}"),
            },
            Some(Value::String(_)) => {
                format!("{clause} takes a number, but this is a string")
            }
            _ => format!("{clause} takes a whole number that is not negative"),
        };
        Err(self.error(item.token, message))
    }
}
