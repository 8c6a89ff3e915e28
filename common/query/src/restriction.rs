//! What a filter says about one field or about the key: the spans outside of which no row matches, and the types
//! outside of which it has no [misfit](crate::misfit) that matters.
//!
//! Invariant: a restriction may be too wide, but never too narrow. The filter is evaluated on every row inside it.

use crate::encoding::{encode_for_index, index_prefix};
use crate::expression::{Comparison, Expression, Source};
use crate::scalar::Scalar;
use crate::value::{TYPE_NAMES, Value};
use rangedb_types::key::{next_key, prefix_end};
use rangedb_types::{Span, Touching, merge_spans, reaches};
use std::slice;

/// The set of all types but that of `NULL`, by their tags.
const NOT_NULL: u8 = 0b11_1100;

/// The index encodings that a field has in matching rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restriction {
    /// Sorted and disjoint. Without any, no row matches.
    pub spans: Vec<Span>,
    /// Each span holds one encoding, which is its start.
    pub is_points: bool,
    /// The set of the types with which the filter may fail, by their tags.
    pub(crate) misfit_types: u8,
}

impl Restriction {
    /// The encodings with which the filter may fail. Sorted and disjoint, but they may overlap `spans`.
    pub fn misfit_spans(&self) -> Vec<Span> {
        let tags = (0..u8::BITS as u8).filter(|tag| self.misfit_types & (1 << tag) != 0);
        merge_spans(tags.map(|tag| Span::of_prefix(&[tag])).collect(), Touching::Join)
    }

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
            Expression::Compare(comparison, pair) => {
                let (operand, comparison, value) = match &**pair {
                    [left, Expression::Constant(value)] => (left, *comparison, value),
                    [Expression::Constant(value), right] => (right, comparison.mirrored(), value),
                    _ => return None,
                };
                Self::compared_with_any(source, operand, comparison, slice::from_ref(value))
            }
            Expression::In(operand, values) => {
                Self::compared_with_any(source, operand, Comparison::EQUAL, values)
            }
            Expression::IsNull(operand) if is_source(operand) && source != Source::Key => {
                let spans = vec![Span::of_prefix(&[Value::Null.type_tag()])];
                Some(Self { spans, is_points: true, misfit_types: 0 })
            }
            Expression::Like(operand, pattern) if is_source(operand) => {
                let span = match source {
                    Source::Key => Span::of_prefix(pattern.prefix()),
                    _ => Span::of_prefix(&index_prefix(pattern.prefix())),
                };
                let text = Value::String(pattern.prefix().into());
                Some(Self {
                    spans: vec![span],
                    is_points: false,
                    misfit_types: misfits_of(&[text]),
                })
            }
            _ => None,
        }
    }

    fn compared_with_any(
        source: Source,
        operand: &Expression,
        comparison: Comparison,
        values: &[Value<'_>],
    ) -> Option<Self> {
        if operand.source() == Some(source) {
            let parts = values.iter().map(|it| Self::compared(source, comparison, it));
            let union = Self::union(parts.collect::<Option<Vec<_>>>()?);
            return Some(Self { misfit_types: misfits_of(values), ..union });
        }
        let Expression::Call(Scalar::TypeOf, of) = operand else { return None };
        if of[0].source() != Some(source)
            || source == Source::Key
            || comparison != Comparison::EQUAL
        {
            return None;
        }
        let of_type = |name: &Value<'_>| {
            let Value::String(name) = name else { return None };
            let (_, tag) = TYPE_NAMES.iter().find(|(it, _)| it.as_bytes() == &name[..])?;
            Some(Self { spans: vec![Span::of_prefix(&[*tag])], is_points: false, misfit_types: 0 })
        };
        Some(Self::union(values.iter().map(of_type).collect::<Option<_>>()?))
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
        Some(Self { spans: span.into_iter().collect(), is_points, misfit_types: 0 })
    }

    fn union(parts: Vec<Self>) -> Self {
        let is_points = parts.iter().all(|part| part.is_points);
        let misfit_types = parts.iter().fold(0, |all, part| all | part.misfit_types);
        let all: Vec<Span> = parts.into_iter().flat_map(|part| part.spans).collect();
        // Two points that touch must remain two spans.
        Self { spans: merge_spans(all, Touching::KeepApart), is_points, misfit_types }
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
        let misfit_types =
            (self.misfit_types & other.types()) | (other.misfit_types & self.types());
        Self { spans, is_points: self.is_points || other.is_points, misfit_types }
    }

    /// The set of the types with which the filter may hold or fail. Each span of a field has one type.
    fn types(&self) -> u8 {
        let tags = self.spans.iter().filter_map(|span| span.start.first());
        tags.fold(self.misfit_types, |all, tag| all | 1_u8.checked_shl((*tag).into()).unwrap_or(0))
    }
}

/// The set of the types that can be compared with none of the values.
fn misfits_of(values: &[Value<'_>]) -> u8 {
    let types = values.iter().fold(0, |all, value| all | (1 << value.type_tag())) & NOT_NULL;
    if types == 0 { 0 } else { NOT_NULL & !types }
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
