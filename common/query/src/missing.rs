//! The fields that no row has. They are `NULL`, except that `name = "Ann"` is an error: its author meant `'Ann'`.
//!
//! Invariant: that error depends on all rows of the span, and not on the page. So if the examined rows lack a quoted
//! name, a further query searches for it.

use crate::dialect::Dialect;
use crate::error::ResultError;
use crate::expression::{Expression, Source};
use crate::fields::{FieldPath, Step};
use crate::query::{Query, Shape};
use crate::scalar::Scalar;
use crate::sql::{StaticType, static_type};
use crate::stop::shown;
use crate::types::{FieldTypes, Types};
use crate::value::Value;
use std::collections::BTreeMap;

/// A name in double quotes that is compared with text, or with fields that may have text.
#[derive(Clone, Debug, Default)]
pub struct QuotedName {
    pub path: FieldPath,
    is_compared_with_text: bool,
    compared_fields: Vec<FieldPath>,
}

impl Query {
    /// The quoted names that the examined rows lack.
    pub fn unseen_quoted_names(&self, types: &FieldTypes) -> Vec<QuotedName> {
        if self.quoted_fields == 0 || self.is_explain || self.dialect() == Dialect::Fifth {
            return Vec::new();
        }
        let mut open = vec![&self.filter];
        match &self.shape {
            Shape::Rows { cells, order } => {
                open.extend(cells.iter().chain(order.iter().map(|it| &it.by)));
            }
            Shape::Groups { by, aggregates, .. } => {
                open.extend(by.iter().chain(aggregates.iter().map(|it| &it.of)));
            }
        }
        let (mut names, paths) = (BTreeMap::<usize, QuotedName>::new(), self.fields.paths());
        let is_unseen =
            |it: &usize| self.quoted_fields & (1 << *it) != 0 && types.of(*it) == Types::NONE;
        while let Some(expression) = open.pop() {
            open.extend(expression.operands());
            for (operand, other) in comparisons_with_text(expression) {
                let Some(field) = field_of(operand).filter(is_unseen) else { continue };
                let name = names.entry(field).or_default();
                name.path.clone_from(&paths[field]);
                match other.map(|other| &paths[other]) {
                    None => name.is_compared_with_text = true,
                    Some(path) if name.compared_fields.contains(path) => {}
                    Some(path) => name.compared_fields.push(path.clone()),
                }
            }
        }
        names.into_values().collect()
    }

    /// The notice about the fields that the examined rows lack, if there are any.
    pub fn notice_of_missing(&self, types: &FieldTypes) -> Option<String> {
        let paths = self.fields.paths().iter().enumerate();
        let missing = paths.filter(|(field, _)| types.of(*field) == Types::NONE);
        let names: Vec<_> =
            missing.map(|(_, path)| format!("`{}`", shown(path.to_string().as_bytes()))).collect();
        (!names.is_empty()).then(|| {
            let names = names.join(", ");
            format!(
                "no row examined has {names}, which is NULL; DESCRIBE \"prefix\" lists the fields"
            )
        })
    }

    fn types_of(&self, path: &FieldPath, types: &FieldTypes) -> Types {
        let field = self.fields.paths().iter().position(|it| it == path);
        field.map_or(Types::NONE, |field| types.of(field))
    }
}

impl QuotedName {
    /// The text and the parameters of a query that ends at the first row with this field.
    pub fn search(&self, query: &Query) -> (String, Vec<String>) {
        let columns: Vec<_> =
            self.compared_fields.iter().map(|path| format!("{path} IS NULL")).collect();
        let columns = if columns.is_empty() { "1".to_owned() } else { columns.join(", ") };
        let (rows, parameters) = query.rows_of_span();
        let filter = format!("typeof(_value) = 'object' AND {} IS NOT NULL", self.path);
        (format!("SELECT {columns} {rows} AND {filter} LIMIT 1"), parameters)
    }

    /// Judges the name by the rows that its [search](Self::search) has examined.
    pub fn check(&self, search: &Query, types: &FieldTypes, rows: u64) -> Result<(), ResultError> {
        let has_text = |path| search.types_of(path, types).has_any(Types::TEXT);
        let meets_text = self.is_compared_with_text || self.compared_fields.iter().any(has_text);
        let is_missing = rows > 0 && search.types_of(&self.path, types) == Types::NONE;
        match &self.path.0[..] {
            [Step::Member(name)] if is_missing && meets_text => {
                let quoted = |quote: &str| shown(name.replace(quote, &quote.repeat(2)).as_bytes());
                let (field, text) = (quoted("\""), quoted("'"));
                Err(ResultError::Data(format!(
                    "no row has the field \"{field}\", which is compared with text. Double quotes name a field, and text \
                     has single quotes: '{text}'. For a field that all rows may lack, write _value.\"{field}\""
                )))
            }
            _ => Ok(()),
        }
    }
}

/// The operands that a condition may compare with text, each with the field on which that depends.
fn comparisons_with_text(condition: &Expression) -> Vec<(&Expression, Option<usize>)> {
    match condition {
        Expression::Compare(_, pair) | Expression::IsSame(pair) => {
            let sides = [(&pair[0], &pair[1]), (&pair[1], &pair[0])].into_iter();
            let with_text = sides.filter_map(|(operand, other)| match other {
                Expression::Source(Source::Field(field)) => Some((operand, Some(*field))),
                Expression::Source(Source::Key) | Expression::Coalesce(_) | Expression::Case(_) => {
                    Some((operand, None))
                }
                _ => (static_type(other) == Some(StaticType::Text)).then_some((operand, None)),
            });
            with_text.collect()
        }
        Expression::In(operand, values) if matches!(values.last(), Some(Value::String(_))) => {
            vec![(&**operand, None)]
        }
        Expression::Like(operand, _) => vec![(&**operand, None)],
        Expression::InArray(pair) => vec![(&pair[0], None)],
        _ => Vec::new(),
    }
}

/// The field whose text an expression is, apart from its case.
fn field_of(expression: &Expression) -> Option<usize> {
    match expression {
        Expression::Source(Source::Field(field)) => Some(*field),
        Expression::Call(Scalar::Lower | Scalar::Upper | Scalar::Fold, of) => field_of(&of[0]),
        _ => None,
    }
}
