//! Requests of sampled traces. Each is dispatched as a message of its own, so that no step of it is shared with other
//! requests, and batches need not know about traces.

use super::metrics::Kind;
use crate::execution::RequestError;
use parking_lot::Mutex;
use rangedb_proto::internal::v1::DataRequests;
use rangedb_service::traces::{self, TraceContext, TraceSpan};
use std::sync::Arc;

/// The span of a request, from its receipt to its answer.
#[derive(Clone)]
pub(super) struct RequestSpan(Arc<Mutex<TraceSpan>>);

impl RequestSpan {
    pub(super) fn end(&self, kind: Kind, error: Option<&RequestError>) {
        let mut span = std::mem::take(&mut *self.0.lock());
        span.rename(kind.label());
        if let Some(error) = error {
            span.set_error(error.label());
        }
    }
}

/// Calls `dispatch` for each traced request, in the context of its span, and once for all others.
pub(super) fn split(
    mut message: DataRequests,
    dispatch: impl Fn(DataRequests, Option<RequestSpan>),
) {
    for request in message.requests.extract_if(.., |request| !request.trace.is_empty()) {
        let mut span = TraceSpan::server("request", TraceContext::decode(&request.trace));
        span.set("rangedb.range_id", request.range_id);
        let (context, span) = (span.context(), RequestSpan(Arc::new(Mutex::new(span))));
        traces::enter(context, || dispatch(DataRequests { requests: vec![request] }, Some(span)));
    }
    if !message.requests.is_empty() {
        dispatch(message, None);
    }
}
