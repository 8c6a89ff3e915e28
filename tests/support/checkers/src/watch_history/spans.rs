//! Deleted spans, which ranges and watches cut into parts.

use rangedb_types::Span;

/// Joins spans that touch or overlap. The result is in key order.
pub(super) fn joined(spans: impl IntoIterator<Item = Span>) -> Vec<Span> {
    let mut spans: Vec<Span> = spans.into_iter().collect();
    spans.sort_by(|a, b| a.start.cmp(&b.start));
    let mut joined: Vec<Span> = Vec::new();
    for span in spans {
        match joined.last_mut() {
            Some(last) if last.end.is_empty() || span.start <= last.end => {
                if !last.end.is_empty() && (span.end.is_empty() || span.end > last.end) {
                    last.end = span.end;
                }
            }
            _ => joined.push(span),
        }
    }
    joined
}
