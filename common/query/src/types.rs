//! The types that a field has had in some rows.

use crate::fields::Row;
use crate::json::number_end;
use crate::value::Value;

/// A set of types; empty if the field was always missing. The bits are sent between processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Types(u8);

impl Types {
    pub const NONE: Self = Self(0);
    pub const NULL: Self = Self(1);
    pub const BOOLEAN: Self = Self(2);
    pub const NUMBER: Self = Self(4);
    /// Text such as `"9.4"`, but not `"01067"`.
    pub const NUMERIC_TEXT: Self = Self(8);
    pub const EMPTY_TEXT: Self = Self(16);
    pub const OTHER_TEXT: Self = Self(32);
    pub const ARRAY: Self = Self(64);
    pub const OBJECT: Self = Self(128);
    pub const TEXT: Self = Self::NUMERIC_TEXT.with(Self::EMPTY_TEXT).with(Self::OTHER_TEXT);

    /// The type of valid JSON.
    pub fn of_json(json: &[u8]) -> Self {
        match json {
            [] => Self::NONE,
            [b'n' | b'N' | b'I', ..] | [b'-', b'I', ..] => Self::NULL,
            [b't' | b'f', ..] => Self::BOOLEAN,
            [b'[', ..] => Self::ARRAY,
            [b'{', ..] => Self::OBJECT,
            [b'"', b'"'] => Self::EMPTY_TEXT,
            [b'"', text @ .., b'"'] if number_end(text, 0) == Some(text.len()) => {
                Self::NUMERIC_TEXT
            }
            [b'"', ..] => Self::OTHER_TEXT,
            _ => Self::NUMBER,
        }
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

/// The [`Types`] that the fields of a query have had in the examined rows: one byte for each field.
#[derive(Clone, Debug, Default)]
pub struct FieldTypes {
    pub(crate) bytes: Vec<u8>,
}

impl FieldTypes {
    pub(crate) fn add_row(&mut self, row: &Row<'_>, fields: usize) {
        self.bytes.resize(fields, 0);
        for (field, seen) in self.bytes.iter_mut().enumerate() {
            let types = match row.text(field) {
                // `_value` of a value that is not JSON.
                [] if row.value(field) != Value::Null => Types::OTHER_TEXT,
                json => Types::of_json(json),
            };
            *seen |= types.0;
        }
    }

    /// Adds the [`Collector::field_types`](crate::Collector::field_types) of a page.
    pub fn add_page(&mut self, bytes: &[u8]) {
        self.bytes.resize(self.bytes.len().max(bytes.len()), 0);
        for (seen, more) in self.bytes.iter_mut().zip(bytes) {
            *seen |= more;
        }
    }

    pub(crate) fn of(&self, field: usize) -> Types {
        Types(self.bytes.get(field).copied().unwrap_or(0))
    }
}
