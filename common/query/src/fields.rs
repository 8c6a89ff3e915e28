//! Finds fields in a stored value, in one pass that also checks that the whole value is JSON.
//!
//! Invariant: a field has the same value whichever other fields are sought with it, so indexes agree with filters.

use crate::dialect::Dialect;
use crate::json::{self, non_finite_len, number_end, skip_space, string_end};
use crate::limits::{FIELDS_MAX, JSON_DEPTH_MAX};
use crate::value::Value;
use std::borrow::Cow;

/// A row with no more fields allocates nothing.
const INLINE_FIELDS: usize = 8;

/// One step into an object or an array.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Step {
    Member(String),
    Element(usize),
}

/// A field, such as `customer.id` or `tags[0]`. Without steps it is `_value`, the whole value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct FieldPath(pub(crate) Vec<Step>);

/// The fields to find in each value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fields {
    paths: Vec<FieldPath>,
    dialect: Dialect,
}

/// The fields of one value, by their position in [`Fields`].
#[derive(Debug)]
pub struct Row<'a> {
    /// The JSON text of each field; empty if it is missing.
    inline: [&'a [u8]; INLINE_FIELDS],
    more: Vec<&'a [u8]>,
    /// A value that is not JSON, and the set of fields that are `_value`.
    raw: Option<(&'a [u8], u64)>,
    /// The set of the fields that cannot be read, because the value only begins like an object or an array.
    lost: u64,
}

impl Fields {
    /// # Panics
    /// If there are more than [`FIELDS_MAX`] paths.
    pub fn new(paths: Vec<FieldPath>, dialect: Dialect) -> Self {
        assert!(paths.len() <= FIELDS_MAX, "the caller limits the number of fields");
        Self { paths, dialect }
    }

    pub const fn dialect(&self) -> Dialect {
        self.dialect
    }

    pub fn paths(&self) -> &[FieldPath] {
        &self.paths
    }

    /// Finds the fields. Of members with the same name, the last one counts.
    pub fn extract<'a>(&self, value: &'a [u8]) -> Row<'a> {
        let more = vec![&value[..0]; self.paths.len().saturating_sub(INLINE_FIELDS)];
        let mut row = Row { inline: [&value[..0]; INLINE_FIELDS], more, raw: None, lost: 0 };
        if self.paths.is_empty() {
            return row;
        }
        let all = u64::MAX >> (FIELDS_MAX - self.paths.len());
        let text = without_byte_order_mark(value);
        let mut search = Search { text, paths: &self.paths, dialect: self.dialect, row: &mut row };
        let end = search.value(skip_space(text, 0), 0, all).map(|end| skip_space(text, end));
        if end != Some(text.len()) || !(text.is_ascii() || str::from_utf8(text).is_ok()) {
            row.set(all, &[]);
            let whole = select(all, |field| self.paths[field].0.is_empty());
            row.raw = Some((value, whole));
            if self.dialect == Dialect::Sixth
                && matches!(text.trim_ascii_start(), [b'{' | b'[', ..])
            {
                row.lost = all & !whole;
            }
        }
        row
    }
}

fn without_byte_order_mark(value: &[u8]) -> &[u8] {
    value.strip_prefix("\u{feff}".as_bytes()).unwrap_or(value)
}

impl<'a> Row<'a> {
    /// The value of a field. `_value` of a value that is not JSON is a string of its bytes.
    pub fn value(&self, field: usize) -> Value<'a> {
        match self.raw {
            Some((bytes, whole)) if whole & (1 << field) != 0 => {
                Value::String(Cow::Borrowed(bytes))
            }
            _ => Value::from_json(self.text(field)),
        }
    }

    /// True if a field cannot be read, because the value only begins like an object or an array.
    pub const fn has_lost_fields(&self) -> bool {
        self.lost != 0
    }

    pub(crate) const fn is_lost(&self, field: usize) -> bool {
        self.lost & (1 << field) != 0
    }

    /// The JSON text of a field; empty if there is none.
    pub(crate) fn text(&self, field: usize) -> &'a [u8] {
        if field < INLINE_FIELDS { self.inline[field] } else { self.more[field - INLINE_FIELDS] }
    }

    fn set(&mut self, mut fields: u64, text: &'a [u8]) {
        while fields != 0 {
            match fields.trailing_zeros() as usize {
                field @ ..INLINE_FIELDS => self.inline[field] = text,
                field => self.more[field - INLINE_FIELDS] = text,
            }
            fields &= fields - 1;
        }
    }
}

/// The fields of a set that pass a test.
#[inline]
fn select(mut fields: u64, passes: impl Fn(usize) -> bool) -> u64 {
    let mut selected = 0;
    while fields != 0 {
        let field = fields.trailing_zeros() as usize;
        selected |= u64::from(passes(field)) << field;
        fields &= fields - 1;
    }
    selected
}

/// Each method takes the offset at which something begins and returns its end, or `None` if it is not JSON. `fields`
/// are those whose first `depth` steps lead there.
struct Search<'a, 'b> {
    text: &'a [u8],
    paths: &'b [FieldPath],
    dialect: Dialect,
    row: &'b mut Row<'a>,
}

impl Search<'_, '_> {
    fn value(&mut self, start: usize, depth: usize, fields: u64) -> Option<usize> {
        let text = self.text;
        let deeper = select(fields, |field| self.paths[field].0.len() > depth);
        // An earlier member with the same name may have had them.
        self.row.set(deeper, &[]);
        let word = |word: &[u8]| text[start..].starts_with(word).then_some(start + word.len());
        let end = match *text.get(start)? {
            b'"' => string_end(text, start)?.0,
            b'{' | b'[' if depth == JSON_DEPTH_MAX => return None,
            b'{' => self.children(start, b'}', depth, deeper)?,
            b'[' => self.children(start, b']', depth, deeper)?,
            b't' => word(b"true")?,
            b'f' => word(b"false")?,
            b'n' => word(b"null")?,
            // As a whole value, `Infinity` is plain text.
            _ if depth == 0 || self.dialect == Dialect::Fifth => number_end(text, start)?,
            _ => {
                number_end(text, start).or_else(|| Some(start + non_finite_len(&text[start..])?))?
            }
        };
        self.row.set(fields & !deeper, &text[start..end]);
        Some(end)
    }

    /// An object or an array, which `close` ends.
    fn children(&mut self, start: usize, close: u8, depth: usize, fields: u64) -> Option<usize> {
        let text = self.text;
        let (mut at, mut position) = (skip_space(text, start + 1), 0);
        if *text.get(at)? == close {
            return Some(at + 1);
        }
        loop {
            let (child, inside) = if close == b'}' {
                self.name(at, depth, fields)?
            } else {
                let is_here = |field: usize| self.paths[field].0[depth] == Step::Element(position);
                (at, select(fields, is_here))
            };
            at = skip_space(text, self.value(child, depth + 1, inside)?);
            match *text.get(at)? {
                b',' => at = skip_space(text, at + 1),
                byte => return (byte == close).then_some(at + 1),
            }
            position += 1;
        }
    }

    /// The name of a member with its colon. Also returns the fields that lead into the member.
    fn name(&self, start: usize, depth: usize, fields: u64) -> Option<(usize, u64)> {
        let text = self.text;
        if *text.get(start)? != b'"' {
            return None;
        }
        let (end, has_escapes) = string_end(text, start)?;
        let content = &text[start + 1..end - 1];
        let name = if has_escapes { json::unescape(content) } else { Cow::Borrowed(content) };
        let inside = select(fields, |field| match &self.paths[field].0[depth] {
            Step::Member(member) => member.as_bytes() == &name[..],
            Step::Element(_) => false,
        });
        let colon = skip_space(text, end);
        (*text.get(colon)? == b':').then(|| (skip_space(text, colon + 1), inside))
    }
}
