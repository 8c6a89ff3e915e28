//! Queries: a subset of SQL over JSON values (`docs/develop/queries.md`).
//!
//! A gateway and the storage nodes parse the same text into a [`Query`]. A node passes the rows of a page to a
//! [`Collector`], and the gateway passes the pages to a [`Merger`].
//!
//! Invariants: a result does not depend on how the rows are divided into pages; a value that does not fit its
//! use is an error only if the result depends on it.

mod aggregate;
mod arithmetic;
mod cast;
mod collector;
mod cursor;
mod dialect;
mod encoding;
mod error;
mod evaluation;
mod expression;
mod fields;
mod framing;
mod json;
mod like;
pub mod limits;
mod merger;
mod misfit;
mod missing;
mod mixture;
mod number;
mod order;
mod partial;
mod problem;
mod query;
mod restriction;
mod sample;
mod scalar;
mod sql;
mod stop;
mod sum;
#[cfg(test)]
mod tests;
mod time;
mod types;
mod value;

pub use collector::{Collector, Progress};
pub use cursor::CursorError;
pub use dialect::Dialect;
pub use encoding::{encode_for_index, index_encoding_len, is_exact_in_index, mixture_spans};
pub use error::{QueryError, ResultError};
pub use fields::{FieldPath, Fields, Row};
pub use limits::FIELDS_MAX;
pub use merger::{Cells, Merger};
pub use missing::QuotedName;
pub use number::Number;
pub use order::{CursorRow, NullPlace, RowOrder, Ties};
pub use query::Query;
pub use restriction::Restriction;
pub use sample::Sample;
pub use types::FieldTypes;
pub use value::Value;
