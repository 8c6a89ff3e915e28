//! What a filter says about one field or about the key: the spans outside of which no row matches.
//!
//! Invariant: a restriction may be too wide, but never too narrow. The filter is evaluated on every row inside it.

use crate::encoding::{encode_for_index, index_prefix};
use crate::expression::{Comparison, Expression, Source};
use crate::value::Value;
use rangedb_types::key::{next_key, prefix_end};
use rangedb_types::{Span, Touching, merge_spans, reaches};

/// The index encodings that a field has in matching rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restriction {
    /// Sorted and disjoint. Without any, no row matches.
    pub spans: Vec<Span>,
    /// Each span holds one encoding, which is its start.
    pub is_points: bool,
}

impl Restriction {
    /// `None` if the filter does not restrict the source. The spans of `Source::Key` are keys, not encodings.
    pub(crate) fn of(filter: &Expression, source: Source) -> Option<Self> {
        let is_source = |operand: &Expression| operand.source() == Some(source);
        match filter {
            Expression::And(filters) => {
                let mut parts: Vec<_> =
                    filters.iter().filter_map(|it| Self::of(it, source)).collect();
                // Each intersection copies the spans so far, so a long list comes last.
                parts.sort_by_key(|part| part.spans.len());
                parts.into_iter().reduce(Self::intersection)
            }
            Expression::Or(filters) => {
                let parts = filters.iter().map(|it| Self::of(it, source));
                Some(Self::union(parts.collect::<Option<Vec<_>>>()?))
            }
            Expression::Compare(comparison, pair) => match &**pair {
                [left, Expression::Constant(value)] if is_source(left) => {
                    Self::compared(source, *comparison, value)
                }
                [Expression::Constant(value), right] if is_source(right) => {
                    Self::compared(source, comparison.mirrored(), value)
                }
                _ => None,
            },
            Expression::In(operand, values) if is_source(operand) => {
                let parts = values.iter().map(|it| Self::compared(source, Comparison::EQUAL, it));
                Some(Self::union(parts.collect::<Option<Vec<_>>>()?))
            }
            Expression::IsNull(operand) if is_source(operand) && source != Source::Key => {
                let spans = vec![Span::of_prefix(&[Value::Null.type_tag()])];
                Some(Self { spans, is_points: true })
            }
            Expression::Like(operand, pattern) if is_source(operand) => {
                let span = match source {
                    Source::Key => Span::of_prefix(pattern.prefix()),
                    _ => Span::of_prefix(&index_prefix(pattern.prefix())),
                };
                Some(Self { spans: vec![span], is_points: false })
            }
            _ => None,
        }
    }

    fn compared(source: Source, comparison: Comparison, value: &Value<'_>) -> Option<Self> {
        if comparison.less && comparison.greater {
            return None;
        }
        let span = match (source, value) {
            (Source::Key, Value::String(key)) => key_span(comparison, key),
            (Source::Key, _) | (_, Value::Null | Value::Composite(_)) => None,
            _ => Some(encoding_span(comparison, value)),
        };
        let is_points = span.is_none() || comparison == Comparison::EQUAL;
        Some(Self { spans: span.into_iter().collect(), is_points })
    }

    fn union(parts: Vec<Self>) -> Self {
        let is_points = parts.iter().all(|part| part.is_points);
        let all: Vec<Span> = parts.into_iter().flat_map(|part| part.spans).collect();
        // Two points that touch must remain two spans.
        Self { spans: merge_spans(all, Touching::KeepApart), is_points }
    }

    fn intersection(self, other: Self) -> Self {
        let (mut spans, mut left, mut right) = (Vec::new(), 0, 0);
        while let (Some(a), Some(b)) = (self.spans.get(left), other.spans.get(right)) {
            spans.extend(a.intersect(b));
            if reaches(&b.end, &a.end) {
                left += 1;
            } else {
                right += 1;
            }
        }
        Self { spans, is_points: self.is_points || other.is_points }
    }
}

/// The keys for which the comparison is true, if there are any.
fn key_span(comparison: Comparison, key: &[u8]) -> Option<Span> {
    let (at, after) = (key.to_vec(), next_key(key));
    let (start, end) = if comparison.equal { (at, after) } else { (after, at) };
    let start = if comparison.less { Vec::new() } else { start };
    if comparison.greater {
        return Some(Span { start, end: Vec::new() });
    }
    (start < end).then_some(Span { start, end })
}

/// Always includes the value's own encoding, which smaller and greater values may share.
fn encoding_span(comparison: Comparison, value: &Value<'_>) -> Span {
    let mut encoded = Vec::new();
    encode_for_index(value, &mut encoded);
    let end = if comparison.greater { vec![value.type_tag() + 1] } else { prefix_end(&encoded) };
    Span { start: if comparison.less { vec![value.type_tag()] } else { encoded }, end }
}
