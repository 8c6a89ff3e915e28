//! Finds a *mixture*: a value that is sorted or grouped, and is a number in one row and a number as text in another.
//! As `"250"` sorts after 300 and groups apart from 250, the query fails.
//!
//! A walk of an index ends before most rows. It reports what the index has beyond its end, and if that may be a mixture,
//! the gateway runs the query again without walks.

use crate::aggregate::Function;
use crate::error::ResultError;
use crate::expression::{Expression, Source};
use crate::json::number_end;
use crate::query::{Query, Shape};
use crate::scalar::Scalar;
use crate::types::{FieldTypes, Types};
use crate::value::Value;

const NUMBER: u8 = 1;
const NUMERIC_TEXT: u8 = 2;
const UNREAD_NUMBER: u8 = 4;
/// It begins as a number does.
const UNREAD_TEXT: u8 = 8;

/// What the matching rows have had, in one byte for each of the [terms] of a query. The bytes are sent between processes.
#[derive(Clone, Debug, Default)]
pub struct OrderedTypes(pub Vec<u8>);

/// The expressions on rows that are sorted or grouped: the items of `ORDER BY`, or else those of `GROUP BY` and then the
/// aggregates. `None` stands for an aggregate that compares no values.
pub fn terms(query: &Query) -> Vec<Option<&Expression>> {
    match &query.shape {
        Shape::Rows { order, .. } => order.iter().map(|sort| Some(&sort.by)).collect(),
        Shape::Groups { by, aggregates, .. } => {
            let compared = aggregates.iter().map(|it| {
                let is_extreme = matches!(it.function, Function::Min | Function::Max);
                (is_extreme || it.is_distinct).then_some(&it.of)
            });
            by.iter().map(Some).chain(compared).collect()
        }
    }
}

impl Query {
    /// The notice about the first field that is ordered, and has had only numbers as text. Its order is that of text, which
    /// is right for ids, but a likely mistake for amounts.
    pub fn notice_of_text_order(&self, types: &FieldTypes) -> Option<String> {
        let mut ordered: Vec<&Expression> = Vec::new();
        match &self.shape {
            Shape::Rows { order, .. } => ordered.extend(order.iter().map(|sort| &sort.by)),
            Shape::Groups { by, aggregates, order, .. } => {
                let extremes = aggregates.iter();
                let extremes =
                    extremes.filter(|it| matches!(it.function, Function::Min | Function::Max));
                ordered.extend(extremes.map(|it| &it.of));
                ordered.extend(order.iter().filter_map(|sort| match sort.by {
                    Expression::Slot(slot) => by.get(slot.checked_sub(aggregates.len())?),
                    _ => None,
                }));
            }
        }
        let mut open = vec![&self.filter];
        while let Some(expression) = open.pop() {
            open.extend(expression.operands());
            if matches!(expression, Expression::Compare(it, _) if it.less != it.greater) {
                ordered.extend(expression.operands());
            }
        }
        let is_text = |it: Types| it.is_text_numeric() && !it.has_any(Types::NUMBER);
        let field = ordered
            .into_iter()
            .find(|it| matches!(it.source(), Some(Source::Field(at)) if is_text(types.of(at))))?;
        let (name, operand) = self.names_of(field);
        Some(format!(
            "{name} is text, and is ordered as text: '9' is greater than '10'; CAST({operand} AS REAL) orders it as numbers"
        ))
    }
}

impl OrderedTypes {
    #[inline]
    pub fn add(&mut self, term: usize, value: &Value<'_>) {
        match value {
            Value::Number(_) => self.set(term, NUMBER),
            Value::String(text) if number_end(text, 0) == Some(text.len()) => {
                self.set(term, NUMERIC_TEXT);
            }
            _ => {}
        }
    }

    pub fn add_unread(&mut self, term: usize, is_number: bool) {
        self.set(term, if is_number { UNREAD_NUMBER } else { UNREAD_TEXT });
    }

    fn set(&mut self, term: usize, types: u8) {
        if self.0.len() <= term {
            self.0.resize(term + 1, 0);
        }
        self.0[term] |= types;
    }

    pub fn add_page(&mut self, bytes: &[u8]) {
        for (term, types) in bytes.iter().enumerate() {
            self.set(term, *types);
        }
    }

    /// True if there is a mixture, or the rows that a walk has left out may make one.
    pub fn may_be_mixed(&self, query: &Query) -> bool {
        self.find(query, NUMBER | UNREAD_NUMBER, NUMERIC_TEXT | UNREAD_TEXT).is_some()
    }

    pub fn check(&self, query: &Query) -> Result<(), ResultError> {
        let Some(term) = self.find(query, NUMBER, NUMERIC_TEXT) else { return Ok(()) };
        let (name, operand) = query.names_of(term);
        Err(ResultError::Data(format!(
            "{name} is a number in some rows and a number as text in others, which sort and group apart; convert it by \
             CAST({operand} AS REAL), or sort or group by typeof({operand}) too"
        )))
    }

    /// A query that also sorts or groups by the type of a term has asked for the types apart.
    fn find<'q>(&self, query: &'q Query, numbers: u8, texts: u8) -> Option<&'q Expression> {
        let terms = terms(query);
        let has_its_type = |term: &Expression| {
            let mut all = terms.iter().flatten();
            all.any(|it| matches!(it, Expression::Call(Scalar::TypeOf, of) if of[0] == *term))
        };
        let mixed =
            terms.iter().zip(&self.0).filter(|(_, it)| **it & numbers != 0 && **it & texts != 0);
        mixed.filter_map(|(term, _)| *term).find(|term| !has_its_type(term))
    }
}
