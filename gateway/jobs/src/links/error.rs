//! Why a link cannot advance, or a request about one has failed.

use crate::runner::JobError;
use rangedb_gateway_core::errors::Failure;
use rangedb_jobs::links::Rejection;
use rangedb_placement_client::PlacementError;
use rangedb_types::Timestamp;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};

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
    /// In the source: it may have lost writes that its target has.
    #[error("the source may have lost writes that the link has received")]
    LostHistory { cause: LostHistory, oldest: Timestamp },
}

/// Why the history of a source does not continue the position of its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostHistory {
    /// The export has another history id.
    Replaced,
    /// The export has not sent the position.
    PutBack,
}

impl LostHistory {
    /// Accompanies `VersionTooOld`, unless the export's hold has ended.
    pub const METADATA: &str = "rangedb-lost-history";

    pub const fn name(self) -> &'static str {
        match self {
            Self::Replaced => "replaced",
            Self::PutBack => "put-back",
        }
    }

    pub(super) fn of_status(status: &Status) -> Option<Self> {
        let name = status.metadata().get(Self::METADATA)?;
        [Self::Replaced, Self::PutBack].into_iter().find(|cause| name == cause.name())
    }
}

impl LinkError {
    pub(super) fn refused(why: impl Into<String>) -> Self {
        JobError::Refused(why.into()).into()
    }

    /// True if placement has refused a change, and would do so again.
    pub(super) const fn is_rejection(&self) -> bool {
        matches!(self, Self::Local(JobError::Placement(PlacementError::Refused(_))))
    }

    /// True if this cluster or the source does not have a version that was read.
    pub(super) const fn is_version_gone(&self) -> bool {
        matches!(self, Self::Gap(_) | Self::Local(JobError::Cluster(Failure::VersionTooOld { .. })))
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

impl From<LinkError> for Status {
    fn from(error: LinkError) -> Self {
        match error {
            LinkError::Local(error) => error.into(),
            LinkError::Unavailable(message) => {
                Failure::ChangeRefused { code: Code::Unavailable, message }.into()
            }
            LinkError::LostHistory { cause, oldest } => {
                let mut status = Self::from(Failure::VersionTooOld { oldest });
                let cause = AsciiMetadataValue::from_static(cause.name());
                status.metadata_mut().insert(LostHistory::METADATA, cause);
                status
            }
            LinkError::Source(message) | LinkError::Gap(message) => {
                Failure::ChangeRefused { code: Code::FailedPrecondition, message }.into()
            }
        }
    }
}
