//! The limits of queries.

/// The text of a query.
pub const SQL_BYTES_MAX: usize = 64 << 10;
pub const TOKENS_MAX: usize = 1000;
/// Parentheses and `NOT` inside each other. It bounds the recursion of all functions on conditions.
pub const NESTING_MAX: usize = 32;
/// All parameters together. Every page of every range receives them.
pub const PARAMETER_BYTES_MAX: usize = 256 << 10;
/// Different fields in one query. A set of them is a `u64`.
pub const FIELDS_MAX: usize = 64;
/// The items of `SELECT`, of `GROUP BY` and of `ORDER BY`.
pub const COLUMNS_MAX: usize = 64;
/// The `LIMIT` of rows that have to be sorted.
pub const SORTED_ROWS_MAX: u64 = 10_000;
pub const GROUPS_MAX: usize = 10_000;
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
