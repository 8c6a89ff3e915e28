//! The identity of a span: in headers (W3C Trace Context), in messages, and in the running task.

use axum::body::Bytes;
use axum::http::HeaderMap;
use futures::future::Either;
use std::num::NonZeroU64;

pub(super) const HEADER: &str = "traceparent";
const SAMPLED_FLAG: u128 = 1;

tokio::task_local! {
    static CURRENT: TraceContext;
}

/// Identifies a span of a sampled trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    pub(super) trace_id: [u8; 16],
    pub(super) span_id: NonZeroU64,
}

impl TraceContext {
    /// The context of the running task; `None` if its work is not sampled.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(|context| *context).ok()
    }

    /// The form in messages: 16 bytes of the trace id, then 8 of the span id.
    pub fn encode(self) -> Bytes {
        [&self.trace_id[..], &self.span_id.get().to_be_bytes()].concat().into()
    }

    /// `None` for an empty or malformed field.
    pub fn decode(field: &[u8]) -> Option<Self> {
        let (trace_id, span_id) = field.split_first_chunk()?;
        Self::new(*trace_id, u64::from_be_bytes(span_id.try_into().ok()?))
    }

    fn new(trace_id: [u8; 16], span_id: u64) -> Option<Self> {
        (trace_id != [0; 16]).then_some(Self { trace_id, span_id: NonZeroU64::new(span_id)? })
    }

    pub(super) fn header(self) -> String {
        format!("00-{:032x}-{:016x}-01", u128::from_be_bytes(self.trace_id), self.span_id)
    }
}

/// The sampling decision of a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerTrace {
    /// The header is missing, or malformed, which the standard treats alike.
    Undecided,
    Unsampled,
    Sampled(TraceContext),
}

impl CallerTrace {
    pub fn of_call(headers: &HeaderMap) -> Self {
        let header = headers.get(HEADER).and_then(|value| value.to_str().ok());
        header.and_then(Self::parse).unwrap_or(Self::Undecided)
    }

    /// The caller's span.
    pub const fn parent(self) -> Option<TraceContext> {
        match self {
            Self::Sampled(context) => Some(context),
            Self::Undecided | Self::Unsampled => None,
        }
    }

    /// The value of a `traceparent`; `None` if it is malformed.
    pub fn parse(header: &str) -> Option<Self> {
        let mut fields = header.split('-');
        let mut field = |digits| hex(fields.next()?, digits);
        let (version, trace_id, span_id, flags) = (field(2)?, field(32)?, field(16)?, field(2)?);
        // Only later versions may have more fields.
        if version == 0xff || (version == 0 && fields.next().is_some()) {
            return None;
        }
        let context = TraceContext::new(trace_id.to_be_bytes(), span_id.try_into().ok()?)?;
        Some(if flags & SAMPLED_FLAG == 0 { Self::Unsampled } else { Self::Sampled(context) })
    }
}

fn hex(text: &str, digits: usize) -> Option<u128> {
    let is_hex = text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    u128::from_str_radix(text, 16).ok().filter(|_| is_hex && text.len() == digits)
}

/// Runs work with a context.
pub fn within<F: Future>(
    context: Option<TraceContext>,
    work: F,
) -> impl Future<Output = F::Output> {
    match context {
        None => Either::Left(work),
        Some(context) => Either::Right(CURRENT.scope(context, work)),
    }
}

/// Passes the context of the running task on to work that another task will run.
pub fn follow<F: Future>(work: F) -> impl Future<Output = F::Output> {
    within(TraceContext::current(), work)
}

/// Calls a function with a context, on any thread.
pub fn enter<T>(context: Option<TraceContext>, work: impl FnOnce() -> T) -> T {
    match context {
        None => work(),
        Some(context) => CURRENT.sync_scope(context, work),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: &str = "000102030405060708090a0b0c0d0e0f-00000000000000a7";

    #[test]
    fn a_context_is_the_same_after_a_header_and_a_message() {
        let header = format!("00-{IDS}-01");
        let context = CallerTrace::parse(&header).unwrap().parent().unwrap();
        assert_eq!(context.header(), header);
        assert_eq!(TraceContext::decode(&context.encode()), Some(context));
        assert_eq!(CallerTrace::parse(&format!("00-{IDS}-02")), Some(CallerTrace::Unsampled));
        let later_version = CallerTrace::parse(&format!("01-{IDS}-03-more"));
        assert_eq!(later_version, Some(CallerTrace::Sampled(context)));
    }

    #[test]
    fn malformed_contexts_are_ignored() {
        for header in [
            String::new(),
            format!("00-{IDS}"),
            format!("ff-{IDS}-01"),
            format!("00-{IDS}-01-more"),
            format!("00-{IDS}-+1"),
            format!("00-{}-01", IDS.to_uppercase()),
            format!("00-{:032}-{:016}-01", 0, 1),
            format!("00-{:032}-{:016}-01", 1, 0),
        ] {
            assert_eq!(CallerTrace::parse(&header), None, "{header}");
        }
        for field in [&[][..], &[1; 23], &[1; 25], &[0; 24]] {
            assert_eq!(TraceContext::decode(field), None);
        }
    }
}
