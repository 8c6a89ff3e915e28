//! Distributed traces (`docs/operate/monitoring.md`).
//!
//! This module samples calls, passes their context to other tasks and processes, and exports their spans.
//!
//! Invariants: only sampled work has a context; work without one allocates nothing, reads no clock and adds nothing to
//! messages; the export never blocks a request; spans contain no keys and no values.

mod calls;
mod context;
mod export;
mod options;
mod sampler;
mod span;

pub use calls::{Propagation, continue_traces, serve_call};
pub use context::{CallerTrace, TraceContext, enter, follow, within};
pub(crate) use export::Tracer;
pub use export::sample;
pub(crate) use options::{TRACE_ONE_IN, TraceOptions};
pub use span::TraceSpan;
