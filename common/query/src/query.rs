//! A parsed query, with its parameters filled in.

use crate::aggregate::Aggregate;
use crate::fields::{FieldPath, Fields};
use crate::filter::{Filter, Source};
use crate::restriction::Restriction;
use rangedb_types::Span;
use rangedb_types::limits::KEY_BYTES_MAX;

/// A valid query. [`Query::parse`] makes one.
#[derive(Clone, Debug)]
pub struct Query {
    pub(crate) is_explain: bool,
    pub(crate) prefix: Vec<u8>,
    pub(crate) fields: Fields,
    pub(crate) filter: Filter,
    pub(crate) columns: Vec<String>,
    pub(crate) shape: Shape,
    pub(crate) limit: Option<u64>,
}

/// What a query makes of the rows that match.
#[derive(Clone, Debug)]
pub(crate) enum Shape {
    /// In key order if `order` is empty. Otherwise it ends with the key, and there is a limit.
    Rows { cells: Vec<Source>, order: Vec<Sort<Source>> },
    /// A group has the values of `by` and then those of `aggregates`. `cells` and `order` are positions among them.
    Groups {
        by: Vec<Source>,
        aggregates: Vec<Aggregate>,
        cells: Vec<usize>,
        order: Vec<Sort<usize>>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sort<T> {
    pub by: T,
    pub is_descending: bool,
}

impl Query {
    #[must_use]
    pub const fn is_explain(&self) -> bool {
        self.is_explain
    }

    /// The names of the columns of `SELECT`, which differ from each other.
    #[must_use]
    pub fn columns(&self) -> &[String] {
        &self.columns
    }

    /// The keys of the prefix that the conditions on `_key` leave. `None` if there are none.
    #[must_use]
    pub fn span(&self) -> Option<Span> {
        let spans = self.key_spans().into_iter();
        spans.reduce(|first, last| Span { start: first.start, end: last.end }).and_then(shortened)
    }

    /// The parts of [`Self::span`] in which keys can match, in order.
    #[must_use]
    pub fn key_spans(&self) -> Vec<Span> {
        let prefix = Span::of_prefix(&self.prefix);
        match Restriction::of(&self.filter, Source::Key) {
            Some(keys) => keys.spans.iter().filter_map(|span| span.intersect(&prefix)).collect(),
            None => vec![prefix],
        }
    }

    /// The only keys that can match, in order, if the filter lists them: `_key IN (…)`.
    #[must_use]
    pub fn listed_keys(&self) -> Option<Vec<Vec<u8>>> {
        let keys = Restriction::of(&self.filter, Source::Key).filter(|keys| keys.is_points)?;
        Some(keys.spans.into_iter().map(|span| span.start).collect())
    }

    /// The index encodings that a field can have in a matching row. `None`: any.
    #[must_use]
    pub fn restriction(&self, field: &FieldPath) -> Option<Restriction> {
        let position = self.fields.paths().iter().position(|path| path == field)?;
        Restriction::of(&self.filter, Source::Field(position))
    }

    /// False if the keys and versions of rows are enough.
    #[must_use]
    pub fn reads_values(&self) -> bool {
        !self.fields.paths().is_empty()
    }

    /// True if the result consists of the rows of all pages, in the order of their keys.
    #[must_use]
    pub fn is_in_key_order(&self) -> bool {
        matches!(&self.shape, Shape::Rows { order, .. } if order.is_empty())
    }

    /// The number of matching rows after which the query can stop reading.
    #[must_use]
    pub fn rows_wanted(&self) -> Option<u64> {
        self.limit.filter(|limit| *limit == 0 || self.is_in_key_order())
    }
}

/// The same keys with bounds of at most one byte more than a key may have. `None` if there are none.
fn shortened(mut span: Span) -> Option<Span> {
    span.start.truncate(KEY_BYTES_MAX + 1);
    span.end.truncate(KEY_BYTES_MAX + 1);
    Span::new(span.start, span.end).ok()
}
