//! The items of `SELECT`, `GROUP BY` and `ORDER BY`, and what a name in them means.
//!
//! SQLite prefers a column of the table to an alias, except for a whole item of `ORDER BY`. There is no schema here, so
//! the fields that the query has named take the place of those columns.

use super::lexer::{Kind, Token};
use super::parser::{Column, Item, Parsed, Parser};
use super::unsupported::is_reserved;
use crate::expression::{Expression, Source};
use crate::fields::FieldPath;
use crate::limits::COLUMNS_MAX;
use crate::query::Sort;

/// What may follow the expression of an item of `GROUP BY` or `ORDER BY`. The empty text is the end of the query.
const ITEM_ENDS: [&str; 10] =
    ["", ";", ",", "ASC", "DESC", "NULLS", "HAVING", "ORDER", "LIMIT", "OFFSET"];

impl<'a> Parser<'a> {
    /// The items of a clause. `parse` reads those between two commas.
    pub fn items<T>(&mut self, parse: fn(&mut Self, &mut Vec<T>) -> Parsed<()>) -> Parsed<Vec<T>> {
        let mut items = Vec::new();
        while items.is_empty() || self.accept(",") {
            let token = self.peek();
            parse(self, &mut items)?;
            if items.len() > COLUMNS_MAX {
                return Err(self.error(token, format!("a clause has at most {COLUMNS_MAX} items")));
            }
        }
        Ok(items)
    }

    pub fn select_item(&mut self, columns: &mut Vec<Column<'a>>) -> Parsed<()> {
        let (token, second, third) = (self.peek(), self.peek_after(1), self.peek_after(2));
        if self.accept("*") {
            for source in [Source::Key, self.field(token, FieldPath::default())?] {
                let item = Item { token, expression: Expression::Source(source), bytes: 0 };
                columns.push(Column { item, name: self.column_name(source), is_alias: false });
            }
            return Ok(());
        }
        if (token.is("TOP") && second.kind == Kind::Number) || (token.is("ALL") && is_name(second))
        {
            return Err(self.unexpected("a field"));
        }
        let item = self.item(Self::expression)?;
        let ends_after_next = self.peek_after(1).is(",") || self.peek_after(1).is("FROM");
        let is_alias = self.accept("AS") || (is_name(self.peek()) && ends_after_next);
        let name = match self.peek().kind {
            _ if !is_alias => self.default_name(&item, third),
            Kind::Word | Kind::Name => self.advance().content(),
            _ => return Err(self.unexpected("the name of the column")),
        };
        columns.push(Column { item, name, is_alias });
        Ok(())
    }

    /// A field and an aggregate of a field have one spelling. Other items are named by their text.
    fn default_name(&self, item: &Item<'_>, third: Token<'_>) -> String {
        if let Some(source) = item.expression.source() {
            return self.column_name(source);
        }
        if let (Expression::Slot(slot), Kind::Word) = (&item.expression, item.token.kind)
            && let Some(source) = self.aggregates[*slot].of.source()
            && !third.is("DISTINCT")
        {
            let counts_rows = third.is("*") || third.is("1");
            let argument = if counts_rows { "*".to_owned() } else { self.column_name(source) };
            return format!("{}({argument})", item.token.text.to_ascii_lowercase());
        }
        self.text_since(item.token).to_owned()
    }

    pub fn group_item(&mut self, groups: &mut Vec<Expression>) -> Parsed<()> {
        let token = self.peek();
        let by = self.column_or_expression(|aliased| aliased.source().is_some())?;
        if has_aggregate(&by) {
            return Err(self.error(token, "GROUP BY takes values of rows, not aggregates"));
        }
        groups.push(by);
        Ok(())
    }

    pub fn order_item(&mut self, order: &mut Vec<(Token<'a>, Sort)>) -> Parsed<()> {
        let token = self.peek();
        let by = self.column_or_expression(|_| true)?;
        let is_descending = !self.accept("ASC") && self.accept("DESC");
        let mut has_nulls_greatest = false;
        if self.accept("NULLS") {
            let is_last = self.accept("LAST");
            if !is_last && !self.accept("FIRST") {
                return Err(self.unexpected("FIRST or LAST"));
            }
            has_nulls_greatest = is_last != is_descending && by.source() != Some(Source::Key);
        }
        order.push((token, Sort { by, is_descending, has_nulls_greatest }));
        Ok(())
    }

    /// `hides_field` tells whether an alias of an expression, as the whole item, is preferred to a field of its name.
    fn column_or_expression(&mut self, hides_field: fn(&Expression) -> bool) -> Parsed<Expression> {
        let parentheses = (0..).take_while(|at| self.peek_after(*at).is("(")).count();
        let (token, length) = (self.peek_after(parentheses), 2 * parentheses + 1);
        let is_alone = (parentheses + 1..length).all(|at| self.peek_after(at).is(")"))
            && ITEM_ENDS.iter().any(|end| self.peek_after(length).is(end));
        let column = match token.kind {
            Kind::Number if is_alone => Some(self.numbered(token)?),
            Kind::Word | Kind::Name if is_alone => {
                self.aliased(token).filter(|it| hides_field(&it.expression))
            }
            _ => None,
        };
        if let Some(item) = column.cloned() {
            for _ in 0..length {
                self.advance();
            }
            return self.count_copy(item);
        }
        match self.expression()? {
            Expression::Constant(_) if !is_name(token) => Err(self.error(token, "a constant neither sorts nor groups; the name of a field has double quotes or none")),
            expression => Ok(expression),
        }
    }

    /// A name inside an expression.
    pub fn field_or_alias(&mut self) -> Parsed<Expression> {
        let (name, after) = (self.peek(), self.peek_after(1));
        let is_field =
            self.is_in_row || after.is(".") || after.is("[") || self.is_known_field(name);
        let aliased = if is_field { None } else { self.aliased(name).cloned() };
        let Some(item) = aliased else { return self.source().map(Expression::Source) };
        self.advance();
        self.count_copy(item)
    }

    fn aliased(&self, name: Token<'_>) -> Option<&Item<'a>> {
        let name = name.content();
        let column = self.columns.iter().find(|it| it.is_alias && it.name == name)?;
        Some(&column.item).filter(|it| !(self.is_in_group_by && has_aggregate(&it.expression)))
    }

    fn numbered(&self, number: Token<'_>) -> Parsed<&Item<'a>> {
        let position = number.text.parse::<usize>().ok().and_then(|it| it.checked_sub(1));
        let column = position.and_then(|position| self.columns.get(position));
        let message = format!("the number of a column is from 1 to {}", self.columns.len());
        column.map(|column| &column.item).ok_or_else(|| self.error(number, message))
    }
}

/// `ISNULL` and `NOTNULL` are operators in SQLite, which must not pass as aliases.
fn is_name(token: Token<'_>) -> bool {
    let is_keyword = is_reserved(token.text) || token.is("ISNULL") || token.is("NOTNULL");
    matches!(token.kind, Kind::Word | Kind::Name) && !is_keyword
}

fn has_aggregate(expression: &Expression) -> bool {
    matches!(expression, Expression::Slot(_)) || expression.operands().iter().any(has_aggregate)
}
