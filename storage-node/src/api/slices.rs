//! Adds the bounds of slices to the pages of scans and queries that ask for them.

use super::decode::{DataOperation, DecodedRequest};
use crate::execution::read::{ReadSource, Reader};
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_types::Span;
use tokio::time::Instant;

pub(super) struct SliceRequest {
    source: ReadSource,
    /// The end of the read's span.
    end: Vec<u8>,
    deadline: Instant,
}

impl SliceRequest {
    /// Boxed, because few reads have one.
    pub(super) fn of(request: &DecodedRequest, source: &ReadSource) -> Option<Box<Self>> {
        match &request.operation {
            DataOperation::Scan { span, .. } | DataOperation::Query { span, .. }
                if request.wants_slices =>
            {
                let (source, end) = (source.clone(), span.end.clone());
                Some(Box::new(Self { source, end, deadline: request.deadline }))
            }
            _ => None,
        }
    }
}

pub(super) async fn with_slices(
    mut answer: Answer,
    request: Option<Box<SliceRequest>>,
    reader: &Reader,
) -> Answer {
    let Some(request) = request else { return answer };
    let (resume, bounds) = match &mut answer {
        Answer::Scan(page) => (page.resume.clone(), &mut page.slice_bounds),
        Answer::Query(page) => (page.resume.clone(), &mut page.slice_bounds),
        _ => return answer,
    };
    if let Some(resume) = resume {
        let SliceRequest { source, end, deadline } = *request;
        let rest = Span { start: resume.to_vec(), end };
        *bounds = Box::pin(reader.slice_bounds(&source, rest, deadline)).await;
    }
    answer
}
