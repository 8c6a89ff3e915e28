//! Which members of an object go together. [`crate::schema`] writes these rules as JSON Schema.

/// A member in one form of an object.
#[derive(Clone, Copy, Debug)]
pub enum Member {
    /// It is not null.
    Set(&'static str),
    May(&'static str),
    /// It has one of these values.
    Is(&'static str, &'static [&'static str]),
}

/// Alternatives that exclude each other. With one of them, the members that only the others have are missing or null.
pub type Choice = &'static [&'static [Member]];
/// The forms of an object: one alternative of each choice.
pub type Forms = &'static [Choice];

pub const KEY: Choice = &[&[Member::Set("key")], &[Member::Set("key_base64")]];

impl Member {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Set(name) | Self::May(name) | Self::Is(name, _) => name,
        }
    }
}
