//! The errors of a page file and of the database in it.

use std::io;

/// Why the database cannot be opened, read or written. The caller adds the path.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PageFileError {
    #[error("{detail}")]
    Damaged { detail: String },
    #[error("the file is in use by another process")]
    Locked,
    #[error("{detail}")]
    Io { kind: io::ErrorKind, detail: String },
}

impl From<io::Error> for PageFileError {
    fn from(error: io::Error) -> Self {
        Self::Io { kind: error.kind(), detail: error.to_string() }
    }
}
