//! Why a query is refused, or has no result.

use crate::limits::{GROUP_TEXT_BYTES_MAX, HELD_BYTES_MAX, ROW_BYTES_MAX, SORTED_ROWS_MAX};

/// Why a query is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// Line and column count from 1, in characters. Clients read them from the start of the message.
    #[error("line {line}, column {column}: {message}")]
    Sql { line: usize, column: usize, message: String },
    #[error("{0}")]
    Parameters(String),
}

impl QueryError {
    /// An error at a byte offset of the text.
    pub(crate) fn at(sql: &str, offset: usize, message: impl Into<String>) -> Self {
        let before = sql[..sql.floor_char_boundary(offset)].trim_start_matches('\u{feff}');
        let line = before.matches('\n').count() + 1;
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        Self::Sql { line, column, message: message.into() }
    }
}

/// Why a valid query has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResultError {
    /// Stored values do not fit the query.
    #[error("{0}")]
    Data(String),
    #[error(
        "the query sorts more than {SORTED_ROWS_MAX} rows, with those before its OFFSET; it needs a LIMIT within them, and a cursor for the rest"
    )]
    TooManySortedRows,
    #[error("the expressions on the groups of the query read more than {} MiB of text; group by shorter values", GROUP_TEXT_BYTES_MAX >> 20)]
    TooMuchText,
    #[error(
        "the distinct values, groups or sorted rows of the query take more than {} MiB; select smaller fields, or fewer rows",
        HELD_BYTES_MAX >> 20
    )]
    TooLarge,
    #[error("a row of the result takes more than {} MiB; select fewer fields", ROW_BYTES_MAX >> 20)]
    RowTooLarge,
    #[error("a page of a query's result cannot be decoded")]
    Malformed,
}
