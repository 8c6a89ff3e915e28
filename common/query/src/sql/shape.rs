//! Checks that the clauses of a query fit together, and decides what it makes of its rows.

use super::lexer::Token;
use super::parser::{Column, Item, Parsed, Parser};
use crate::expression::{Expression, Source};
use crate::query::{Shape, Sort};
use rangedb_types::text::excerpt;

#[derive(Default)]
pub struct Clauses<'a> {
    pub is_distinct: bool,
    pub groups: Vec<Expression>,
    pub having: Option<Item<'a>>,
    /// Each with the token at which it begins.
    pub order: Vec<(Token<'a>, Sort)>,
}

impl Clauses<'_> {
    pub fn shape(self, parser: &Parser<'_>) -> Parsed<Shape> {
        if !self.groups.is_empty() || !parser.aggregates.is_empty() || self.having.is_some() {
            return self.grouped(parser, "must be in GROUP BY or in an aggregate");
        }
        let cells: Vec<_> = parser.columns.iter().map(|it| it.item.expression.clone()).collect();
        // Rows with their keys are distinct already.
        if self.is_distinct && !cells.contains(&Expression::Source(Source::Key)) {
            let by_cells = Self { is_distinct: false, groups: cells, ..self };
            return by_cells
                .grouped(parser, "must be a column of SELECT DISTINCT to sort its rows");
        }
        let mut order: Vec<Sort> = self.order.into_iter().map(|(_, sort)| sort).collect();
        order.push(Sort::BY_KEY);
        if order[0] == Sort::BY_KEY {
            order.clear();
        }
        Ok(Shape::Rows { cells, order })
    }

    /// `rule` is the error for a field that may differ between the rows of a group.
    fn grouped(self, parser: &Parser<'_>, rule: &str) -> Parsed<Shape> {
        let (by, aggregates) = (self.groups, parser.aggregates.clone());
        let bound = |token: Token<'_>, mut expression: Expression| {
            let Err(source) = bind(&mut expression, &by, aggregates.len()) else {
                return Ok(expression);
            };
            let name = parser.column_name(source);
            let is_alias = parser.columns.iter().any(|it| it.is_alias && it.name == name);
            let hint =
                if is_alias { "; here it means the field, so choose another alias" } else { "" };
            Err(parser.error(token, format!("`{}` {rule}{hint}", excerpt(name.as_bytes()))))
        };
        let cells =
            parser.columns.iter().map(|it| bound(it.item.token, it.item.expression.clone()));
        let cells = cells.collect::<Parsed<Vec<_>>>()?;
        let having =
            self.having.map_or(Ok(Expression::ALWAYS), |it| bound(it.token, it.expression))?;
        let mut order = Vec::new();
        for (token, sort) in self.order {
            order.push(Sort { by: bound(token, sort.by)?, ..sort });
        }
        Ok(Shape::Groups { by, aggregates, having, is_distinct: self.is_distinct, cells, order })
    }
}

/// Replaces the items of `GROUP BY` in an expression by their slots. The error is a source outside of them.
fn bind(expression: &mut Expression, by: &[Expression], first_slot: usize) -> Result<(), Source> {
    if let Some(position) = by.iter().position(|item| *item == *expression) {
        *expression = Expression::Slot(first_slot + position);
    }
    match expression.source() {
        Some(source) => Err(source),
        None => expression.operands_mut().iter_mut().try_for_each(|it| bind(it, by, first_slot)),
    }
}

/// Clients make objects of rows, so a repeated name gets a number.
pub fn column_names(columns: &[Column<'_>]) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    for column in columns {
        let (mut name, mut number) = (column.name.clone(), 1);
        while names.contains(&name) {
            number += 1;
            name = format!("{}_{number}", column.name);
        }
        names.push(name);
    }
    names
}
