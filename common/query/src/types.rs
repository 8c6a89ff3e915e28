//! The types that a field has had in some rows.

use crate::expression::Origins;
use crate::fields::Row;
use crate::json::number_end;
use crate::value::Value;

/// A set of types; empty if the field was always missing. The bits are sent between processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Types(u16);

impl Types {
    pub const NONE: Self = Self(0);
    pub const NULL: Self = Self(1);
    pub const BOOLEAN: Self = Self(2);
    pub const NUMBER: Self = Self(4);
    /// Text such as `"9.4"` or `"9,4"`, but not `"01067"`.
    pub const NUMERIC_TEXT: Self = Self(8);
    pub const EMPTY_TEXT: Self = Self(16);
    pub const OTHER_TEXT: Self = Self(32);
    pub const ARRAY: Self = Self(64);
    pub const OBJECT: Self = Self(128);
    /// Accompanies [`Self::NUMERIC_TEXT`] for text such as `"9,4"`, which `CAST` does not read to its end.
    pub const WITH_COMMA: Self = Self(256);
    pub const TEXT: Self = Self::NUMERIC_TEXT.with(Self::EMPTY_TEXT).with(Self::OTHER_TEXT);

    /// The type of valid JSON.
    pub fn of_json(json: &[u8]) -> Self {
        match json {
            [] => Self::NONE,
            [b'n', ..] => Self::NULL,
            [b't' | b'f', ..] => Self::BOOLEAN,
            [b'[', ..] => Self::ARRAY,
            [b'{', ..] => Self::OBJECT,
            [b'"', b'"'] => Self::EMPTY_TEXT,
            [b'"', text @ .., b'"'] => Self::of_text(text),
            _ => Self::NUMBER,
        }
    }

    fn of_text(text: &[u8]) -> Self {
        match number_end(text, 0).map(|end| &text[end..]) {
            Some([]) => Self::NUMERIC_TEXT,
            Some([b',', digits @ ..])
                if !digits.is_empty() && digits.iter().all(u8::is_ascii_digit) =>
            {
                Self::NUMERIC_TEXT.with(Self::WITH_COMMA)
            }
            _ => Self::OTHER_TEXT,
        }
    }

    /// The types with which a constant can be compared.
    pub const fn comparable_with(value: &Value<'_>) -> Self {
        match value {
            Value::Boolean(_) => Self::BOOLEAN,
            Value::Number(_) => Self::NUMBER,
            Value::String(_) => Self::TEXT,
            _ => Self::NONE,
        }
    }

    /// The types with which one of these can be compared.
    pub fn comparable(self) -> Self {
        let all = [Self::BOOLEAN, Self::NUMBER, Self::TEXT].into_iter();
        all.filter(|types| self.has_any(*types)).fold(Self::NONE, Self::with)
    }

    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub const fn has_any(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    /// True if there is text, and all of it that is not empty has the form of a number.
    pub const fn is_text_numeric(self) -> bool {
        self.has_any(Self::NUMERIC_TEXT) && !self.has_any(Self::OTHER_TEXT)
    }

    /// True if there are several types besides null.
    pub fn is_mixed(self) -> bool {
        let all = [Self::BOOLEAN, Self::NUMBER, Self::TEXT, Self::ARRAY, Self::OBJECT];
        all.into_iter().filter(|types| self.has_any(*types)).count() > 1
    }

    /// Such as `number or null`.
    pub fn names(self) -> String {
        let names = [
            (Self::BOOLEAN, "boolean"),
            (Self::NUMBER, "number"),
            (Self::TEXT, if self.is_text_numeric() { "number as text" } else { "text" }),
            (Self::ARRAY, "array"),
            (Self::OBJECT, "object"),
            (Self::NULL, "null"),
        ];
        let present = names.into_iter().filter(|(types, _)| self.has_any(*types));
        present.map(|(_, name)| name).collect::<Vec<_>>().join(" or ")
    }
}

/// What the examined rows have shown of the fields of a query.
///
/// | bytes | content |
/// |---|---|
/// | one for each field | the low byte of its [`Types`] |
/// | one for each field | the high byte, and [`CUT`] |
/// | one | [`CUT`] for text that is no field |
#[derive(Clone, Debug, Default)]
pub struct FieldTypes {
    bytes: Vec<u8>,
}

/// A `CAST` to a number has dropped characters.
const CUT: u8 = 0x80;

impl FieldTypes {
    pub(crate) fn add_row(&mut self, row: &Row<'_>, fields: usize) {
        self.bytes.resize(2 * fields + 1, 0);
        for field in 0..fields {
            let types = match row.text(field) {
                // `_value` of a value that is not JSON.
                [] if row.value(field) != Value::Null => Types::OTHER_TEXT,
                json => Types::of_json(json),
            };
            let [low, high] = types.0.to_le_bytes();
            self.bytes[field] |= low;
            self.bytes[fields + field] |= high;
        }
    }

    /// Notes the origins of texts of which a `CAST` has dropped characters.
    #[inline]
    pub(crate) fn add_cuts(&mut self, cut: Origins, fields: usize) {
        if cut == Origins::NONE {
            return;
        }
        self.bytes.resize(2 * fields + 1, 0);
        for field in (0..fields).filter(|field| cut.has_any(Origins::of_field(*field))) {
            self.bytes[fields + field] |= CUT;
        }
        if cut.has_any(Origins::OTHER) {
            self.bytes[2 * fields] |= CUT;
        }
    }

    pub(crate) fn to_page(&self, fields: usize) -> Vec<u8> {
        let mut bytes = self.bytes.clone();
        bytes.resize(2 * fields + 1, 0);
        bytes
    }

    /// Adds the [`Collector::field_types`](crate::Collector::field_types) of a page.
    pub fn add_page(&mut self, bytes: &[u8]) {
        self.bytes.resize(self.bytes.len().max(bytes.len()), 0);
        for (seen, more) in self.bytes.iter_mut().zip(bytes) {
            *seen |= more;
        }
    }

    pub(crate) fn of(&self, field: usize, fields: usize) -> Types {
        Types(u16::from_le_bytes([self.byte(field), self.byte(fields + field) & !CUT]))
    }

    /// True if a `CAST` has dropped characters of this field, or with `None` of a text that is no field.
    pub(crate) fn is_cut(&self, field: Option<usize>, fields: usize) -> bool {
        self.byte(fields + field.unwrap_or(fields)) & CUT != 0
    }

    fn byte(&self, at: usize) -> u8 {
        self.bytes.get(at).copied().unwrap_or(0)
    }
}
