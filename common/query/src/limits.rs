//! The limits of queries.

/// The text of a query.
pub const SQL_BYTES_MAX: usize = 64 << 10;
pub const TOKENS_MAX: usize = 1000;
/// Parentheses, calls, `CASE`, `NOT` and signs inside each other.
pub const NESTING_MAX: usize = 32;
/// The arithmetic operators of a query. With [`NESTING_MAX`] it bounds the recursion of all functions on expressions.
pub const OPERATORS_MAX: usize = 200;
/// The copies of expressions that the parser makes for aliases, `nullif`, `BETWEEN`, `IN` and `CASE x WHEN`. They count
/// with their text, their parameters, and [`TOKEN_BYTES`] for each token.
pub const COPIED_BYTES_MAX: usize = 512 << 10;
pub const TOKEN_BYTES: usize = 256;
/// All parameters together. Every page of every range receives them.
pub const PARAMETER_BYTES_MAX: usize = 256 << 10;
/// Different fields in one query. A set of them is a `u64`.
pub const FIELDS_MAX: usize = 64;
/// The items of `SELECT`, of `GROUP BY` and of `ORDER BY`.
pub const COLUMNS_MAX: usize = 64;
/// Skipped rows are read and sent to the gateway like others.
pub const OFFSET_MAX: u64 = 1_000_000;
/// The text that functions and patterns read in all groups of a query. One step may read all of it.
pub const GROUP_TEXT_BYTES_MAX: usize = 128 << 20;
/// The rows of a result that has to be sorted, with those that `OFFSET` skips. Groups are limited by bytes alone.
pub const SORTED_ROWS_MAX: u64 = 10_000;
/// The groups that a gateway evaluates without a pause.
pub const GROUPS_PER_STEP_MAX: usize = 1000;
/// The groups or sorted rows that a gateway holds for one query.
pub const HELD_BYTES_MAX: usize = 32 << 20;
/// One row of a result, with the values by which it is sorted. It fits into a message between processes.
pub const ROW_BYTES_MAX: usize = 20 << 20;
/// A value with more levels of objects and arrays does not count as JSON.
pub const JSON_DEPTH_MAX: usize = 100;
/// An index holds so many bytes of a string.
pub const INDEXED_STRING_BYTES_MAX: usize = 256;
/// A part of a `LIKE` pattern between two `%` that contains `_`. The state of its search is a `u64`.
pub const WILDCARD_PART_BYTES_MAX: usize = 64;
