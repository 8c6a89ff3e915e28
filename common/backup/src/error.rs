//! Why backups cannot be read or written.

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("{file} is missing")]
    Missing { file: String },
    #[error(
        "{file} is missing: the backup was interrupted or is still being written; if no job writes it and the file was not lost in a copy, remove it with `admin backup delete`"
    )]
    Incomplete { file: String },
    #[error("{file} is damaged: {why}")]
    Damaged { file: String, why: &'static str },
    #[error("{file} cannot be read: {why}")]
    Unreadable { file: String, why: &'static str },
    /// The store did not do what was asked; it may later.
    #[error("cannot access {file}: {why}")]
    Unavailable { file: String, why: String },
    #[error("there is no space for {file}: {why}")]
    Full { file: String, why: String },
    #[error("{0}")]
    Invalid(String),
    /// The request does not fit what is stored.
    #[error("{0}")]
    Refused(String),
}

impl Error {
    /// True if the same request may succeed later.
    pub const fn is_retryable(&self) -> bool {
        matches!(self, Self::Unavailable { .. } | Self::Full { .. })
    }
}
