//! Whether an index has the order of a query, and which of its entries a [walk](crate::walk) reads.
//!
//! An index of `shop, total` serves `WHERE shop = 7 ORDER BY total NULLS LAST` by three intervals: the unparsed values,
//! the entries of shop 7 with a total, and those without one. A cursor cuts off what lies before its row.

use crate::build::{Build, UNPARSED};
use crate::intervals::intervals;
use rangedb_mvcc::key::encode_key;
use rangedb_query::{
    Fields, NullPlace, Query, RowOrder, Ties, Value, encode_for_index, index_encoding_len,
    is_exact_in_index,
};
use rangedb_types::Span;
use rangedb_types::key::{next_key, prefix_end};
use std::ops::Range;
use std::sync::Arc;

/// A build whose entries are in the order of a query.
#[derive(Clone, Debug)]
pub struct IndexOrder {
    /// The name of the index.
    pub name: String,
    pub(crate) build: Arc<Build>,
    pub(crate) fields: Fields,
    /// The fields with which the order begins. The filter fixes those before them.
    pub(crate) sorted: Range<usize>,
    /// Entries whose sorted fields are exact and equal are in the order of the query, too.
    pub(crate) decides_ties: bool,
    /// Entries without their heads, in the order in which they are read.
    pub(crate) intervals: Vec<Span>,
}

impl IndexOrder {
    /// `None` if the index does not have the order.
    pub(crate) fn new(build: &Arc<Build>, query: &Query, order: &RowOrder) -> Option<Self> {
        let (index, paths) = (&build.index, build.index.fields.paths());
        let first = paths.iter().position(|path| Some(path) == order.fields.first())?;
        let mut fixed = Vec::new();
        for path in &paths[..first] {
            let only = query.restriction(path).filter(|it| it.is_points && it.spans.len() == 1)?;
            fixed.extend_from_slice(&only.spans[0].start);
        }
        let count = paths[first..].iter().zip(&order.fields).take_while(|(a, b)| a == b).count();
        let key_follows = order.ties == Ties::ByKey && first + count == paths.len();
        let mut this = Self {
            name: index.definition.name.clone(),
            build: Arc::clone(build),
            fields: index.fields.clone(),
            sorted: first..first + count,
            decides_ties: count == order.fields.len() && (key_follows || order.ties == Ties::Any),
            intervals: vec![Span::of_prefix(&[UNPARSED])],
        };
        let mut matching = match intervals(index, query) {
            Some(all) => {
                all.matching.into_iter().map(|it| Span { start: it.lower, end: it.upper }).collect()
            }
            None => vec![Span::all()],
        };
        if order.is_descending {
            matching.reverse();
        }
        for section in this.sections(&fixed, order) {
            this.intervals.extend(matching.iter().filter_map(|it| it.intersect(&section)));
        }
        Some(this)
    }

    /// The entries that begin with `fixed` and may follow the cursor, in the order in which they are read.
    fn sections(&self, fixed: &[u8], order: &RowOrder) -> Vec<Span> {
        let mut null = fixed.to_vec();
        encode_for_index(&Value::Null, &mut null);
        let values = Span { start: prefix_end(&null), end: [fixed, &[UNPARSED]].concat() };
        let mut sections = match order.nulls {
            NullPlace::First => vec![Span::of_prefix(&null), values],
            NullPlace::Last => vec![values, Span::of_prefix(&null)],
            NullPlace::Skipped => vec![values],
        };
        let Some(after) = &order.after else { return sections };
        let fields = [fixed, &after.fields[..self.sorted.len()].concat()].concat();
        let Some(at) = sections.iter().position(|it| it.contains(&fields)) else { return sections };
        let tie = self.tie(&fields);
        let (mut equal, mut beyond) =
            (Span::of_prefix(tie.unwrap_or(&fields)), sections[at].clone());
        if order.is_descending {
            beyond.end.clone_from(&equal.start);
        } else {
            beyond.start.clone_from(&equal.end);
        }
        if tie.is_none() {
            equal.start.extend(next_key(&encode_key(&after.key)));
        }
        sections.splice(..=at, [equal, beyond].into_iter().filter(|it| it.start < it.end));
        sections
    }

    /// How the entries begin whose rows may sort on either side of a row with these fields. `None` if there are none.
    pub(crate) fn tie<'a>(&self, fields: &'a [u8]) -> Option<&'a [u8]> {
        let mut end = 0;
        for (at, field) in encodings(fields).enumerate().take(self.sorted.end) {
            end += field.len();
            if self.sorted.contains(&at) && !is_exact_in_index(field) {
                return Some(&fields[..end]);
            }
        }
        (!self.decides_ties).then(|| &fields[..end])
    }

    /// The fields of an entry without its head.
    pub(crate) fn fields_of<'a>(&self, entry: &'a [u8]) -> &'a [u8] {
        if entry.starts_with(&[UNPARSED]) {
            return &[UNPARSED];
        }
        let length: usize = encodings(entry).take(self.fields.paths().len()).map(<[u8]>::len).sum();
        &entry[..length]
    }
}

pub(crate) fn encodings(mut fields: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = index_encoding_len(fields)?;
        fields.split_off(..length)
    })
}
