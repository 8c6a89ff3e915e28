//! Checks that the clauses of a query fit together, and decides what it makes of its rows.

use super::lexer::Token;
use super::parser::{Parsed, Parser};
use crate::aggregate::Aggregate;
use crate::filter::Source;
use crate::limits::SORTED_ROWS_MAX;
use crate::query::{Shape, Sort};
use rangedb_types::text::excerpt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Term {
    Source(Source),
    Aggregate(Aggregate),
}

/// An item of `SELECT`, `GROUP BY` or `ORDER BY`.
#[derive(Clone, Debug)]
pub struct Item<'a> {
    /// Where it begins.
    pub token: Token<'a>,
    pub term: Term,
    pub name: String,
    /// The name was given with `AS`.
    pub is_alias: bool,
}

impl Item<'_> {
    const fn source(&self) -> Option<Source> {
        match self.term {
            Term::Source(source) => Some(source),
            Term::Aggregate(_) => None,
        }
    }
}

pub struct Clauses<'a> {
    pub columns: Vec<Item<'a>>,
    pub groups: Vec<Sort<Item<'a>>>,
    pub order: Vec<Sort<Item<'a>>>,
    pub limit: Option<u64>,
}

impl Clauses<'_> {
    pub fn shape(&self, parser: &Parser<'_>) -> Parsed<Shape> {
        let cells: Option<Vec<Source>> = self.columns.iter().map(Item::source).collect();
        let sort = |sort: &Sort<Item<'_>>| {
            sort.by.source().map(|by| Sort { by, is_descending: sort.is_descending })
        };
        let order: Option<Vec<Sort<Source>>> = self.order.iter().map(sort).collect();
        let (Some(cells), Some(mut order), true) = (cells, order, self.groups.is_empty()) else {
            return self.grouped(parser);
        };
        let by_key = Sort { by: Source::Key, is_descending: false };
        if order.first().is_none_or(|first| *first == by_key) {
            return Ok(Shape::Rows { cells, order: Vec::new() });
        }
        if self.limit.is_none_or(|limit| limit > SORTED_ROWS_MAX) {
            let message = format!("ORDER BY needs a LIMIT of at most {SORTED_ROWS_MAX}");
            return Err(parser.error(self.order[0].by.token, message));
        }
        order.push(by_key);
        Ok(Shape::Rows { cells, order })
    }

    fn grouped(&self, parser: &Parser<'_>) -> Parsed<Shape> {
        let mut by = Vec::new();
        for Sort { by: item, .. } in &self.groups {
            let refuse = || parser.error(item.token, "GROUP BY takes fields, not aggregates");
            by.push(item.source().ok_or_else(refuse)?);
        }
        let mut aggregates = Vec::new();
        let mut position = |item: &Item<'_>| match item.term {
            Term::Source(source) => by.iter().position(|it| *it == source).ok_or_else(|| {
                let name = parser.column_name(source);
                let name = excerpt(name.as_bytes());
                parser.error(item.token, format!("`{name}` must be in GROUP BY or in an aggregate"))
            }),
            Term::Aggregate(aggregate) => {
                let known = aggregates.iter().position(|it| *it == aggregate);
                aggregates.extend(known.is_none().then_some(aggregate));
                Ok(by.len() + known.unwrap_or(aggregates.len() - 1))
            }
        };
        let cells = self.columns.iter().map(&mut position).collect::<Parsed<Vec<usize>>>()?;
        let mut order = Vec::new();
        for sort in &self.order {
            order.push(Sort { by: position(&sort.by)?, is_descending: sort.is_descending });
        }
        Ok(Shape::Groups { by, aggregates, cells, order })
    }

    /// Clients make objects of rows, so a repeated name gets a number.
    pub fn column_names(&self) -> Vec<String> {
        let mut names: Vec<String> = Vec::new();
        for column in &self.columns {
            let (mut name, mut number) = (column.name.clone(), 1);
            while names.contains(&name) {
                number += 1;
                name = format!("{}_{number}", column.name);
            }
            names.push(name);
        }
        names
    }
}
