//! Errors as problem documents (RFC 9457).
//!
//! Invariant: a write that may have been applied is 504 with the advice `outcome_unknown`, never anything else. A
//! document has less than 4 KiB, whatever the request contained.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use rangedb_gateway_core::errors::{Failure, REUSED_ID_FIELD};
use rangedb_json::{VersionNumber, encode_base64};
use rangedb_proto::error::{QUEUED_METADATA, detail_of, retry_advice};
use rangedb_proto::v1::error_detail::Kind;
use rangedb_proto::v1::increment_refused::Reason;
use rangedb_proto::v1::{ErrorDetail, OutcomeUnknown, RetryAdvice};
use rangedb_types::RequestId;
use rangedb_types::text::shortened;
use serde::{Serialize, Serializer};
use tonic::{Code, Status};
use utoipa::ToSchema;

/// The pause before a retry if the error does not name one.
const RETRY_AFTER_MS: u32 = 1000;
/// Maximum length of `detail`. In JSON, a byte of it takes up to six.
const DETAIL_BYTES_MAX: usize = 400;

/// The error of a call. A response keeps it in its extensions if a later attempt may succeed.
#[derive(Clone, Debug)]
pub struct Problem(Box<Document>);

/// An error (RFC 9457).
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
#[schema(as = Problem)]
pub struct Document {
    #[serde(rename = "type")]
    kind: String,
    title: String,
    #[serde(serialize_with = "as_number")]
    #[schema(value_type = u16, minimum = 400, maximum = 599)]
    status: StatusCode,
    detail: String,
    /// The kind of the error, such as `condition_failed`.
    code: &'static str,
    #[schema(inline)]
    retry: Retry,
    /// The invalid part of the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    field: Option<String>,
    /// The version of a key whose condition does not hold; missing if the key does not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    current_version: Option<VersionNumber>,
    /// The oldest version after which a watch can begin, or that can be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    oldest_version: Option<VersionNumber>,
    /// The key under which a write with an unknown outcome can be repeated.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    idempotency_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    retry_after_ms: Option<u32>,
    /// After a commit has lost a conflict: pass it when you begin the transaction again.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    retry_token: Option<String>,
}

/// `safe`: nothing was applied, repeat the request. `outcome_unknown`: a write may have been applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Retry {
    Safe,
    #[default]
    Never,
    OutcomeUnknown,
}

fn as_number<S: Serializer>(status: &StatusCode, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u16(status.as_u16())
}

impl Problem {
    /// A request that is refused before it reaches a service. The same request would be refused again.
    pub fn new(status: StatusCode, code: &'static str, detail: impl Into<String>) -> Self {
        Self(Box::new(Document {
            kind: format!("urn:rangedb:error:{code}"),
            title: code.replace('_', " "),
            status,
            detail: shortened(&detail.into(), DETAIL_BYTES_MAX).into_owned(),
            code,
            ..Document::default()
        }))
    }

    pub fn status(&self) -> StatusCode {
        self.0.status
    }

    /// The pause before the next attempt.
    pub fn retry_after_ms(&self) -> u32 {
        self.0.retry_after_ms.unwrap_or(RETRY_AFTER_MS)
    }

    /// For a stream whose status was already sent.
    pub fn document(&self) -> &Document {
        &self.0
    }

    /// For the result of one operation among others.
    pub fn into_document(self) -> Box<Document> {
        self.0
    }

    fn add_kind(&mut self, kind: Kind) {
        let document = &mut *self.0;
        match kind {
            Kind::InvalidRequest(invalid) => {
                document.field = Some(invalid.field).filter(|field| !field.is_empty());
            }
            Kind::ConditionFailed(failed) if failed.found => {
                document.current_version = Some(VersionNumber(failed.version));
            }
            Kind::VersionTooOld(old) => {
                document.oldest_version = Some(VersionNumber(old.oldest_version));
            }
            Kind::Overloaded(overloaded) => {
                document.retry_after_ms = Some(overloaded.retry_after_ms);
            }
            Kind::QuotaExceeded(quota) => document.retry_after_ms = Some(quota.retry_after_ms),
            Kind::OutcomeUnknown(unknown) => document.explain_unknown_outcome(&unknown),
            _ => {}
        }
    }
}

impl Document {
    /// The message of the service names gRPC calls.
    fn explain_unknown_outcome(&mut self, unknown: &OutcomeUnknown) {
        let id = RequestId::from_bytes(&unknown.request_id).ok().filter(|id| !id.is_none());
        self.detail = match id {
            Some(id) => {
                self.idempotency_key = Some(id.to_string());
                "the write may have been applied; repeat the request with the header Idempotency-Key and the \
                 value of `idempotency_key`: it is applied once"
            }
            None => {
                "the writes may have been applied. Repeat a commit with the same body: it is applied once. After \
                 a batch, read its keys to find out"
            }
        }
        .to_owned();
    }
}

impl From<Status> for Problem {
    fn from(status: Status) -> Self {
        let ErrorDetail { kind, retry_token, .. } = detail_of(&status).unwrap_or_default();
        let (http, code) = kind.as_ref().map_or_else(|| of_code(status.code()), of_kind);
        let mut problem = Self::new(http, code, status.message());
        problem.0.retry = retry_of(retry_advice(&status));
        problem.0.retry_after_ms = status.metadata().contains_key(QUEUED_METADATA).then_some(0);
        problem.0.retry_token = (!retry_token.is_empty()).then(|| encode_base64(&retry_token));
        if let Some(kind) = kind {
            problem.add_kind(kind);
        }
        problem
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Self {
        Status::from(failure).into()
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let is_login_missing = self.status() == StatusCode::UNAUTHORIZED;
        let may_retry = [StatusCode::SERVICE_UNAVAILABLE, StatusCode::TOO_MANY_REQUESTS];
        let retry_after =
            may_retry.contains(&self.status()).then(|| self.retry_after_ms().div_ceil(1000));
        let text = serde_json::to_vec(self.document()).expect("a problem is JSON");
        let mut response = (self.status(), text).into_response();
        if retry_after.is_some() || self.0.retry != Retry::Never {
            response.extensions_mut().insert(self);
        }
        let headers = response.headers_mut();
        let content = HeaderValue::from_static("application/problem+json");
        headers.insert(header::CONTENT_TYPE, content);
        if is_login_missing {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if let Some(seconds) = retry_after {
            headers.insert(header::RETRY_AFTER, seconds.into());
        }
        response
    }
}

const fn retry_of(advice: RetryAdvice) -> Retry {
    match advice {
        RetryAdvice::Safe => Retry::Safe,
        RetryAdvice::OutcomeUnknown => Retry::OutcomeUnknown,
        RetryAdvice::Never | RetryAdvice::Unspecified => Retry::Never,
    }
}

/// The HTTP status and the code of a typed error.
fn of_kind(kind: &Kind) -> (StatusCode, &'static str) {
    match kind {
        Kind::InvalidRequest(invalid) if invalid.field == REUSED_ID_FIELD => {
            (StatusCode::UNPROCESSABLE_ENTITY, "idempotency_key_reused")
        }
        Kind::InvalidRequest(_) => (StatusCode::BAD_REQUEST, "invalid_request"),
        Kind::SystemKeyRefused(_) => (StatusCode::FORBIDDEN, "system_key_refused"),
        Kind::NotAuthenticated(_) => (StatusCode::UNAUTHORIZED, "not_authenticated"),
        Kind::PermissionDenied(_) => (StatusCode::FORBIDDEN, "permission_denied"),
        Kind::QuotaExceeded(_) => (StatusCode::TOO_MANY_REQUESTS, "quota_exceeded"),
        Kind::ConditionFailed(_) => (StatusCode::PRECONDITION_FAILED, "condition_failed"),
        Kind::IncrementRefused(refused) => match refused.reason() {
            Reason::Overflow => (StatusCode::CONFLICT, "overflow"),
            Reason::NotANumber | Reason::Unspecified => (StatusCode::CONFLICT, "not_a_number"),
        },
        Kind::ReadOnly(_) => (StatusCode::CONFLICT, "read_only"),
        Kind::WriteConflict(_) => (StatusCode::CONFLICT, "write_conflict"),
        Kind::KeyLocked(_) => (StatusCode::CONFLICT, "key_locked"),
        Kind::Deadlock(_) => (StatusCode::CONFLICT, "deadlock"),
        Kind::TransactionAborted(_) => (StatusCode::CONFLICT, "transaction_aborted"),
        Kind::TransactionExpired(_) => (StatusCode::CONFLICT, "transaction_expired"),
        Kind::TransactionCommitted(_) => (StatusCode::CONFLICT, "transaction_committed"),
        Kind::RangeUnavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "range_unavailable"),
        Kind::PlacementUnavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "placement_unavailable"),
        Kind::Overloaded(_) => (StatusCode::SERVICE_UNAVAILABLE, "overloaded"),
        Kind::StorageFull(_) => (StatusCode::INSUFFICIENT_STORAGE, "storage_full"),
        Kind::KeyspaceFull(_) => (StatusCode::INSUFFICIENT_STORAGE, "keyspace_full"),
        Kind::VersionTooOld(_) => (StatusCode::GONE, "version_too_old"),
        Kind::WatchTooSlow(_) => (StatusCode::SERVICE_UNAVAILABLE, "watch_too_slow"),
        Kind::OutcomeUnknown(_) => (StatusCode::GATEWAY_TIMEOUT, "outcome_unknown"),
        Kind::NotImplemented(_) => (StatusCode::NOT_IMPLEMENTED, "not_implemented"),
    }
}

/// The HTTP status and the code of an error without a kind.
const fn of_code(code: Code) -> (StatusCode, &'static str) {
    match code {
        Code::InvalidArgument => (StatusCode::BAD_REQUEST, "invalid_request"),
        Code::Unauthenticated => (StatusCode::UNAUTHORIZED, "unauthenticated"),
        Code::PermissionDenied => (StatusCode::FORBIDDEN, "permission_denied"),
        Code::NotFound => (StatusCode::NOT_FOUND, "not_found"),
        Code::AlreadyExists => (StatusCode::CONFLICT, "already_exists"),
        Code::Aborted => (StatusCode::CONFLICT, "aborted"),
        Code::FailedPrecondition => (StatusCode::PRECONDITION_FAILED, "failed_precondition"),
        Code::OutOfRange => (StatusCode::PAYLOAD_TOO_LARGE, "too_large"),
        Code::Unimplemented => (StatusCode::NOT_IMPLEMENTED, "not_implemented"),
        Code::ResourceExhausted => (StatusCode::SERVICE_UNAVAILABLE, "overloaded"),
        Code::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
        Code::Unknown | Code::DeadlineExceeded | Code::Cancelled => {
            (StatusCode::GATEWAY_TIMEOUT, "outcome_unknown")
        }
        Code::DataLoss => (StatusCode::INTERNAL_SERVER_ERROR, "data_loss"),
        Code::Internal | Code::Ok => (StatusCode::INTERNAL_SERVER_ERROR, "internal"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use rangedb_gateway_core::errors::UnknownOutcome;
    use rangedb_types::{RangeId, Timestamp};

    fn document(failure: Failure) -> serde_json::Value {
        serde_json::to_value(&*Problem::from(failure).0).unwrap()
    }

    #[test]
    fn every_advice_agrees_with_the_status() {
        let unavailable =
            Failure::RangeUnavailable { range_id: RangeId(3), why: "no leader".to_owned() };
        let unknown = Failure::unknown_write(vec![0xab; 16].into(), Timestamp(9));
        let committed = Failure::AlreadyCommitted { version: Timestamp(9) };
        for (failure, status, code, retry) in [
            (Failure::invalid("key", "empty"), 400, "invalid_request", "never"),
            (Failure::SystemKey(String::new()), 403, "system_key_refused", "never"),
            (Failure::NotFound(String::new()), 404, "not_found", "never"),
            (committed, 409, "transaction_committed", "never"),
            (Failure::Aborted, 409, "transaction_aborted", "safe"),
            (Failure::TooLarge { message: String::new() }, 413, "too_large", "never"),
            (Failure::Overloaded, 503, "overloaded", "safe"),
            (unavailable, 503, "range_unavailable", "safe"),
            (unknown, 504, "outcome_unknown", "outcome_unknown"),
            (
                Failure::Unknown(UnknownOutcome::Forwarded),
                504,
                "outcome_unknown",
                "outcome_unknown",
            ),
            (Failure::StorageFull { message: String::new() }, 507, "storage_full", "never"),
            (
                Failure::KeyspaceFull { message: String::new(), quota: "".into() },
                507,
                "keyspace_full",
                "never",
            ),
            (Failure::ReadOnly { message: String::new() }, 409, "read_only", "never"),
            (Failure::VersionTooOld { oldest: Timestamp(9) }, 410, "version_too_old", "never"),
            (Failure::WatchTooSlow, 503, "watch_too_slow", "safe"),
        ] {
            let document = document(failure);
            assert_eq!(document["status"], status, "{document}");
            assert_eq!(document["code"], code, "{document}");
            assert_eq!(document["retry"], retry, "{document}");
            assert_eq!(document["type"], format!("urn:rangedb:error:{code}"));
        }
    }

    #[test]
    fn details_become_members() {
        let current = Some((Bytes::from_static(b"v"), Timestamp(1 << 60)));
        let failed = document(Failure::ConditionFailed { current });
        assert_eq!(failed["current_version"], "1152921504606846976");
        assert!(
            document(Failure::ConditionFailed { current: None }).get("current_version").is_none()
        );
        assert_eq!(document(Failure::invalid("limit", "negative"))["field"], "limit");
        let oldest = Timestamp(1 << 60);
        let gone = document(Failure::VersionTooOld { oldest });
        assert_eq!(gone["oldest_version"], "1152921504606846976");
        let unknown = Failure::unknown_write(vec![0xab; 16].into(), Timestamp(9));
        assert_eq!(document(unknown)["idempotency_key"], "ab".repeat(16));
        let transaction = Failure::unknown_transaction(Timestamp(7), Bytes::new());
        assert!(document(transaction).get("idempotency_key").is_none());
        assert_eq!(
            document(Failure::Unknown(UnknownOutcome::Forwarded))["detail"],
            UnknownOutcome::Forwarded.to_string()
        );
    }

    #[test]
    fn a_lost_commit_has_its_retry_token() {
        let (conflict, retry_token) = (Box::new(Failure::Aborted), Bytes::from_static(b"abc"));
        let lost = document(Failure::Lost { conflict, is_queued: false, retry_token });
        assert_eq!(lost["retry_token"], "YWJj");
        assert!(document(Failure::Aborted).get("retry_token").is_none());
    }

    #[test]
    fn a_response_says_when_to_retry() {
        let response = Problem::from(Failure::Overloaded).into_response();
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(response.headers()[header::RETRY_AFTER], "1");
        assert_eq!(response.headers()[header::CONTENT_TYPE], "application/problem+json");
    }
}
