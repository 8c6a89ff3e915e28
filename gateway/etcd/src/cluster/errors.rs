//! Translates failures into the errors that clients of etcd know.

use crate::Error;
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::v1::not_authenticated::Reason;
use tonic::Code;

#[must_use]
pub fn to_error(failure: Failure) -> Error {
    let code = match failure {
        Failure::NotAuthenticated { reason: Reason::Missing, .. } => return Error::UserEmpty,
        Failure::NotAuthenticated { .. } => return Error::InvalidToken,
        Failure::PermissionDenied { .. } => return Error::PermissionDenied,
        Failure::QuotaExceeded { .. } | Failure::Overloaded | Failure::WatchTooSlow => {
            return Error::TooManyRequests;
        }
        Failure::StorageFull { .. } | Failure::KeyspaceFull { .. } => return Error::NoSpace,
        Failure::PlacementUnavailable { .. } => return Error::NoLeader,
        Failure::VersionTooOld { oldest } => return Error::VersionTooOld { oldest },
        Failure::RangeUnavailable { .. }
        | Failure::OutcomeUnknown { .. }
        | Failure::TransactionOutcomeUnknown { .. } => return Error::Timeout,
        Failure::WriteConflict { .. }
        | Failure::KeyLocked { .. }
        | Failure::Aborted
        | Failure::Deadlock { .. }
        | Failure::TransactionTooOld
        | Failure::SeveralRanges => return Error::Conflict,
        Failure::Invalid { .. } | Failure::SystemKey(_) => Code::InvalidArgument,
        Failure::NotFound(_) => Code::NotFound,
        Failure::NotAvailable { .. } | Failure::ReadOnly { .. } => Code::FailedPrecondition,
        Failure::ChangeRefused { code, .. } => code,
        Failure::TooLarge { .. } => Code::ResourceExhausted,
        Failure::PrefixClosed { .. } => Code::Unavailable,
        Failure::Corrupt { .. } => Code::DataLoss,
        _ => Code::Internal,
    };
    Error::other(code, failure)
}
