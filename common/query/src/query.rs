//! A parsed query, with its parameters filled in.

use crate::aggregate::Aggregate;
use crate::cursor::{CursorError, Paging, SAME_LIMIT};
use crate::dialect::Dialect;
use crate::encoding::encode_exact;
use crate::evaluation::Input;
use crate::expression::{Expression, Source};
use crate::fields::{FieldPath, Fields};
use crate::limits::SORTED_ROWS_MAX;
use crate::restriction::Restriction;
use crate::value::Value;
use rangedb_types::limits::KEY_BYTES_MAX;
use rangedb_types::{Span, Timestamp};
use std::cell::Cell;

/// A valid query. [`Query::parse`] makes one.
#[derive(Clone, Debug)]
pub struct Query {
    pub is_explain: bool,
    /// The result of `DESCRIBE` is that of a [`Sample`](crate::Sample).
    pub is_describe: bool,
    pub(crate) prefix: Vec<u8>,
    pub(crate) fields: Fields,
    pub(crate) filter: Expression,
    /// The names of the columns of `SELECT`, which differ from each other.
    pub columns: Vec<String>,
    pub(crate) shape: Shape,
    pub(crate) limit: Option<u64>,
    pub(crate) offset: u64,
    pub(crate) paging: Paging,
    /// The set of the fields that are written as one name in double quotes.
    pub(crate) quoted_fields: u64,
}

/// What a query makes of the rows that match.
#[derive(Clone, Debug)]
pub(crate) enum Shape {
    /// In key order if `order` is empty. Otherwise it ends with the key.
    Rows { cells: Vec<Expression>, order: Vec<Sort> },
    /// `by` and `aggregates` read rows. The other expressions read their results, as [`Expression::Slot`].
    Groups {
        by: Vec<Expression>,
        aggregates: Vec<Aggregate>,
        having: Expression,
        /// Of groups with equal cells, only the first counts.
        is_distinct: bool,
        cells: Vec<Expression>,
        order: Vec<Sort>,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Sort {
    pub by: Expression,
    pub is_descending: bool,
    /// `ASC NULLS LAST` or `DESC NULLS FIRST`.
    pub has_nulls_greatest: bool,
}

impl Sort {
    pub const BY_KEY: Self = Self {
        by: Expression::Source(Source::Key),
        is_descending: false,
        has_nulls_greatest: false,
    };

    /// Appends bytes that sort as the value does in this order.
    pub fn encode(&self, value: &Value<'_>, out: &mut Vec<u8>) {
        // `NULL` is one byte, the lowest tag. In the opposite direction it lies beyond all other tags.
        let is_moved = self.has_nulls_greatest && matches!(value, Value::Null);
        let start = out.len();
        encode_exact(value, out);
        if self.is_descending != is_moved {
            out[start..].iter_mut().for_each(|byte| *byte = !*byte);
        }
    }
}

impl Query {
    /// Makes the query return the rows after a cursor, instead of those after its `OFFSET`. Returns the version at
    /// which it must be read.
    ///
    /// Fails unless the cursor is from [`Merger::cursor`](crate::Merger::cursor) of this query.
    pub fn continue_after(&mut self, cursor: &str) -> Result<Timestamp, CursorError> {
        let (version, position) = self.paging.decode(cursor).ok_or(CursorError)?;
        self.paging.cursor = self.paging.encode(SAME_LIMIT, version, &position);
        (self.paging.from, self.offset) = (position.from, position.skip);
        Ok(version)
    }

    /// The cursor that storage nodes must apply; empty if [`Self::span`] and the merger do all.
    pub fn cursor_for_nodes(&self) -> String {
        let is_sorted = matches!(&self.shape, Shape::Rows { order, .. } if !order.is_empty());
        if is_sorted { self.paging.cursor.clone() } else { String::new() }
    }

    #[inline]
    pub(crate) fn input<'a>(&self, key: &'a [u8], value: &'a [u8], version: u64) -> Input<'a> {
        Input {
            key,
            version,
            fields: self.fields.extract(value),
            slots: &[],
            text_bytes_left: Cell::new(usize::MAX),
            dialect: self.dialect(),
        }
    }

    pub const fn dialect(&self) -> Dialect {
        self.fields.dialect()
    }

    /// The keys of the prefix that the conditions on `_key` and the cursor leave. `None` if there are none.
    pub fn span(&self) -> Option<Span> {
        hull(self.key_spans())
    }

    /// [`Self::span`] of the first page.
    pub(crate) fn whole_span(&self) -> Option<Span> {
        hull(self.key_spans_within(&Span::all()))
    }

    /// The parts of [`Self::span`] in which keys can match, in order.
    pub fn key_spans(&self) -> Vec<Span> {
        self.key_spans_within(&self.keys_after_cursor())
    }

    fn key_spans_within(&self, within: &Span) -> Vec<Span> {
        let Some(prefix) = Span::of_prefix(&self.prefix).intersect(within) else {
            return Vec::new();
        };
        match Restriction::of(&self.filter, Source::Key) {
            Some(keys) => keys.spans.iter().filter_map(|span| span.intersect(&prefix)).collect(),
            None => vec![prefix],
        }
    }

    /// The only keys that can match, in order, if the filter lists them: `_key IN (…)`.
    pub fn listed_keys(&self) -> Option<Vec<Vec<u8>>> {
        let keys = Restriction::of(&self.filter, Source::Key).filter(|keys| keys.is_points)?;
        Some(keys.spans.into_iter().map(|span| span.start).collect())
    }

    /// The index encodings that a field can have in a matching row. `None`: any.
    pub fn restriction(&self, field: &FieldPath) -> Option<Restriction> {
        let position = self.fields.paths().iter().position(|path| path == field)?;
        let restriction = Restriction::of(&self.filter, Source::Field(position))?;
        Some(match self.dialect() {
            Dialect::Fifth => Restriction { misfit_types: 0, ..restriction },
            Dialect::Sixth => restriction,
        })
    }

    /// False if the keys and versions of rows are enough.
    pub fn reads_values(&self) -> bool {
        !self.fields.paths().is_empty()
    }

    /// True if the result consists of the rows of all pages, in the order of their keys.
    pub fn is_in_key_order(&self) -> bool {
        matches!(&self.shape, Shape::Rows { order, .. } if order.is_empty())
    }

    /// The number of matching rows after which the query can stop reading.
    pub fn rows_wanted(&self) -> Option<u64> {
        self.limit.filter(|limit| *limit == 0 || self.is_in_key_order()).map(|_| self.rows_kept())
    }

    /// The rows up to the end of `LIMIT`, with those that `OFFSET` skips. Of sorted rows at most one more than are
    /// allowed, which shows that there are too many.
    pub fn rows_kept(&self) -> u64 {
        let rows = match self.limit {
            Some(0) => 0,
            limit => limit.unwrap_or(u64::MAX).saturating_add(self.offset),
        };
        let sorts_rows = matches!(self.shape, Shape::Rows { .. }) && !self.is_in_key_order();
        if sorts_rows { rows.min(SORTED_ROWS_MAX + 1) } else { rows }
    }
}

/// The span around the sorted spans, with bounds of at most one byte more than a key may have. `None` if it has no keys.
fn hull(spans: Vec<Span>) -> Option<Span> {
    let mut span = spans.into_iter().reduce(Span::hull)?;
    span.start.truncate(KEY_BYTES_MAX + 1);
    span.end.truncate(KEY_BYTES_MAX + 1);
    Span::new(span.start, span.end).ok()
}
