//! The errors of `server` and `dev`.

use rangedb_service::server::RunError;

/// One line for the user that says what to change. The variant decides the exit code.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// A flag or setting is invalid.
    #[error("{0}")]
    Usage(String),
    /// The data folder does not meet the conditions of a recovery.
    #[error("{0}")]
    NotMet(String),
    /// The server was removed from its cluster.
    #[error("{0}")]
    Removed(String),
    #[error("{0}")]
    Other(String),
}

impl From<std::io::Error> for ServerError {
    fn from(error: std::io::Error) -> Self {
        Self::Other(error.to_string())
    }
}

impl From<RunError<Self>> for ServerError {
    fn from(error: RunError<Self>) -> Self {
        match error {
            RunError::Start(error) => error,
            RunError::Logging(error) => Self::Usage(error.to_string()),
            RunError::Removed(reason) => Self::Removed(reason),
            RunError::Runtime(_) | RunError::Failed(_) => Self::Other(error.to_string()),
        }
    }
}
