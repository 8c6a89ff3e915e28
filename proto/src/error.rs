//! The typed detail of an error in a gRPC status.
//!
//! Invariant: a status fits into the 8 KiB of metadata that gRPC clients accept by default. They report a larger one
//! as another error. After [`shorten_error`] it fits into the 4 KiB that nginx accepts.

use crate::v1::error_detail::Kind;
use crate::v1::{self, ErrorDetail, RetryAdvice};
use bytes::Bytes;
use prost::Message as _;
use rangedb_types::text::shortened;
use tonic::codegen::http::{HeaderMap, HeaderValue};
use tonic::{Code, Status};

/// A message is sent twice: percent-encoded, which may triple it, and in base64.
pub const MESSAGE_BYTES_MAX: usize = 768;
/// A longer key or value is left out of a detail. A part of a key would be taken for another key.
pub const DETAIL_BYTES_MAX: usize = 4 << 10;
/// The limit of a message beside a detail of more than this many bytes.
const SHORT_MESSAGE_BYTES_MAX: usize = 384;
/// Replaces [`DETAIL_BYTES_MAX`] in a short error.
const SHORT_DETAIL_BYTES_MAX: usize = 1 << 10;
/// A retry token fits into a short error. Beyond [`SMALL_TOKEN_BYTES`], it takes the room of the key.
pub const RETRY_TOKEN_BYTES_MAX: usize = SHORT_DETAIL_BYTES_MAX;
const SMALL_TOKEN_BYTES: usize = 32;
/// Headers of this size are not shortened. The margin is for HTTP/2's Huffman code, which lengthens some text.
const SHORT_HEADER_BYTES: usize = 2 << 10;
/// The part of a detail that each transaction of a deadlock may take.
const CYCLE_ENTRY_BYTES: usize = 16;

/// Metadata with which a caller asks for [`shorten_error`], by the value `true`. Others may rely on details of 4 KiB.
pub const SHORT_ERRORS_METADATA: &str = "rangedb-short-errors";

/// Metadata of a conflict whose transaction has waited for its turn, and should run again without a pause.
pub const QUEUED_METADATA: &str = "rangedb-queued";

const TYPE_URL: &str = "type.googleapis.com/rangedb.v1.ErrorDetail";

/// google.rpc.Status, the standard envelope of `grpc-status-details-bin`.
#[derive(Clone, PartialEq, prost::Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<prost_types::Any>,
}

/// Creates a status with a typed detail.
pub fn status_with_detail(code: Code, message: &str, detail: &ErrorDetail) -> Status {
    let value = bounded(detail.clone(), DETAIL_BYTES_MAX).encode_to_vec();
    let is_large = value.len() > SHORT_MESSAGE_BYTES_MAX;
    let message =
        shortened(message, if is_large { SHORT_MESSAGE_BYTES_MAX } else { MESSAGE_BYTES_MAX });
    let envelope = RpcStatus {
        code: code.into(),
        message: message.to_string(),
        details: vec![prost_types::Any { type_url: TYPE_URL.to_owned(), value }],
    };
    Status::with_details(code, message, Bytes::from(envelope.encode_to_vec()))
}

/// Shortens a long error in the headers or trailers of a response. Its code, kind, advice and metadata stay.
pub fn shorten_error(headers: &mut HeaderMap) {
    if headers.values().map(HeaderValue::len).sum::<usize>() <= SHORT_HEADER_BYTES {
        return;
    }
    let Some(long) = Status::from_header_map(headers) else { return };
    let message = shortened(long.message(), SHORT_MESSAGE_BYTES_MAX);
    let short = match detail_of(&long) {
        Some(detail) => {
            status_with_detail(long.code(), &message, &bounded(detail, SHORT_DETAIL_BYTES_MAX))
        }
        None => Status::new(long.code(), message),
    };
    short.add_header(headers).expect("the message and the detail are encoded as ASCII");
}

fn bounded(mut detail: ErrorDetail, bytes_max: usize) -> ErrorDetail {
    let token_bytes = detail.retry_token.len().saturating_sub(SMALL_TOKEN_BYTES);
    match &mut detail.kind {
        Some(
            Kind::PermissionDenied(v1::PermissionDenied { key: bytes, .. })
            | Kind::WriteConflict(v1::WriteConflict { key: bytes, .. })
            | Kind::KeyLocked(v1::KeyLocked { key: bytes, .. })
            | Kind::OutcomeUnknown(v1::OutcomeUnknown { key: bytes, .. })
            | Kind::ConditionFailed(v1::ConditionFailed { value: bytes, .. }),
        ) if bytes.len() + token_bytes > bytes_max => bytes.clear(),
        Some(Kind::Deadlock(deadlock)) => deadlock.cycle.truncate(bytes_max / CYCLE_ENTRY_BYTES),
        _ => {}
    }
    detail
}

/// Returns the typed detail of a status; `None` if there is none, or if it cannot be decoded.
pub fn detail_of(status: &Status) -> Option<ErrorDetail> {
    let envelope = RpcStatus::decode(status.details()).ok()?;
    let any = envelope.details.iter().find(|any| any.type_url == TYPE_URL)?;
    ErrorDetail::decode(any.value.as_slice()).ok()
}

/// Returns what the caller may do next. Without a detail it depends on the gRPC code.
pub fn retry_advice(status: &Status) -> RetryAdvice {
    match detail_of(status) {
        Some(detail) if detail.retry() != RetryAdvice::Unspecified => detail.retry(),
        _ => match status.code() {
            Code::Unavailable | Code::ResourceExhausted => RetryAdvice::Safe,
            Code::Unknown | Code::DeadlineExceeded | Code::Cancelled => RetryAdvice::OutcomeUnknown,
            _ => RetryAdvice::Never,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::RangeUnavailable;

    #[test]
    fn a_status_fits_into_the_metadata_of_any_client() {
        for (key_bytes, kept_bytes) in [(300, 300), (4096, 4096), (4097, 0), (8192, 0)] {
            let key = vec![0xff; key_bytes].into();
            let unknown =
                v1::OutcomeUnknown { key, transaction_id: u64::MAX, ..Default::default() };
            let detail = ErrorDetail {
                retry: 1,
                kind: Some(Kind::OutcomeUnknown(unknown)),
                ..Default::default()
            };
            let status = status_with_detail(Code::Unknown, &"é".repeat(9000), &detail);
            let Some(Kind::OutcomeUnknown(sent)) = detail_of(&status).unwrap().kind else {
                panic!()
            };
            assert_eq!((sent.key.len(), sent.transaction_id), (kept_bytes, u64::MAX));
            // As HTTP/2 counts the size of a header list.
            let response = status.into_http::<()>();
            let sizes = response
                .headers()
                .iter()
                .map(|(name, value)| name.as_str().len() + value.len() + 32);
            let limit = if kept_bytes < 1000 { 4096 } else { 8000 };
            assert!(sizes.sum::<usize>() < limit, "{key_bytes}");
        }
    }

    #[test]
    fn a_short_error_fits_into_the_buffer_of_a_proxy() {
        let conflict = |key_bytes: usize| {
            let conflict = v1::WriteConflict { key: vec![0xff; key_bytes].into(), version: 7 };
            ErrorDetail {
                retry: 2,
                kind: Some(Kind::WriteConflict(conflict)),
                ..Default::default()
            }
        };
        for (key_bytes, kept_bytes) in [(300, 300), (1024, 1024), (1025, 0), (4096, 0)] {
            let mut status =
                status_with_detail(Code::Aborted, &"é".repeat(9000), &conflict(key_bytes));
            status.metadata_mut().insert(QUEUED_METADATA, "true".parse().unwrap());
            let mut headers = status.into_http::<()>().into_parts().0.headers;
            shorten_error(&mut headers);
            assert!(headers.values().map(HeaderValue::len).sum::<usize>() < 3200);
            let short = Status::from_header_map(&headers).unwrap();
            assert_eq!(
                (short.code(), detail_of(&short)),
                (Code::Aborted, Some(conflict(kept_bytes)))
            );
            assert!(short.metadata().contains_key(QUEUED_METADATA));
        }
    }

    #[test]
    fn details_survive_a_status() {
        let detail = ErrorDetail {
            retry: RetryAdvice::Safe.into(),
            kind: Some(Kind::RangeUnavailable(RangeUnavailable { range_id: 4 })),
            ..Default::default()
        };
        let status = status_with_detail(Code::Unavailable, "no leader", &detail);
        assert_eq!(detail_of(&status), Some(detail));
        assert_eq!(retry_advice(&status), RetryAdvice::Safe);
        assert_eq!(retry_advice(&Status::unknown("")), RetryAdvice::OutcomeUnknown);
    }
}
