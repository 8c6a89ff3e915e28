//! Why a link cannot advance, or a request about one has failed.

use crate::backup::JobError;
use crate::errors::Failure;
use rangedb_placement_client::PlacementError;
use rangedb_replication::Rejection;
use tonic::Code;

#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error(transparent)]
    Local(#[from] JobError),
    /// The source cannot be reached, or cannot serve the link at present.
    #[error("{0}")]
    Unavailable(String),
    /// The source refuses the link, until an administrator has changed something.
    #[error("{0}")]
    Source(String),
    /// Only a new copy can make the keys equal again.
    #[error("{0}")]
    Gap(String),
}

impl LinkError {
    pub(super) fn refused(why: impl Into<String>) -> Self {
        JobError::Refused(why.into()).into()
    }

    /// True if placement has refused a change, and would do so again.
    pub(super) const fn is_rejection(&self) -> bool {
        matches!(self, Self::Local(JobError::Placement(PlacementError::Refused(_))))
    }

    /// True if another gateway or an administrator has replaced the position.
    pub(super) const fn is_overtaken(&self) -> bool {
        matches!(self, Self::Local(JobError::Cluster(Failure::ConditionFailed { .. })))
    }
}

impl From<Failure> for LinkError {
    fn from(failure: Failure) -> Self {
        Self::Local(failure.into())
    }
}

impl From<PlacementError> for LinkError {
    fn from(error: PlacementError) -> Self {
        Self::Local(error.into())
    }
}

impl From<Rejection> for LinkError {
    fn from(rejection: Rejection) -> Self {
        let message = rejection.to_string();
        Self::from(match rejection {
            Rejection::UnknownLink(_) | Rejection::UnknownExport(_) => Failure::NotFound(message),
            Rejection::Invalid(_) => Failure::invalid("name", message),
            Rejection::Superseded | Rejection::Refused(_) => {
                Failure::ChangeRefused { code: Code::FailedPrecondition, message }
            }
        })
    }
}
