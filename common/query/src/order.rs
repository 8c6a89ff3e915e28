//! The orders in which a query needs only the first rows, so that an index or the keys can spare it the others.

use crate::aggregate::{Aggregate, Function};
use crate::encoding::{decode_exact, encode_for_index};
use crate::expression::Source;
use crate::fields::FieldPath;
use crate::query::{Query, Shape, Sort};
use crate::value::Value;
use rangedb_types::Span;

/// An order of rows, as far as an index can have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowOrder {
    /// Without any, the order is that of the keys.
    pub fields: Vec<FieldPath>,
    pub is_descending: bool,
    pub nulls: NullPlace,
    pub ties: Ties,
    /// The matching rows that the query needs; not 0.
    pub rows: u64,
    /// Only rows after this one match.
    pub after: Option<CursorRow>,
}

/// Where the rows come whose first field is `NULL`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NullPlace {
    First,
    Last,
    Skipped,
}

/// The order of rows with equal fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ties {
    /// Ascending.
    ByKey,
    /// It does not change the result.
    Any,
    /// Only the rows themselves show it.
    Unknown,
}

/// The row that a cursor names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CursorRow {
    /// The index encoding of each field of the order.
    pub fields: Vec<Vec<u8>>,
    pub key: Vec<u8>,
}

impl Query {
    /// The result depends only on the first matching rows of each of these orders. Empty if there are no such orders,
    /// or the result is in key order.
    pub fn row_orders(&self) -> Vec<RowOrder> {
        match &self.shape {
            Shape::Rows { order, .. } => self.sorted_order(order).into_iter().collect(),
            Shape::Groups { by, aggregates, .. } if by.is_empty() => {
                let orders = aggregates.iter().map(|it| self.extreme_order(it));
                orders.collect::<Option<_>>().unwrap_or_default()
            }
            Shape::Groups { .. } => Vec::new(),
        }
    }

    /// The only one of [`Self::row_orders`], if it is that of the keys.
    pub fn key_walk(&self) -> Option<RowOrder> {
        let [order] = <[RowOrder; 1]>::try_from(self.row_orders()).ok()?;
        order.fields.is_empty().then_some(order)
    }

    /// The keys that the cursor leaves.
    pub(crate) fn keys_after_cursor(&self) -> Span {
        if self.is_in_key_order() {
            return Span { start: self.paging.from.clone(), end: Vec::new() };
        }
        match self.key_walk().and_then(|order| Some((order.after?.key, order.is_descending))) {
            Some((end, true)) => Span { start: Vec::new(), end },
            Some((start, false)) => Span { start, end: Vec::new() },
            None => Span::all(),
        }
    }

    fn sorted_order(&self, order: &[Sort]) -> Option<RowOrder> {
        let first = order.first().filter(|_| self.limit.is_some_and(|limit| limit > 0))?;
        let mut fields = self.leading_field(first.by.source()?)?;
        for sort in &order[fields.len()..] {
            let Some(Source::Field(field)) = sort.by.source() else { break };
            if sort.is_descending != first.is_descending || sort.has_nulls_greatest {
                break;
            }
            fields.push(self.fields.paths()[field].clone());
        }
        let are_nulls_first = first.is_descending == first.has_nulls_greatest;
        Some(RowOrder {
            is_descending: first.is_descending,
            nulls: if are_nulls_first { NullPlace::First } else { NullPlace::Last },
            ties: if order[fields.len()] == Sort::BY_KEY { Ties::ByKey } else { Ties::Unknown },
            rows: self.rows_kept(),
            after: cursor_row(&self.paging.from, order, fields.len()),
            fields,
        })
    }

    fn extreme_order(&self, aggregate: &Aggregate) -> Option<RowOrder> {
        let fields = self.leading_field(aggregate.of.source()?)?;
        matches!(aggregate.function, Function::Min | Function::Max).then_some(RowOrder {
            fields,
            is_descending: aggregate.function == Function::Max,
            nulls: NullPlace::Skipped,
            ties: Ties::Any,
            rows: 1,
            after: None,
        })
    }

    /// The fields of an order by this source. `None` if nothing is stored in that order.
    fn leading_field(&self, source: Source) -> Option<Vec<FieldPath>> {
        match source {
            Source::Key => Some(Vec::new()),
            Source::Field(field) => Some(vec![self.fields.paths()[field].clone()]),
            Source::Version => None,
        }
    }
}

/// Decodes the sort key with which the bytes begin. Its first `count` values are fields.
fn cursor_row(sort_key: &[u8], order: &[Sort], count: usize) -> Option<CursorRow> {
    let inverted: Vec<u8> = sort_key.iter().map(|byte| !byte).collect();
    let (mut values, mut at) = (Vec::new(), 0);
    for _ in order {
        // The tag of a type is small unless the encoding is inverted.
        let mut rest = if *sort_key.get(at)? < 0x80 { &sort_key[at..] } else { &inverted[at..] };
        values.push(decode_exact(&mut rest)?);
        at = sort_key.len() - rest.len();
    }
    let Value::String(key) = values.pop()? else { return None };
    let mut fields = vec![Vec::new(); count];
    for (value, field) in values.iter().zip(&mut fields) {
        encode_for_index(value, field);
    }
    Some(CursorRow { fields, key: key.into_owned() })
}
