//! Groups keys into directories, as the delimiter of an S3 listing does.
//!
//! With the prefix `a/` and the delimiter `/`, the keys `a/b/`, `a/b/c` and `a/b/d/e` have the common prefix `a/b/`. The
//! keys `a/` and `a/b` have none. All keys that begin with a common prefix have that one, so a scan can skip them.

use crate::Span;
use crate::key::prefix_end;
use crate::limits::{DELIMITER_BYTES_MAX, KEY_BYTES_MAX};

/// A delimiter, and the length of the prefix after which it counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delimiter {
    bytes: [u8; DELIMITER_BYTES_MAX],
    length: u8,
    prefix_bytes: u16,
}

impl Delimiter {
    /// `None` if the delimiter is empty or too long, or the prefix is longer than a key.
    pub fn new(delimiter: &[u8], prefix_bytes: usize) -> Option<Self> {
        if delimiter.is_empty() || prefix_bytes > KEY_BYTES_MAX {
            return None;
        }
        let mut bytes = [0; DELIMITER_BYTES_MAX];
        bytes.get_mut(..delimiter.len())?.copy_from_slice(delimiter);
        let length = u8::try_from(delimiter.len()).ok()?;
        Some(Self { bytes, length, prefix_bytes: u16::try_from(prefix_bytes).ok()? })
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }

    pub const fn prefix_bytes(&self) -> u16 {
        self.prefix_bytes
    }

    /// The key up to and including its first delimiter after the prefix, if it has one.
    pub fn common_prefix<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let (delimiter, skipped) = (self.as_bytes(), usize::from(self.prefix_bytes));
        let at = key.get(skipped..)?.windows(delimiter.len()).position(|it| it == delimiter)?;
        Some(&key[..skipped + at + delimiter.len()])
    }

    /// The span without the keys whose common prefix is below its start; `None` if it has no others.
    pub fn listed_part(&self, span: Span) -> Option<Span> {
        match self.common_prefix(&span.start) {
            Some(prefix) if prefix.len() < span.start.len() => after_prefix(&span, prefix, false),
            _ => Some(span),
        }
    }
}

/// The part of a span that a scan reads after all keys with a prefix, which is not empty; `None` if nothing is left.
pub fn after_prefix(span: &Span, prefix: &[u8], reverse: bool) -> Option<Span> {
    if reverse {
        return span.after(prefix, true);
    }
    let start = Some(prefix_end(prefix)).filter(|end| !end.is_empty())?;
    span.intersect(&Span { start, end: Vec::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &str, end: &str) -> Span {
        Span { start: start.into(), end: end.into() }
    }

    #[test]
    fn a_common_prefix_ends_with_the_first_delimiter_after_the_prefix() {
        for (delimiter, key, expected) in [
            ("/", "a/", None),
            ("/", "a/b", None),
            ("/", "a//", Some("a//")),
            ("/", "a/b/", Some("a/b/")),
            ("/", "a/b/c/d", Some("a/b/")),
            ("::", "a/b:c:::d", Some("a/b:c::")),
            ("/b", "a/b", None),
            ("/", "a", None),
        ] {
            let delimiter = Delimiter::new(delimiter.as_bytes(), 2).unwrap();
            assert_eq!(delimiter.common_prefix(key.as_bytes()), expected.map(str::as_bytes));
        }
    }

    #[test]
    fn a_span_that_starts_inside_a_directory_does_not_list_it() {
        let slash = Delimiter::new(b"/", 0).unwrap();
        assert_eq!(slash.listed_part(span("a/", "")), Some(span("a/", "")));
        assert_eq!(slash.listed_part(span("a/\0", "")), Some(span("a0", "")));
        assert_eq!(slash.listed_part(span("a/b", "a/c")), None);
        assert_eq!(after_prefix(&Span::all(), b"\xff", false), None);
    }
}
