//! The typed detail of an error in a gRPC status.
//!
//! Invariant: a status fits into the 8 KiB of metadata that gRPC clients accept by default. They report a larger one
//! as another error.

use crate::v1::error_detail::Kind;
use crate::v1::{self, ErrorDetail, RetryAdvice};
use bytes::Bytes;
use prost::Message as _;
use rangedb_types::text::shortened;
use tonic::{Code, Status};

/// A message is sent twice: percent-encoded, which may triple it, and in base64.
pub const MESSAGE_BYTES_MAX: usize = 768;
/// A longer key or value is left out of a detail. A part of a key would be taken for another key.
pub const DETAIL_BYTES_MAX: usize = 4 << 10;
/// The limit of a message beside a detail of more than this many bytes.
const SHORT_MESSAGE_BYTES_MAX: usize = 384;
const CYCLE_LENGTH_MAX: usize = 256;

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
    let value = bounded(detail.clone()).encode_to_vec();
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

fn bounded(mut detail: ErrorDetail) -> ErrorDetail {
    match &mut detail.kind {
        Some(
            Kind::PermissionDenied(v1::PermissionDenied { key: bytes, .. })
            | Kind::WriteConflict(v1::WriteConflict { key: bytes, .. })
            | Kind::KeyLocked(v1::KeyLocked { key: bytes, .. })
            | Kind::OutcomeUnknown(v1::OutcomeUnknown { key: bytes, .. })
            | Kind::ConditionFailed(v1::ConditionFailed { value: bytes, .. }),
        ) if bytes.len() > DETAIL_BYTES_MAX => bytes.clear(),
        Some(Kind::Deadlock(deadlock)) => deadlock.cycle.truncate(CYCLE_LENGTH_MAX),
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
            let detail = ErrorDetail { retry: 1, kind: Some(Kind::OutcomeUnknown(unknown)) };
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
    fn details_survive_a_status() {
        let detail = ErrorDetail {
            retry: RetryAdvice::Safe.into(),
            kind: Some(Kind::RangeUnavailable(RangeUnavailable { range_id: 4 })),
        };
        let status = status_with_detail(Code::Unavailable, "no leader", &detail);
        assert_eq!(detail_of(&status), Some(detail));
        assert_eq!(retry_advice(&status), RetryAdvice::Safe);
        assert_eq!(retry_advice(&Status::unknown("")), RetryAdvice::OutcomeUnknown);
    }
}
