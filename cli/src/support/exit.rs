//! Exit codes.
//!
//! Scripts depend on them, and every error is mapped to one here. Invariant: a write that may have been applied never
//! ends with `Unavailable`.

use rangedb_cli_formats::ReadError;
use rangedb_cli_server::ServerError;
use rangedb_proto::error::detail_of;
use rangedb_proto::v1::RetryAdvice;
use rangedb_proto::v1::error_detail::Kind;
use tonic::{Code, Status, TimeoutExpired};

/// Appended to errors if no gateway responds.
pub const ENDPOINTS_HINT: &str = "set gateway addresses with --endpoints or RANGEDB_ENDPOINTS, or start a database with `rangedb-cli dev`";

/// Appended to errors if the credentials are missing or invalid.
const LOGIN_HINT: &str = "log in with `rangedb-cli login --user NAME`, or set RANGEDB_API_KEY";
/// Appended to errors if a connection ended without a response.
const TLS_HINT: &str =
    "if the gateway uses TLS, set --certs-dir; in a container, it must listen on 0.0.0.0";
/// Appended to errors if the server does not know the call, which it reports without a message.
const RELEASE_HINT: &str = "the server may run an older release, or be no gateway";

/// The exit code of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// The command succeeded, or the reader of its output closed the pipe.
    Done = 0,
    /// The key does not exist, a condition does not hold, or there is a conflict.
    NotMet = 1,
    /// The usage or an argument is invalid.
    Usage = 2,
    /// Unavailable or timed out. Nothing was applied.
    Unavailable = 3,
    /// Not authenticated, no permission, or the key is reserved for the system.
    Refused = 4,
    /// Any other error.
    Other = 5,
    /// The write may or may not have been applied.
    OutcomeUnknown = 6,
    /// `server` was removed from its cluster.
    Removed = rangedb_service::process::EXIT_CODE_REMOVED,
}

/// Whether a call changes data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Read,
    Write,
}

/// The error that a command ends with.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub exit: Exit,
    /// The message for stderr; empty if there is nothing to report.
    pub message: String,
}

impl Failure {
    pub fn new(exit: Exit, message: impl ToString) -> Self {
        Self { exit, message: message.to_string() }
    }

    pub fn usage(message: impl ToString) -> Self {
        Self::new(Exit::Usage, message)
    }

    pub fn not_met(message: impl ToString) -> Self {
        Self::new(Exit::NotMet, message)
    }

    pub fn other(message: impl ToString) -> Self {
        Self::new(Exit::Other, message)
    }

    /// Converts the error status of a call.
    pub fn of_status(status: &Status, effect: Effect) -> Self {
        Self::new(exit_of(status, effect), describe(status))
    }

    /// Prints the message on stderr. Returns the exit code.
    pub fn report(&self) -> u8 {
        if self.message.is_empty() {
            return self.exit as u8;
        }
        let line = format!("rangedb-cli: {}", rangedb_types::text::printable_lines(&self.message));
        if rangedb_service::logging::control().is_some() {
            // `dev` ends even if its log is not read.
            rangedb_service::process::print_line(&line);
        } else {
            eprintln!("{line}");
        }
        self.exit as u8
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::BrokenPipe => Self::new(Exit::Done, ""),
            _ => Self::other(error.to_string()),
        }
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Form(_) | ReadError::Bad { .. } => Self::usage(error.to_string()),
            ReadError::Io { .. } => Self::other(error.to_string()),
        }
    }
}

impl From<ServerError> for Failure {
    fn from(error: ServerError) -> Self {
        match error {
            ServerError::Usage(message) => Self::usage(message),
            ServerError::NotMet(message) => Self::not_met(message),
            ServerError::Removed(message) => Self::new(Exit::Removed, message),
            ServerError::Other(message) => Self::other(message),
        }
    }
}

impl From<rangedb_client::Error> for Failure {
    fn from(error: rangedb_client::Error) -> Self {
        use rangedb_client::Error;
        let exit = match &error {
            _ if error.increment_refusal().is_some() => Exit::NotMet,
            _ if error.is_read_only() => Exit::Refused,
            Error::Invalid { .. } | Error::InvalidEndpoint(_) => Exit::Usage,
            Error::Refused { .. } | Error::PermissionDenied { .. } => Exit::Refused,
            Error::NotAuthenticated { message, .. } => {
                return Self::new(Exit::Refused, format!("{message} ({LOGIN_HINT})"));
            }
            Error::ConditionFailed { .. } | Error::Conflict { .. } => Exit::NotMet,
            Error::Unavailable { .. }
            | Error::Overloaded { .. }
            | Error::QuotaExceeded { .. }
            | Error::StorageFull { .. }
            | Error::KeyspaceFull { .. } => Exit::Unavailable,
            Error::VersionTooOld { oldest } => {
                let time = crate::support::clock::date(oldest.physical_ms() / 1_000);
                let message = format!("too old: versions are kept only from {oldest} on ({time})");
                return Self::usage(message);
            }
            Error::NoGateway { message, .. } => {
                return Self::new(Exit::Unavailable, format!("{message} ({ENDPOINTS_HINT})"));
            }
            Error::OutcomeUnknown { .. } | Error::TransactionUnknown { .. } => Exit::OutcomeUnknown,
            Error::NotImplemented { .. } | Error::Protocol(_) => Exit::Other,
            // The SDK considers this error final, so the outcome is not unknown.
            Error::Other(status) => exit_of(status, Effect::Read),
        };
        Self::new(exit, error.to_string().replace('\n', " "))
    }
}

/// The exit code for an error status.
pub fn exit_of(status: &Status, effect: Effect) -> Exit {
    let detail = detail_of(status);
    if let Some(exit) = detail.as_ref().and_then(|detail| {
        Some(match detail.kind.as_ref()? {
            Kind::OutcomeUnknown(_) => Exit::OutcomeUnknown,
            Kind::InvalidRequest(_) | Kind::VersionTooOld(_) => Exit::Usage,
            Kind::ConditionFailed(_)
            | Kind::IncrementRefused(_)
            | Kind::WriteConflict(_)
            | Kind::KeyLocked(_)
            | Kind::TransactionAborted(_)
            | Kind::TransactionExpired(_)
            | Kind::TransactionCommitted(_)
            | Kind::Deadlock(_) => Exit::NotMet,
            Kind::RangeUnavailable(_)
            | Kind::Overloaded(_)
            | Kind::QuotaExceeded(_)
            | Kind::StorageFull(_)
            | Kind::KeyspaceFull(_)
            | Kind::WatchTooSlow(_)
            | Kind::PlacementUnavailable(_) => Exit::Unavailable,
            Kind::SystemKeyRefused(_)
            | Kind::ReadOnly(_)
            | Kind::NotAuthenticated(_)
            | Kind::PermissionDenied(_) => Exit::Refused,
            Kind::NotImplemented(_) => Exit::Other,
        })
    }) {
        return exit;
    }
    let advice = detail.map_or(RetryAdvice::Unspecified, |detail| detail.retry());
    if advice == RetryAdvice::OutcomeUnknown {
        return match effect {
            Effect::Write => Exit::OutcomeUnknown,
            Effect::Read => Exit::Unavailable,
        };
    }
    exit_of_code(status.code(), effect)
}

fn exit_of_code(code: Code, effect: Effect) -> Exit {
    match (code, effect) {
        (Code::NotFound | Code::FailedPrecondition | Code::Aborted | Code::AlreadyExists, _) => {
            Exit::NotMet
        }
        (Code::InvalidArgument | Code::OutOfRange, _) => Exit::Usage,
        (Code::PermissionDenied | Code::Unauthenticated, _) => Exit::Refused,
        (Code::Unavailable | Code::ResourceExhausted, _) => Exit::Unavailable,
        (Code::DeadlineExceeded | Code::Cancelled, Effect::Read) => Exit::Unavailable,
        (Code::DeadlineExceeded | Code::Cancelled | Code::Unknown, Effect::Write) => {
            Exit::OutcomeUnknown
        }
        _ => Exit::Other,
    }
}

/// The message of a status, or the name of its code if there is none, and its sources. Only the sources contain the
/// cause of transport errors.
fn describe(status: &Status) -> String {
    let mut words = if status.message().is_empty() {
        status.code().description().to_owned()
    } else {
        status.message().to_owned()
    };
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        let text = error.to_string();
        if !words.contains(&text) {
            words.push_str(": ");
            words.push_str(&text);
        }
        source = error.source();
    }
    if status.code() == Code::Unauthenticated {
        words.push_str(&format!(" ({LOGIN_HINT})"));
    } else if status.code() == Code::Unimplemented && status.message().is_empty() {
        words.push_str(&format!(" ({RELEASE_HINT})"));
    } else if status.code() == Code::Cancelled && words.contains(&TimeoutExpired(()).to_string()) {
        words.push_str(" (the deadline of the call has passed; --timeout sets it)");
    } else if has_reached_no_gateway(status) {
        words.push_str(&format!(" ({ENDPOINTS_HINT})"));
    } else if is_connection_broken(status) {
        words.push_str(&format!(" ({TLS_HINT})"));
    }
    words.replace('\n', " ")
}

fn has_reached_no_gateway(status: &Status) -> bool {
    let source = std::error::Error::source(status)
        .and_then(|source| source.downcast_ref::<rangedb_client::Error>());
    matches!(source, Some(rangedb_client::Error::NoGateway { .. }))
}

/// True if the connection was established, and ended before there was a response.
fn is_connection_broken(status: &Status) -> bool {
    let first = std::error::Error::source(status);
    let mut sources = std::iter::successors(first, |error| (**error).source()).peekable();
    sources.peek().is_some()
        && !sources.any(|error| error.is::<tonic::ConnectError>() || error.is::<TimeoutExpired>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::error::status_with_detail;
    use rangedb_proto::v1::{self, ErrorDetail};

    fn with(code: Code, retry: RetryAdvice, kind: Option<Kind>) -> Status {
        status_with_detail(
            code,
            "why",
            &ErrorDetail { retry: retry.into(), kind, ..Default::default() },
        )
    }

    #[test]
    fn details_decide_the_exit_code() {
        let never = RetryAdvice::Never;
        let table = [
            (Code::Unknown, Kind::OutcomeUnknown(v1::OutcomeUnknown::default()), 6),
            (Code::InvalidArgument, Kind::InvalidRequest(v1::InvalidRequest::default()), 2),
            (Code::FailedPrecondition, Kind::ConditionFailed(v1::ConditionFailed::default()), 1),
            (Code::Unavailable, Kind::RangeUnavailable(v1::RangeUnavailable::default()), 3),
            (Code::ResourceExhausted, Kind::Overloaded(v1::Overloaded::default()), 3),
            (Code::ResourceExhausted, Kind::StorageFull(v1::StorageFull {}), 3),
            (Code::ResourceExhausted, Kind::KeyspaceFull(v1::KeyspaceFull {}), 3),
            (Code::ResourceExhausted, Kind::WatchTooSlow(v1::WatchTooSlow {}), 3),
            (Code::OutOfRange, Kind::VersionTooOld(v1::VersionTooOld::default()), 2),
            (Code::Unavailable, Kind::PlacementUnavailable(v1::PlacementUnavailable {}), 3),
            (Code::Unimplemented, Kind::NotImplemented(v1::NotImplemented::default()), 5),
            (Code::PermissionDenied, Kind::SystemKeyRefused(v1::SystemKeyRefused {}), 4),
            (Code::FailedPrecondition, Kind::ReadOnly(v1::ReadOnly {}), 4),
            (Code::PermissionDenied, Kind::PermissionDenied(v1::PermissionDenied::default()), 4),
            (Code::Unauthenticated, Kind::NotAuthenticated(v1::NotAuthenticated::default()), 4),
            (Code::ResourceExhausted, Kind::QuotaExceeded(v1::QuotaExceeded::default()), 3),
        ];
        for (code, kind, exit) in table {
            let status = with(code, never, Some(kind));
            assert_eq!(exit_of(&status, Effect::Write) as u8, exit, "{status:?}");
        }
        let unknown = with(Code::Internal, RetryAdvice::OutcomeUnknown, None);
        assert_eq!(exit_of(&unknown, Effect::Write) as u8, 6);
        assert_eq!(exit_of(&unknown, Effect::Read) as u8, 3);
    }

    #[test]
    fn without_a_detail_the_exit_code_depends_on_code_and_effect() {
        let table = [
            (Code::NotFound, 1, 1),
            (Code::FailedPrecondition, 1, 1),
            (Code::Aborted, 1, 1),
            (Code::InvalidArgument, 2, 2),
            (Code::OutOfRange, 2, 2),
            (Code::Unavailable, 3, 3),
            (Code::ResourceExhausted, 3, 3),
            (Code::DeadlineExceeded, 3, 6),
            (Code::Cancelled, 3, 6),
            (Code::PermissionDenied, 4, 4),
            (Code::Unauthenticated, 4, 4),
            (Code::Internal, 5, 5),
            (Code::Unimplemented, 5, 5),
            (Code::DataLoss, 5, 5),
            (Code::Unknown, 5, 6),
        ];
        for (code, read, write) in table {
            let status = Status::new(code, "");
            assert_eq!(exit_of(&status, Effect::Read) as u8, read, "{code:?}");
            assert_eq!(exit_of(&status, Effect::Write) as u8, write, "{code:?}");
        }
    }

    #[test]
    fn errors_of_the_client_have_their_codes() {
        use rangedb_client::Error;
        let message = String::new();
        let id = "k".to_owned();
        let table = [
            (Error::Invalid { field: id, message: message.clone() }, 2),
            (Error::InvalidEndpoint(message.clone()), 2),
            (Error::Refused { message: message.clone() }, 4),
            (Error::NotAuthenticated { message: message.clone(), expired: false }, 4),
            (Error::QuotaExceeded { message: message.clone(), retry_after: Default::default() }, 3),
            (Error::ConditionFailed { current: None }, 1),
            (Error::Unavailable { message: message.clone() }, 3),
            (Error::NoGateway { message: message.clone(), refused: true }, 3),
            (Error::Overloaded { message: message.clone(), retry_after: Default::default() }, 3),
            (Error::KeyspaceFull { message: message.clone() }, 3),
            (Error::VersionTooOld { oldest: rangedb_client::Version(7) }, 2),
            (Error::NotImplemented { message }, 5),
            (Error::Protocol("x"), 5),
            (Error::Other(Box::new(Status::aborted("fenced"))), 1),
            (Error::Other(Box::new(Status::internal("x"))), 5),
        ];
        for (error, exit) in table {
            assert_eq!(Failure::from(error.clone()).exit as u8, exit, "{error:?}");
        }
    }

    #[test]
    fn missing_credentials_have_a_hint() {
        let status = Status::unauthenticated("no credentials");
        assert!(Failure::of_status(&status, Effect::Read).message.contains("rangedb-cli login"));
        let error = rangedb_client::Error::NotAuthenticated { message: "x".into(), expired: true };
        assert!(Failure::from(error).message.contains("rangedb-cli login"));
    }

    #[test]
    fn an_unknown_call_has_a_hint() {
        let message = |text| Failure::of_status(&Status::unimplemented(text), Effect::Read).message;
        assert!(message("").contains("older release"));
        assert_eq!(message("logins need TLS"), "logins need TLS");
    }

    #[test]
    fn a_message_is_one_line() {
        let failure = Failure::of_status(&Status::internal("a\nb"), Effect::Read);
        assert_eq!(failure.message, "a b");
        assert!(!Failure::of_status(&Status::internal(""), Effect::Read).message.is_empty());
    }
}
