//! Converts failures into errors of the public interface, independently of the transport.
//!
//! Invariant: `UNAVAILABLE` and `RESOURCE_EXHAUSTED` mean that nothing was applied; a write that may have been applied
//! is `UNKNOWN` with an `OutcomeUnknown` detail, never anything else.

use crate::errors::{Failure, UnknownOutcome};
use rangedb_proto::error::{MESSAGE_BYTES_MAX, QUEUED_METADATA, status_with_detail};
use rangedb_proto::v1::error_detail::Kind;
use rangedb_proto::v1::{self, ErrorDetail, PipelineError, RetryAdvice};
use rangedb_types::text::shortened;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// The pause recommended to clients after an overload. It is long enough to release the memory of a stalled client,
/// and to process a queue of typical length.
const RETRY_AFTER_MS: u32 = 200;

impl Failure {
    /// The canonical gRPC code.
    pub const fn code(&self) -> Code {
        self.class().0
    }

    /// The code, and what the caller may do next: retry, resolve the unknown outcome, or give up.
    const fn class(&self) -> (Code, RetryAdvice) {
        use RetryAdvice::{Never, Safe};
        match self {
            Self::Invalid { .. } => (Code::InvalidArgument, Never),
            Self::NotFound(_) => (Code::NotFound, Never),
            Self::SystemKey(_) | Self::PermissionDenied { .. } | Self::ExportDenied => {
                (Code::PermissionDenied, Never)
            }
            Self::NotAuthenticated { .. } => (Code::Unauthenticated, Never),
            Self::NotAvailable { .. } => (Code::Unimplemented, Never),
            Self::ChangeRefused { code, .. } | Self::Relayed { code, .. } => (*code, Never),
            Self::ConditionFailed { .. }
            | Self::ReadOnly { .. }
            | Self::IncrementRefused { .. } => (Code::FailedPrecondition, Never),
            Self::RangeUnavailable { .. }
            | Self::PlacementUnavailable { .. }
            | Self::PrefixClosed { .. }
            | Self::OtherCluster => (Code::Unavailable, Safe),
            Self::Overloaded
            | Self::AtCapacity { .. }
            | Self::QuotaExceeded { .. }
            | Self::WatchTooSlow => (Code::ResourceExhausted, Safe),
            Self::StorageFull { .. }
            | Self::KeyspaceFull { .. }
            | Self::OversizedMessage { .. } => (Code::ResourceExhausted, Never),
            Self::Unknown(_) => (Code::Unknown, RetryAdvice::OutcomeUnknown),
            Self::WriteConflict { .. }
            | Self::Aborted
            | Self::Deadlock { .. }
            | Self::Expired
            | Self::TransactionTooOld
            | Self::Lost { .. }
            | Self::KeyLocked { .. } => (Code::Aborted, Safe),
            Self::Fenced { .. } | Self::AlreadyCommitted { .. } => (Code::Aborted, Never),
            Self::Corrupt { .. } => (Code::DataLoss, Never),
            Self::TooLarge { .. } | Self::VersionTooOld { .. } => (Code::OutOfRange, Never),
            Self::Internal { .. } => (Code::Internal, Never),
        }
    }

    // tidy: long because it is one list: an arm for every failure.
    fn kind(&self) -> Option<Kind> {
        Some(match self {
            Self::Invalid { field, .. } => {
                Kind::InvalidRequest(v1::InvalidRequest { field: (*field).to_owned() })
            }
            // The kind keeps clients from taking the code for overload.
            Self::OversizedMessage { .. } => Kind::InvalidRequest(v1::InvalidRequest::default()),
            Self::SystemKey(_) => Kind::SystemKeyRefused(v1::SystemKeyRefused {}),
            Self::NotAuthenticated { reason, .. } => {
                Kind::NotAuthenticated(v1::NotAuthenticated { reason: (*reason).into() })
            }
            Self::PermissionDenied { action, key } => {
                let (action, key) = ((*action).to_owned(), key.clone());
                Kind::PermissionDenied(v1::PermissionDenied { action, key })
            }
            Self::ExportDenied => {
                let action = "read".to_owned();
                Kind::PermissionDenied(v1::PermissionDenied { action, key: bytes::Bytes::new() })
            }
            Self::QuotaExceeded { retry_after } => {
                let millis = u32::try_from(retry_after.as_millis()).unwrap_or(u32::MAX);
                Kind::QuotaExceeded(v1::QuotaExceeded { retry_after_ms: millis.max(1) })
            }
            Self::NotAvailable { feature, .. } => {
                Kind::NotImplemented(v1::NotImplemented { feature: (*feature).to_owned() })
            }
            Self::ConditionFailed { current } => {
                let (value, version) = current.clone().unwrap_or_default();
                Kind::ConditionFailed(v1::ConditionFailed {
                    found: current.is_some(),
                    value,
                    version: version.0,
                })
            }
            Self::IncrementRefused { reason, .. } => {
                Kind::IncrementRefused(v1::IncrementRefused { reason: (*reason).into() })
            }
            Self::PrefixClosed { .. } => Kind::RangeUnavailable(v1::RangeUnavailable::default()),
            Self::RangeUnavailable { range_id, .. } => {
                Kind::RangeUnavailable(v1::RangeUnavailable { range_id: range_id.get() })
            }
            // Clients retry this kind of error at another gateway.
            Self::PlacementUnavailable { .. } | Self::OtherCluster => {
                Kind::PlacementUnavailable(v1::PlacementUnavailable {})
            }
            Self::Overloaded | Self::AtCapacity { .. } => {
                Kind::Overloaded(v1::Overloaded { retry_after_ms: RETRY_AFTER_MS })
            }
            Self::StorageFull { .. } => Kind::StorageFull(v1::StorageFull {}),
            Self::KeyspaceFull { .. } => Kind::KeyspaceFull(v1::KeyspaceFull {}),
            Self::ReadOnly { .. } => Kind::ReadOnly(v1::ReadOnly {}),
            Self::WatchTooSlow => Kind::WatchTooSlow(v1::WatchTooSlow {}),
            Self::VersionTooOld { oldest } => {
                Kind::VersionTooOld(v1::VersionTooOld { oldest_version: oldest.0 })
            }
            Self::Unknown(UnknownOutcome::Write { request_id, seen }) => {
                Kind::OutcomeUnknown(v1::OutcomeUnknown {
                    request_id: request_id.clone(),
                    seen_version: seen.0,
                    ..v1::OutcomeUnknown::default()
                })
            }
            Self::Unknown(UnknownOutcome::Transaction { id, primary, .. }) => {
                Kind::OutcomeUnknown(v1::OutcomeUnknown {
                    transaction_id: id.0,
                    key: primary.clone(),
                    ..v1::OutcomeUnknown::default()
                })
            }
            Self::WriteConflict { key, version } => {
                Kind::WriteConflict(v1::WriteConflict { key: key.clone(), version: version.0 })
            }
            Self::KeyLocked { key, id } => {
                Kind::KeyLocked(v1::KeyLocked { key: key.clone(), transaction_id: id.0 })
            }
            Self::Deadlock { cycle } => {
                Kind::Deadlock(v1::Deadlock { cycle: cycle.iter().map(|id| id.0).collect() })
            }
            Self::Lost { conflict, .. } if matches!(**conflict, Self::WriteConflict { .. }) => {
                return conflict.kind();
            }
            // After `KeyLocked`, a client would repeat the Commit instead of the transaction.
            Self::Aborted | Self::Lost { .. } => {
                Kind::TransactionAborted(v1::TransactionAborted {})
            }
            Self::Expired | Self::TransactionTooOld => {
                Kind::TransactionExpired(v1::TransactionExpired {})
            }
            Self::AlreadyCommitted { version } => {
                Kind::TransactionCommitted(v1::TransactionCommitted { version: version.0 })
            }
            Self::ChangeRefused { .. }
            | Self::Unknown(UnknownOutcome::Forwarded)
            | Self::Relayed { .. }
            | Self::NotFound(_)
            | Self::Fenced { .. }
            | Self::Corrupt { .. }
            | Self::TooLarge { .. }
            | Self::Internal { .. } => return None,
        })
    }

    /// The typed detail that travels with the error.
    pub fn detail(&self) -> ErrorDetail {
        let retry_token = match self {
            Self::Relayed { error, .. } => return error.detail.clone().unwrap_or_default(),
            Self::Lost { retry_token, .. }
            | Self::Unknown(UnknownOutcome::Transaction { retry_token, .. }) => retry_token.clone(),
            _ => bytes::Bytes::new(),
        };
        ErrorDetail { retry: self.class().1.into(), kind: self.kind(), retry_token }
    }

    /// The error of an operation of a list, or of a forwarded call.
    pub fn to_pipeline(&self) -> PipelineError {
        PipelineError {
            code: self.code().into(),
            message: shortened(&self.to_string(), MESSAGE_BYTES_MAX).into_owned(),
            detail: Some(self.detail()),
            queued: self.is_queued(),
        }
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        let mut status =
            status_with_detail(failure.code(), &failure.to_string(), &failure.detail());
        if failure.is_queued() {
            status.metadata_mut().insert(QUEUED_METADATA, MetadataValue::from_static("true"));
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use rangedb_proto::error::{detail_of, retry_advice};
    use rangedb_types::Timestamp;

    #[test]
    fn an_unknown_outcome_is_never_unavailable() {
        let failure = Failure::unknown_write(Bytes::from_static(&[1; 16]), Timestamp(9));
        let status = Status::from(failure);
        assert_eq!(status.code(), Code::Unknown);
        assert_eq!(retry_advice(&status), RetryAdvice::OutcomeUnknown);
        let Some(Kind::OutcomeUnknown(detail)) = detail_of(&status).and_then(|d| d.kind) else {
            panic!("a typed detail")
        };
        assert_eq!((detail.request_id.len(), detail.seen_version), (16, 9));
    }
}
