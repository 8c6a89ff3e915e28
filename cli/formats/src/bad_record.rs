//! Why a row, a paragraph or an object gives no record. The parser that read it adds the number of its line.
//!
//! Invariant: text from the file has passed through `excerpt` before it is put into a variant.

use super::COLUMNS_MAX;
use super::lines::NOT_UTF_8;

#[derive(Debug, thiserror::Error)]
pub enum BadRecord {
    #[error("{NOT_UTF_8}")]
    NotUtf8(#[from] std::str::Utf8Error),
    #[error("{name} is not valid base64: `{found}`")]
    NotBase64 { name: String, found: String },
    #[error("use either `{0}` or `{0}_base64`")]
    TextAndBase64(String),
    #[error("`{name}` must be {expected}, not `{found}`")]
    FieldType { name: String, expected: &'static str, found: String },
    #[error("`{found}` is not {expected}")]
    CellType { expected: &'static str, found: String },
    #[error("duplicate field `{0}`")]
    DuplicateField(String),
    #[error("two columns are named `{0}`; select columns by their numbers")]
    DuplicateColumn(String),
    #[error("the paragraph has the field `{0}` twice")]
    DuplicateParagraphField(String),
    #[error("the paragraph has a line that is no field: `{0}`")]
    NotAField(String),
    #[error("there is no cell for the {0}; is a separator missing?")]
    MissingCell(String),
    #[error("the field `{0}` is missing or null")]
    MissingField(String),
    #[error("there is no {0} between key and value")]
    MissingSeparator(String),
    #[error("the {whole} has more than {COLUMNS_MAX} {parts}")]
    TooWide { whole: &'static str, parts: &'static str },
    /// The input breaks another rule of its format, which the text names.
    #[error("{0}")]
    Invalid(String),
    #[error("{source}; {hint}")]
    Hinted { source: Box<BadRecord>, hint: String },
}

impl BadRecord {
    pub(super) fn invalid(why: impl Into<String>) -> Self {
        Self::Invalid(why.into())
    }

    /// Adds advice that only the caller can give.
    pub(super) fn hint(self, hint: impl Into<String>) -> Self {
        Self::Hinted { source: Box::new(self), hint: hint.into() }
    }
}
