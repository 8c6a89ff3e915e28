//! The services Lock and Election, which consist of the calls that a client could make itself.
//!
//! Each candidate has a key, made of the name and its lease, and the oldest key wins. etcd's client library uses the same
//! keys, so both kinds of clients can compete.

mod candidate;
mod election;
mod lock;

use crate::error::Error;
use tonic::Code;

/// The errors of these services have the code UNKNOWN in etcd, and clients recognise them by their texts.
fn unknown(message: impl ToString) -> Error {
    Error::Other { code: Code::Unknown, message: message.to_string() }
}

/// The error of the service for that of one of its calls. Errors after which clients try again keep their codes.
fn relayed(error: Error) -> Error {
    match error {
        Error::EmptyKey
        | Error::LeaseNotFound
        | Error::PermissionDenied
        | Error::RequestTooLarge => unknown(error),
        error => error,
    }
}
