//! Turns a [misfit](crate::misfit) into an error that names the key and the field.

use crate::error::ResultError;
use crate::expression::{Expression, Source};
use crate::misfit::Misfit;
use crate::query::{Query, Shape};
use rangedb_types::text::{excerpt, printable, shortened};

/// Longer keys and names lose their middle in a message.
const SHOWN_BYTES_MAX: usize = 120;

impl Query {
    /// How a message names the value of an expression, and how its advice writes it.
    pub(crate) fn names_of(&self, expression: &Expression) -> (String, String) {
        let Some(source) = self.first_source(expression) else {
            return ("a computed value".to_owned(), "…".to_owned());
        };
        let name = match source {
            Source::Key => "_key".to_owned(),
            Source::Version => "_version".to_owned(),
            Source::Field(field) => shown(self.fields.paths()[field].to_string().as_bytes()),
        };
        if expression.source().is_some() {
            (format!("`{name}`"), name)
        } else {
            (format!("a value computed from `{name}`"), "…".to_owned())
        }
    }

    fn first_source(&self, expression: &Expression) -> Option<Source> {
        if let (Expression::Slot(slot), Shape::Groups { by, aggregates, .. }) =
            (expression, &self.shape)
        {
            return self.first_source(aggregates.iter().map(|it| &it.of).chain(by).nth(*slot)?);
        }
        let of_operands = || expression.operands().iter().find_map(|it| self.first_source(it));
        expression.source().or_else(of_operands)
    }
}

/// A key or a name, for a message.
pub fn shown(bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok(text) => printable(&shortened(text, SHOWN_BYTES_MAX)).into_owned(),
        Err(_) => excerpt(bytes),
    }
}

/// Why a row or a group is not evaluated to its end.
pub enum Stop<'a> {
    Misfit(Misfit<'a>),
    RowTooLarge,
}

impl<'a> From<Misfit<'a>> for Stop<'a> {
    fn from(misfit: Misfit<'a>) -> Self {
        Self::Misfit(misfit)
    }
}

impl Stop<'_> {
    /// `key` is that of the row; a group has none.
    pub fn into_error(self, query: &Query, key: Option<&[u8]>) -> ResultError {
        let Self::Misfit(Misfit { of, problem }) = self else { return ResultError::RowTooLarge };
        let (name, operand) = query.names_of(of);
        let place = key.map_or_else(String::new, |key| format!("at the key `{}`, ", shown(key)));
        ResultError::Data(place + &problem.explain(&name, &operand))
    }
}
