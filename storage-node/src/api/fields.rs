//! Decodes the fields that requests of different kinds have in common.

use crate::execution::RequestError;
use bytes::Bytes;
use rangedb_types::Span;

pub(super) fn invalid(message: &str) -> RequestError {
    RequestError::Invalid(message.to_owned())
}

pub(super) fn key(key: Bytes) -> Result<Bytes, RequestError> {
    if key.is_empty() { Err(invalid("the key is empty")) } else { Ok(key) }
}

pub(super) fn span(start: &Bytes, end: &Bytes) -> Result<Span, RequestError> {
    Span::new(start.to_vec(), end.to_vec())
        .map_err(|_| invalid("the start of the span is not before its end"))
}
