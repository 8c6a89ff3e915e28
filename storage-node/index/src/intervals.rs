//! The entries of an index that a filter can match.
//!
//! An index fits if the filter restricts its first field. As long as a field is restricted to single values, the next
//! one narrows each of them: `a IN (1, 2) AND b > 5` gives two intervals of an index of `a, b`.

use crate::build::Index;
use crate::entries::UNPARSED;
use rangedb_query::Query;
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
}

/// Disjoint intervals with the entries of all parsed values that match. `None` if the index does not fit.
pub(crate) fn intervals(index: &Index, query: &Query) -> Option<Vec<Interval>> {
    let paths = index.fields.paths();
    let mut found: Option<Vec<Interval>> = None;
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
        let mut narrowed = Vec::new();
        for before in fixed {
            narrowed.extend(restriction.spans.iter().map(|span| Interval {
                lower: [before, &span.start[..]].concat(),
                upper: [before, &span.end[..]].concat(),
                is_point,
            }));
        }
        found = Some(narrowed);
        if !restriction.is_points {
            break;
        }
    }
    found
}
