//! Errors of the client, and how to handle them.

use crate::{Value, Version, WriteId};
use bytes::Bytes;
use rangedb_proto::error::detail_of;
use rangedb_proto::v1::error_detail::Kind;
use rangedb_proto::v1::increment_refused::Reason;
use rangedb_proto::v1::{ErrorDetail, RetryAdvice as WireAdvice, not_authenticated};
use std::error::Error as _;
use std::time::Duration;
use tonic::{Code, Status};

/// The `field` of [`Error::Invalid`] for each [`IncrementRefusal`].
const NOT_A_NUMBER_FIELD: &str = "increment.value";
const OVERFLOW_FIELD: &str = "increment.delta";
/// The `field` of [`Error::Invalid`] for a write that replication refuses.
const READ_ONLY_FIELD: &str = "key.read_only";
/// The `field` of [`Error::Invalid`] for a request that a proxy refuses because of its size.
const PROXY_FIELD: &str = "proxy";
/// tonic reports the HTTP status only in its message: the first form is for a response with a body.
const HTTP_413_TEXTS: [&str; 2] = ["response with status: 413", "HTTP status code 413"];

/// Why a key cannot be incremented. See [`Error::increment_refusal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum IncrementRefusal {
    /// The value is not a signed 64-bit integer in decimal.
    NotANumber,
    /// The sum does not fit into an `i64`.
    Overflow,
}

/// How to handle an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryAdvice {
    /// A retry would fail again.
    Never,
    /// Nothing was applied. Retry after a pause.
    Safe,
    /// The write may have been applied. Find out with [`crate::Client::commit_status`].
    OutcomeUnknown,
}

/// Why a call failed.
///
/// ```no_run
/// # async fn run(client: rangedb_client::Client) {
/// use rangedb_client::{Error, RetryAdvice};
///
/// if let Err(error) = client.put("k", "v").await {
///     match error.retry_advice() {
///         RetryAdvice::Safe => println!("not written, try later: {error}"),
///         RetryAdvice::OutcomeUnknown => println!("perhaps written: {error}"),
///         RetryAdvice::Never => println!("refused: {error}"),
///     }
/// }
/// # }
/// ```
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The request is invalid. `field` is the invalid part, if known.
    #[error("{message}")]
    Invalid { field: String, message: String },
    /// The keys are reserved for the system: they start with `_/`.
    #[error("{message}")]
    Refused { message: String },
    /// The credentials are missing, invalid or expired. Nothing was applied.
    #[error("{message}")]
    NotAuthenticated {
        message: String,
        /// The credentials were valid before. Log in again.
        expired: bool,
    },
    /// The caller may not do this. Nothing was applied.
    #[error("{message}")]
    PermissionDenied {
        /// The missing permission: `read`, `write` or `admin`.
        action: String,
        /// One of the keys for which it is missing; may be empty if that key is longer than 1 KiB.
        key: Bytes,
        message: String,
    },
    /// The condition of a write does not hold. Contains the current value of the key. Large values are not part
    /// of the error response and are read afterwards. `expires_in` is not part of it.
    #[error("the condition does not hold")]
    ConditionFailed { current: Option<Value> },
    /// A concurrent transaction conflicts with this one. Nothing was applied; run the transaction again.
    #[error("{message}")]
    Conflict { message: String },
    /// No gateway, range leader or placement leader was reachable in time. Nothing was applied.
    #[error("unavailable, nothing was applied: {message}")]
    Unavailable { message: String },
    /// No connection to a gateway could be established. Nothing was sent.
    #[error("{message}")]
    NoGateway {
        message: String,
        /// All gateways refused the connection: no process listens at their addresses.
        refused: bool,
    },
    /// A queue is full or a memory limit is reached. Nothing was applied.
    #[error("overloaded, nothing was applied: {message}")]
    Overloaded {
        message: String,
        /// The minimum time before the next call, as requested by the server. Retries of this client wait as long.
        retry_after: Duration,
    },
    /// The caller has used up its rate limit. Nothing was applied.
    #[error("{message}")]
    QuotaExceeded {
        message: String,
        /// The minimum time before the next call. Retries of this client wait as long.
        retry_after: Duration,
    },
    /// The disks of the cluster are full. Writes are refused; reads and deletes are still possible. Nothing was
    /// applied.
    #[error("{message}")]
    StorageFull { message: String },
    /// The key belongs to a key space with a byte limit that evicts nothing, and it is full. Nothing was applied.
    #[error("{message}")]
    KeyspaceFull { message: String },
    /// The changes after the requested version are no longer kept. To miss nothing, read the keys, and watch after the
    /// version of this read.
    #[error(
        "old versions are kept only from version {oldest} on; read the present values, and go on from their version"
    )]
    VersionTooOld {
        /// A watch can begin after this version or a later one.
        oldest: Version,
    },
    /// The write may or may not have been applied.
    #[error("the outcome of the write is unknown (request id {id})")]
    OutcomeUnknown { id: WriteId },
    /// The transaction may or may not have been committed. Find out with [`crate::Client::transaction_status`].
    #[error("the outcome of the transaction {id} is unknown")]
    TransactionUnknown { id: Version, key: Bytes },
    /// The server does not support this call.
    #[error("not implemented: {message}")]
    NotImplemented { message: String },
    /// The text is not a valid `HOST:PORT`.
    #[error("`{0}` is not an address; write HOST:PORT, for example 127.0.0.1:8081")]
    InvalidEndpoint(String),
    /// The response violates the protocol, or the server's version is unknown to this client.
    #[error("unexpected response: {0}")]
    Protocol(&'static str),
    /// Any other status of the server.
    #[error("{}: {}", .0.code(), .0.message())]
    Other(Box<Status>),
}

impl Error {
    /// How to handle this error.
    #[must_use]
    pub const fn retry_advice(&self) -> RetryAdvice {
        match self {
            Self::Unavailable { .. }
            | Self::NoGateway { .. }
            | Self::Overloaded { .. }
            | Self::QuotaExceeded { .. }
            | Self::Conflict { .. } => RetryAdvice::Safe,
            Self::OutcomeUnknown { .. } | Self::TransactionUnknown { .. } => {
                RetryAdvice::OutcomeUnknown
            }
            _ => RetryAdvice::Never,
        }
    }

    /// The reason, if this is the [`Error::Invalid`] of an increment that the value of its key does not permit. Nothing
    /// was applied.
    #[must_use]
    pub fn increment_refusal(&self) -> Option<IncrementRefusal> {
        let Self::Invalid { field, .. } = self else { return None };
        match field.as_str() {
            NOT_A_NUMBER_FIELD => Some(IncrementRefusal::NotANumber),
            OVERFLOW_FIELD => Some(IncrementRefusal::Overflow),
            _ => None,
        }
    }

    /// True if this is the [`Error::Invalid`] of a write to a standby, or of a deletion of a range of keys that are
    /// replicated both ways. Nothing was applied.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        matches!(self, Self::Invalid { field, .. } if field == READ_ONLY_FIELD)
    }

    /// The line and the column, if this is the [`Error::Invalid`] of a query whose text is wrong or not supported. Both
    /// count characters from 1.
    #[must_use]
    pub fn query_position(&self) -> Option<(usize, usize)> {
        let Self::Invalid { field, message } = self else { return None };
        // `queries.proto` defines this beginning of the message.
        let (place, _) = message.split_once(": ").filter(|_| field == "sql")?;
        let (line, column) = place.strip_prefix("line ")?.split_once(", column ")?;
        Some((line.parse().ok()?, column.parse().ok()?))
    }

    /// The equivalent gRPC status code.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::Invalid { .. } | Self::InvalidEndpoint(_) => Code::InvalidArgument,
            Self::Refused { .. } | Self::PermissionDenied { .. } => Code::PermissionDenied,
            Self::NotAuthenticated { .. } => Code::Unauthenticated,
            Self::ConditionFailed { .. } => Code::FailedPrecondition,
            Self::Conflict { .. } => Code::Aborted,
            Self::Unavailable { .. } | Self::NoGateway { .. } => Code::Unavailable,
            Self::Overloaded { .. }
            | Self::QuotaExceeded { .. }
            | Self::StorageFull { .. }
            | Self::KeyspaceFull { .. } => Code::ResourceExhausted,
            Self::VersionTooOld { .. } => Code::OutOfRange,
            Self::OutcomeUnknown { .. } | Self::TransactionUnknown { .. } => Code::Unknown,
            Self::NotImplemented { .. } => Code::Unimplemented,
            Self::Protocol(_) => Code::Internal,
            Self::Other(status) => status.code(),
        }
    }

    /// True if the call was refused before a server looked at the data.
    pub(crate) fn is_access_denied(&self) -> bool {
        matches!(self, Self::NotAuthenticated { .. } | Self::PermissionDenied { .. })
            || matches!(self, Self::Invalid { field, .. } if field == "endpoints" || field == PROXY_FIELD)
    }
}

/// The final error of a call.
pub(crate) struct CallFailure {
    pub(crate) error: Error,
    pub(crate) maybe_applied: bool,
    pub(crate) breakage: Option<Breakage>,
}

impl CallFailure {
    /// The error of a first call. A gateway with TLS closes plain connections without a response.
    pub(crate) fn with_tls_hint(self, uses_tls: bool) -> Error {
        let needs_hint = !uses_tls && self.breakage == Some(Breakage::Closed);
        match self.error {
            Error::Unavailable { message } if needs_hint => {
                let hint = "if the gateway uses TLS, set the folder of its certificates; in a container, it must listen on 0.0.0.0";
                Error::Unavailable { message: format!("{message}; {hint}") }
            }
            error => error,
        }
    }
}

/// How a connection failed during a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Breakage {
    RefusedByTls,
    Closed,
}

/// The result of one failed attempt.
#[derive(Clone, Debug)]
pub(crate) enum AttemptError {
    /// The call must not be retried.
    Final(Error),
    /// This attempt had no effect.
    NotApplied(Error),
    /// If the call is a write, it may have been applied.
    MaybeApplied(String, Option<Breakage>),
}

impl AttemptError {
    /// An attempt without an outcome, for another reason than a broken connection.
    pub(crate) fn lost(message: impl Into<String>) -> Self {
        Self::MaybeApplied(message.into(), None)
    }
}

/// The cluster of a gateway that has refused a call for another one.
pub(crate) fn refusing_cluster(status: &Status) -> Option<tonic::metadata::AsciiMetadataValue> {
    let id = status.metadata().get("rangedb-cluster-id");
    id.filter(|_| status.code() == Code::Unavailable).cloned()
}

/// Classifies the failure of a unary call.
pub(crate) fn classify_status(status: Status) -> AttemptError {
    if refusing_cluster(&status).is_some() {
        return AttemptError::NotApplied(Error::Other(Box::new(status)));
    }
    if let Some(detail) = detail_of(&status) {
        return classify_detail(status.code(), status.message(), &detail)
            .unwrap_or_else(|| AttemptError::Final(Error::Other(Box::new(status))));
    }
    if let Some(error) = connect_error(&status) {
        return AttemptError::NotApplied(Error::NoGateway {
            message: chain(error),
            refused: is_refused(error),
        });
    }
    if HTTP_413_TEXTS.iter().any(|text| status.message().contains(text)) {
        let message = "a proxy refused the request as too large (HTTP 413); raise its limit, which is client_max_body_size in nginx";
        let (field, message) = (PROXY_FIELD.to_owned(), message.to_owned());
        return AttemptError::Final(Error::Invalid { field, message });
    }
    let message = status.message().to_owned();
    let (message, breakage) = if let Some(alert) = tls_alert(&status) {
        let why = format!("({alert}); check the certificate client.crt");
        (format!("the gateway has refused the connection {why}"), Some(Breakage::RefusedByTls))
    } else if is_connection_broken(&status) {
        (format!("the connection broke: {message}"), Some(Breakage::Closed))
    } else {
        (message, None)
    };
    match status.code() {
        // A proxy or the transport may have generated the status after the request was delivered.
        Code::Unavailable
        | Code::Unknown
        | Code::Cancelled
        | Code::DeadlineExceeded
        | Code::Internal => AttemptError::MaybeApplied(message, breakage),
        // HTTP/2 has this code for a connection that is closed because of its behaviour.
        Code::ResourceExhausted if is_connection_broken(&status) => {
            AttemptError::MaybeApplied(message, breakage)
        }
        Code::ResourceExhausted => {
            AttemptError::NotApplied(Error::Overloaded { message, retry_after: Duration::ZERO })
        }
        _ => AttemptError::Final(error_of_code(status)),
    }
}

/// Returns `None` if this client does not know the kind of error.
fn classify_detail(code: Code, message: &str, detail: &ErrorDetail) -> Option<AttemptError> {
    let message = message.to_owned();
    let attempt_error = match detail.kind.clone() {
        Some(Kind::InvalidRequest(request)) => {
            AttemptError::Final(Error::Invalid { field: request.field, message })
        }
        Some(Kind::ConditionFailed(failed)) => {
            let current = failed.found.then(|| Value {
                value: failed.value,
                version: Version(failed.version),
                expires_in: None,
            });
            AttemptError::Final(Error::ConditionFailed { current })
        }
        Some(Kind::IncrementRefused(it)) => increment_refused(it.reason(), message),
        Some(Kind::ReadOnly(_)) => {
            AttemptError::Final(Error::Invalid { field: READ_ONLY_FIELD.to_owned(), message })
        }
        Some(Kind::RangeUnavailable(_) | Kind::PlacementUnavailable(_)) => {
            AttemptError::NotApplied(Error::Unavailable { message })
        }
        Some(Kind::Overloaded(overloaded)) => {
            let retry_after = Duration::from_millis(overloaded.retry_after_ms.into());
            AttemptError::NotApplied(Error::Overloaded { message, retry_after })
        }
        Some(Kind::QuotaExceeded(quota)) => {
            let retry_after = Duration::from_millis(quota.retry_after_ms.into());
            AttemptError::NotApplied(Error::QuotaExceeded { message, retry_after })
        }
        Some(Kind::NotAuthenticated(refused)) => {
            let expired = refused.reason() == not_authenticated::Reason::Expired;
            AttemptError::Final(Error::NotAuthenticated { message, expired })
        }
        Some(Kind::PermissionDenied(denied)) => {
            let (action, key) = (denied.action, denied.key);
            AttemptError::Final(Error::PermissionDenied { action, key, message })
        }
        // The condition does not resolve itself, so there is no retry.
        Some(Kind::StorageFull(_)) => AttemptError::Final(Error::StorageFull { message }),
        Some(Kind::KeyspaceFull(_)) => AttemptError::Final(Error::KeyspaceFull { message }),
        Some(Kind::VersionTooOld(gone)) => {
            AttemptError::Final(Error::VersionTooOld { oldest: Version(gone.oldest_version) })
        }
        // The queue of the watch is full. It goes on after the last version.
        Some(Kind::WatchTooSlow(_)) => {
            AttemptError::NotApplied(Error::Overloaded { message, retry_after: Duration::ZERO })
        }
        // The message becomes part of an error only once the call is known to have had no effect.
        Some(Kind::OutcomeUnknown(_)) => {
            AttemptError::lost("the cluster did not confirm the call in time")
        }
        Some(
            Kind::WriteConflict(_)
            | Kind::TransactionAborted(_)
            | Kind::TransactionExpired(_)
            | Kind::Deadlock(_),
        ) => AttemptError::Final(Error::Conflict { message }),
        // No retry is needed: the transaction was committed.
        Some(Kind::TransactionCommitted(_)) => {
            AttemptError::Final(Error::Invalid { field: "transaction".to_owned(), message })
        }
        Some(Kind::KeyLocked(_)) => AttemptError::NotApplied(Error::Conflict { message }),
        Some(Kind::NotImplemented(_)) => AttemptError::Final(Error::NotImplemented { message }),
        Some(Kind::SystemKeyRefused(_)) => AttemptError::Final(Error::Refused { message }),
        None => return classify_advice(code, message, detail.retry()),
    };
    Some(attempt_error)
}

fn classify_advice(code: Code, message: String, advice: WireAdvice) -> Option<AttemptError> {
    Some(match advice {
        WireAdvice::Safe => AttemptError::NotApplied(Error::Unavailable { message }),
        WireAdvice::OutcomeUnknown => AttemptError::lost(message),
        WireAdvice::Never => AttemptError::Final(error_of_code(Status::new(code, message))),
        WireAdvice::Unspecified => return None,
    })
}

fn increment_refused(reason: Reason, message: String) -> AttemptError {
    let refusal = if reason == Reason::Overflow {
        IncrementRefusal::Overflow
    } else {
        IncrementRefusal::NotANumber
    };
    AttemptError::Final(refusal.into_error(message))
}

impl IncrementRefusal {
    pub(crate) fn into_error(self, message: String) -> Error {
        let field = if self == Self::Overflow { OVERFLOW_FIELD } else { NOT_A_NUMBER_FIELD };
        Error::Invalid { field: field.to_owned(), message }
    }
}

fn error_of_code(status: Status) -> Error {
    let message = status.message().to_owned();
    match status.code() {
        // Requests that are too large are invalid, too.
        Code::InvalidArgument | Code::OutOfRange => {
            Error::Invalid { field: String::new(), message }
        }
        Code::PermissionDenied => Error::Refused { message },
        Code::Unauthenticated => Error::NotAuthenticated { message, expired: false },
        Code::Unimplemented if message.is_empty() => {
            let message =
                "the server does not know this call; it may run an older release, or be no gateway";
            Error::NotImplemented { message: message.to_owned() }
        }
        Code::Unimplemented => Error::NotImplemented { message },
        _ => Error::Other(Box::new(status)),
    }
}

/// Returns the connection error if the connection was never established. The request was then not sent.
pub(crate) fn connect_error(status: &Status) -> Option<&(dyn std::error::Error + 'static)> {
    causes(status.source()).find(|error| error.is::<tonic::ConnectError>())
}

/// In TLS 1.3, a certificate is refused after the client has completed its handshake. HTTP/2 keeps only the text of that.
fn tls_alert(status: &Status) -> Option<String> {
    causes(status.source()).map(ToString::to_string).filter(|it| it.contains("fatal alert")).last()
}

/// True if the transport generated the status, for another reason than a timeout.
fn is_connection_broken(status: &Status) -> bool {
    let mut sources = causes(status.source()).peekable();
    sources.peek().is_some() && !sources.any(|error| error.is::<tonic::TimeoutExpired>())
}

/// True if the connection was refused, which means that no process listens at the port.
pub(crate) fn is_refused(error: &(dyn std::error::Error + 'static)) -> bool {
    causes(Some(error))
        .filter_map(|error| error.downcast_ref::<std::io::Error>())
        .any(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
}

/// An error and its sources.
pub(crate) fn causes<'a>(
    first: Option<&'a (dyn std::error::Error + 'static)>,
) -> impl Iterator<Item = &'a (dyn std::error::Error + 'static)> {
    std::iter::successors(first, |error| (**error).source())
}

/// An error and its sources on one line.
fn chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = String::new();
    for cause in causes(Some(error)).map(ToString::to_string) {
        if text.is_empty() {
            text = cause;
        } else if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::error::status_with_detail;
    use rangedb_proto::v1 as wire;

    fn status(code: Code, retry: WireAdvice, kind: Option<Kind>) -> Status {
        status_with_detail(
            code,
            "text",
            &ErrorDetail { retry: retry.into(), kind, ..Default::default() },
        )
    }

    #[test]
    fn a_bare_unavailable_may_have_been_applied() {
        // A proxy or a broken connection can return this status although the request was applied.
        assert!(matches!(
            classify_status(Status::unavailable("gone")),
            AttemptError::MaybeApplied(..)
        ));
        let kind = Kind::RangeUnavailable(wire::RangeUnavailable { range_id: 1 });
        let typed = status(Code::Unavailable, WireAdvice::Safe, Some(kind));
        assert!(matches!(
            classify_status(typed),
            AttemptError::NotApplied(Error::Unavailable { .. })
        ));
    }

    #[test]
    fn an_oversized_message_is_no_overload() {
        let kind = Kind::InvalidRequest(wire::InvalidRequest::default());
        let oversized = status(Code::ResourceExhausted, WireAdvice::Never, Some(kind));
        assert!(matches!(classify_status(oversized), AttemptError::Final(Error::Invalid { .. })));
    }

    #[test]
    fn errors_of_full_disks_are_not_retried() {
        let kind = Kind::StorageFull(wire::StorageFull {});
        let full = status(Code::ResourceExhausted, WireAdvice::Never, Some(kind));
        let AttemptError::Final(error @ Error::StorageFull { .. }) = classify_status(full) else {
            panic!("a final error")
        };
        assert_eq!(
            (error.retry_advice(), error.code()),
            (RetryAdvice::Never, Code::ResourceExhausted)
        );
    }

    #[test]
    fn errors_of_live_data_are_typed() {
        let kind = Kind::VersionTooOld(wire::VersionTooOld { oldest_version: 7 });
        let gone = classify_status(status(Code::OutOfRange, WireAdvice::Never, Some(kind)));
        assert!(matches!(gone, AttemptError::Final(Error::VersionTooOld { oldest: Version(7) })));
        let kind = Kind::KeyspaceFull(wire::KeyspaceFull {});
        let full = classify_status(status(Code::ResourceExhausted, WireAdvice::Never, Some(kind)));
        assert!(matches!(full, AttemptError::Final(Error::KeyspaceFull { .. })));
        // A watch goes on after this one.
        let kind = Kind::WatchTooSlow(wire::WatchTooSlow {});
        let slow = classify_status(status(Code::ResourceExhausted, WireAdvice::Safe, Some(kind)));
        assert!(matches!(slow, AttemptError::NotApplied(Error::Overloaded { .. })));
    }

    #[test]
    fn refusals_of_access_control_are_typed() {
        let reason = not_authenticated::Reason::Expired.into();
        let kind = Kind::NotAuthenticated(wire::NotAuthenticated { reason });
        let expired = status(Code::Unauthenticated, WireAdvice::Never, Some(kind));
        assert!(matches!(
            classify_status(expired),
            AttemptError::Final(Error::NotAuthenticated { expired: true, .. })
        ));
        let (action, key) = ("write".to_owned(), Bytes::from("/a"));
        let kind = Kind::PermissionDenied(wire::PermissionDenied { action, key });
        let denied = status(Code::PermissionDenied, WireAdvice::Never, Some(kind));
        assert!(matches!(
            classify_status(denied),
            AttemptError::Final(Error::PermissionDenied { action, key, .. })
                if action == "write" && key == "/a"
        ));
        let kind = Kind::QuotaExceeded(wire::QuotaExceeded { retry_after_ms: 70 });
        let limited = status(Code::ResourceExhausted, WireAdvice::Safe, Some(kind));
        assert!(matches!(
            classify_status(limited),
            AttemptError::NotApplied(Error::QuotaExceeded { retry_after, .. })
                if retry_after == Duration::from_millis(70)
        ));
    }

    #[test]
    fn a_broken_first_connection_has_a_hint_about_tls() {
        let text = |breakage, uses_tls| {
            let error = Error::Unavailable { message: "cause".to_owned() };
            CallFailure { error, maybe_applied: true, breakage }.with_tls_hint(uses_tls).to_string()
        };
        assert!(text(Some(Breakage::Closed), false).contains("certificates"));
        assert!(!text(Some(Breakage::Closed), true).contains("certificates"));
        assert_eq!(text(None, false), "unavailable, nothing was applied: cause");
    }

    #[test]
    fn details_become_typed_errors() {
        let kind = Kind::ConditionFailed(wire::ConditionFailed {
            found: true,
            value: "v".into(),
            version: 3,
        });
        let classified =
            classify_status(status(Code::FailedPrecondition, WireAdvice::Never, Some(kind)));
        let AttemptError::Final(Error::ConditionFailed { current: Some(current) }) = classified
        else {
            panic!("the current value")
        };
        assert_eq!((&current.value[..], current.version), (&b"v"[..], Version(3)));
        let fenced = status(Code::Aborted, WireAdvice::Never, None);
        assert!(matches!(classify_status(fenced), AttemptError::Final(Error::Other(_))));
    }
}
