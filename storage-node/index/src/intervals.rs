//! The entries of an index that a filter can match.
//!
//! An index fits if the filter restricts its first field. As long as a field is restricted to single values, the next
//! one narrows each of them: `a IN (1, 2) AND b > 5` gives two intervals of an index of `a, b`.
//!
//! A row whose `b` is text makes that filter fail. A query must meet it with every plan, so it has intervals too.

use crate::build::{Index, UNPARSED};
use rangedb_query::Query;
use rangedb_types::Span;
use rangedb_types::key::prefix_end;

/// Each interval costs a seek in every round of the planner.
const INTERVALS_MAX: usize = 10_000;

/// The encoded fields from `lower` to before `upper`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Interval {
    pub lower: Vec<u8>,
    pub upper: Vec<u8>,
    /// It fixes all fields, so its entries are in key order.
    pub is_point: bool,
}

impl Interval {
    /// The entries of values that were not parsed.
    pub fn unparsed() -> Self {
        Self { lower: vec![UNPARSED], upper: prefix_end(&[UNPARSED]), is_point: true }
    }

    /// The entries that begin with these fields, and have the next one in this span.
    pub fn after(fields: &[u8], span: &Span, is_point: bool) -> Self {
        let [lower, upper] = [&span.start, &span.end].map(|bound| [fields, &bound[..]].concat());
        Self { lower, upper, is_point }
    }
}

/// The entries of parsed values that a filter does not exclude.
pub(crate) struct Intervals {
    /// Sorted and disjoint, with all entries of rows that match.
    pub matching: Vec<Interval>,
    /// With the entries of the other rows on which the filter may fail. They are mostly empty.
    pub misfits: Vec<Interval>,
}

/// `None` if the index does not fit.
pub(crate) fn intervals(index: &Index, query: &Query) -> Option<Intervals> {
    let paths = index.fields.paths();
    let (mut found, mut misfits) = (None::<Vec<Interval>>, Vec::new());
    for (at, path) in paths.iter().enumerate() {
        let Some(restriction) = query.restriction(path) else { break };
        let fixed: Vec<&[u8]> = match &found {
            Some(points) => points.iter().map(|point| point.lower.as_slice()).collect(),
            None => vec![&[]],
        };
        if fixed.len() * restriction.spans.len() > INTERVALS_MAX {
            break;
        }
        let is_point = restriction.is_points && at + 1 == paths.len();
        let (mut narrowed, misfit_spans) = (Vec::new(), restriction.misfit_spans());
        for before in fixed {
            narrowed
                .extend(restriction.spans.iter().map(|it| Interval::after(before, it, is_point)));
            misfits.extend(misfit_spans.iter().map(|it| Interval::after(before, it, false)));
        }
        found = Some(narrowed);
        if !restriction.is_points {
            break;
        }
    }
    Some(Intervals { matching: found?, misfits })
}
