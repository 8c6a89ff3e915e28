//! Why a call failed. Clients recognise an error by its code and its whole text, so both are etcd's where it has one.

use crate::keys::LeaseId;
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::v1::not_authenticated::Reason;
use rangedb_service::calls::CallMemoryExhausted;
use rangedb_types::Timestamp;
use tonic::{Code, Status};

/// The failure of a call, or of one of its steps.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    #[error("etcdserver: key not found")]
    KeyNotFound,
    #[error("etcdserver: value is provided")]
    ValueProvided,
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    #[error("etcdserver: too many operations in txn request")]
    TooManyOperations,
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// Garbage collection has passed the version of a read. Clients see a compacted revision.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    VersionTooOld { oldest: Timestamp },
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// The revocation of this lease has begun, and must be completed before the client is answered.
    #[error("etcdserver: requested lease not found")]
    LeaseRevoking(LeaseId),
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    #[error("etcdserver: too large lease TTL")]
    LeaseTtlTooLarge,
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    AuthenticationFailed,
    #[error("etcdserver: authentication is not enabled")]
    AuthenticationNotEnabled,
    #[error("etcdserver: invalid auth token")]
    InvalidToken,
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    /// Placement cannot be reached. Nothing was written.
    #[error("etcdserver: no leader")]
    NoLeader,
    #[error("etcdserver: server stopped")]
    Stopped,
    /// A write may have been applied.
    #[error("etcdserver: request timed out")]
    Timeout,
    /// A commit lost against another transaction, wrote nothing, and may be evaluated again. Clients see it only at
    /// their deadline.
    #[error("etcdserver: request timed out")]
    Conflict,
    #[error("rangedb: the key has {bytes} bytes; a key of this store has at most {bytes_max}")]
    KeyTooLong { bytes: usize, bytes_max: usize },
    #[error(
        "rangedb: the store does not exist; if an etcd is being imported, `rangedb-cli admin etcd import --finish` creates it, otherwise `admin etcd create`"
    )]
    NoStore,
    #[error("rangedb: the record of {of} has an unknown format")]
    Corrupt { of: &'static str },
    /// A message of gRPC exceeds the limit of the port.
    #[error("{message}")]
    OversizedMessage { message: String },
    /// A failure for which etcd has no text.
    #[error("{message}")]
    Other { code: Code, message: String },
}

impl Error {
    /// A failure for which etcd has no text.
    pub fn other(code: Code, message: impl std::fmt::Display) -> Self {
        Self::Other { code, message: format!("rangedb: {message}") }
    }

    pub const fn code(&self) -> Code {
        match self {
            Self::EmptyKey
            | Self::KeyNotFound
            | Self::ValueProvided
            | Self::LeaseProvided
            | Self::TooManyOperations
            | Self::DuplicateKey
            | Self::InvalidSortOption
            | Self::RequestTooLarge
            | Self::UserEmpty
            | Self::AuthenticationFailed
            | Self::KeyTooLong { .. } => Code::InvalidArgument,
            Self::Compacted
            | Self::VersionTooOld { .. }
            | Self::FutureRevision
            | Self::LeaseTtlTooLarge => Code::OutOfRange,
            Self::NoSpace | Self::TooManyRequests | Self::OversizedMessage { .. } => {
                Code::ResourceExhausted
            }
            Self::LeaseNotFound | Self::LeaseRevoking(_) => Code::NotFound,
            Self::LeaseExists | Self::AuthenticationNotEnabled => Code::FailedPrecondition,
            Self::InvalidToken => Code::Unauthenticated,
            Self::PermissionDenied => Code::PermissionDenied,
            Self::NoLeader | Self::Stopped | Self::Timeout | Self::Conflict | Self::NoStore => {
                Code::Unavailable
            }
            Self::Corrupt { .. } => Code::DataLoss,
            Self::Other { code, .. } => *code,
        }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        match error {
            Error::OversizedMessage { message } => Failure::OversizedMessage { message }.into(),
            error => Self::new(error.code(), error.to_string()),
        }
    }
}

impl From<CallMemoryExhausted> for Error {
    fn from(exhausted: CallMemoryExhausted) -> Self {
        if !exhausted.is_final() {
            return Self::TooManyRequests;
        }
        let advice = "by the gateway's memory_limit; ask for fewer keys at a time";
        Self::other(Code::ResourceExhausted, format_args!("{exhausted}, {advice}"))
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        let code = match failure {
            Failure::NotAuthenticated { reason: Reason::Missing, .. } => return Self::UserEmpty,
            Failure::NotAuthenticated { .. } => return Self::InvalidToken,
            Failure::PermissionDenied { .. } => return Self::PermissionDenied,
            Failure::QuotaExceeded { .. } | Failure::Overloaded | Failure::WatchTooSlow => {
                return Self::TooManyRequests;
            }
            Failure::StorageFull { .. } | Failure::KeyspaceFull { .. } => return Self::NoSpace,
            Failure::PlacementUnavailable { .. } => return Self::NoLeader,
            Failure::VersionTooOld { oldest } => return Self::VersionTooOld { oldest },
            Failure::RangeUnavailable { .. } | Failure::Unknown(_) => return Self::Timeout,
            Failure::WriteConflict { .. }
            | Failure::KeyLocked { .. }
            | Failure::Aborted
            | Failure::Deadlock { .. }
            | Failure::TransactionTooOld => return Self::Conflict,
            Failure::Invalid { .. } | Failure::SystemKey(_) => Code::InvalidArgument,
            Failure::NotFound(_) => Code::NotFound,
            Failure::NotAvailable { .. } | Failure::ReadOnly { .. } => Code::FailedPrecondition,
            Failure::ChangeRefused { code, .. } => code,
            Failure::TooLarge { .. } => Code::ResourceExhausted,
            Failure::PrefixClosed { .. } => Code::Unavailable,
            Failure::Corrupt { .. } => Code::DataLoss,
            _ => Code::Internal,
        };
        Self::other(code, failure)
    }
}
