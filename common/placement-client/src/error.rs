//! Errors of calls to placement.

use rangedb_proto::error::status_with_detail;
use rangedb_proto::v1::error_detail::Kind;
use rangedb_proto::v1::{ErrorDetail, Overloaded, PlacementUnavailable, RetryAdvice};
use tonic::{Code, Status};

/// Why a call to placement failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PlacementError {
    /// No leader was found before the deadline.
    #[error("no leader of placement could be reached: {reason}")]
    NoLeader { reason: String },
    /// The leader rejected the call, and would reject it again.
    #[error("placement rejected the request: {}", .0.message())]
    Refused(#[source] Box<Status>),
    /// Too many requests are waiting.
    #[error("too many requests are waiting for placement")]
    Overloaded,
    /// The client was shut down.
    #[error("the placement client is shut down")]
    Stopped,
}

impl PlacementError {
    /// True if the same call may succeed later.
    pub const fn is_retryable(&self) -> bool {
        matches!(self, Self::NoLeader { .. } | Self::Overloaded)
    }

    /// The error of the leader, if it rejected the call.
    pub fn refusal(&self) -> Option<&Status> {
        match self {
            Self::Refused(status) => Some(status),
            _ => None,
        }
    }
}

impl From<PlacementError> for Status {
    fn from(error: PlacementError) -> Self {
        let (code, kind) = match &error {
            PlacementError::Refused(status) => return (**status).clone(),
            PlacementError::Overloaded => {
                (Code::ResourceExhausted, Kind::Overloaded(Overloaded::default()))
            }
            PlacementError::NoLeader { .. } | PlacementError::Stopped => {
                (Code::Unavailable, Kind::PlacementUnavailable(PlacementUnavailable {}))
            }
        };
        let detail =
            ErrorDetail { retry: RetryAdvice::Safe.into(), kind: Some(kind), ..Default::default() };
        status_with_detail(code, &error.to_string(), &detail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::error::retry_advice;

    #[test]
    fn errors_become_statuses_that_say_what_to_do() {
        let status = Status::from(PlacementError::NoLeader { reason: "x".to_owned() });
        assert_eq!((status.code(), retry_advice(&status)), (Code::Unavailable, RetryAdvice::Safe));
        let status = Status::from(PlacementError::Overloaded);
        assert_eq!(status.code(), Code::ResourceExhausted);
        let refusal = Status::failed_precondition("no");
        let status = Status::from(PlacementError::Refused(Box::new(refusal)));
        assert_eq!((status.code(), status.message()), (Code::FailedPrecondition, "no"));
    }
}
