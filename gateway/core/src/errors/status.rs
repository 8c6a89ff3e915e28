//! Converts failures into gRPC statuses.
//!
//! Owns: nothing but the conversion; codes and details are the same for every transport (`api/error_details`).

use crate::errors::Failure;
use rangedb_proto::error::status_with_detail;
use tonic::Status;

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        status_with_detail(failure.code(), &failure.to_string(), &failure.detail())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use rangedb_proto::error::{detail_of, retry_advice};
    use rangedb_proto::v1::RetryAdvice;
    use rangedb_proto::v1::error_detail::Kind;
    use rangedb_types::Timestamp;
    use tonic::Code;

    #[test]
    fn an_unknown_outcome_is_never_unavailable() {
        let failure = Failure::OutcomeUnknown {
            request_id: Bytes::from_static(&[1; 16]),
            seen: Timestamp(9),
        };
        let status = Status::from(failure);
        assert_eq!(status.code(), Code::Unknown);
        assert_eq!(retry_advice(&status), RetryAdvice::OutcomeUnknown);
        let Some(Kind::OutcomeUnknown(detail)) = detail_of(&status).and_then(|d| d.kind) else {
            panic!("a typed detail")
        };
        assert_eq!((detail.request_id.len(), detail.seen_version), (16, 9));
    }
}
