//! Makes calls a part of the application's trace, with the `traceparent` header of W3C Trace Context.

use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

tokio::task_local! {
    static TRACEPARENT: Option<MetadataValue<Ascii>>;
}

/// Sends a `traceparent` header with the calls that `work` makes in its own task. If the header says that the trace is
/// sampled, the servers add their spans to it. A malformed header is ignored, as the standard requires.
pub fn with_traceparent<F: Future>(
    traceparent: &str,
    work: F,
) -> impl Future<Output = F::Output> + use<F> {
    TRACEPARENT.scope(traceparent.parse().ok(), work)
}

/// The header of the present task, for an operation that another task sends. Empty if there is none.
pub(crate) fn traceparent() -> String {
    let text = TRACEPARENT.try_with(|it| Some(it.as_ref()?.to_str().ok()?.to_owned()));
    text.ok().flatten().unwrap_or_default()
}

pub(crate) fn add_header(metadata: &mut MetadataMap) {
    if let Ok(Some(header)) = TRACEPARENT.try_with(Clone::clone) {
        metadata.insert("traceparent", header);
    }
}
