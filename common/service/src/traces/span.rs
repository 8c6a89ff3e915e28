//! One timed step of a trace.

use super::{TraceContext, Tracer};
use axum::body::Bytes;
use opentelemetry::trace::{
    SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState,
};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks};
use rangedb_host::SystemRandom;
use rangedb_types::Random as _;
use std::borrow::Cow;
use std::num::NonZeroU64;
use tokio::time::Instant;

/// A span, which ends when it is dropped. For work that is not sampled it is empty, and its methods do nothing.
#[must_use = "the span ends when it is dropped"]
#[derive(Debug, Default)]
pub struct TraceSpan(Option<Box<Recording>>);

#[derive(Debug)]
struct Recording {
    tracer: &'static Tracer,
    context: TraceContext,
    began: Instant,
    data: SpanData,
}

impl TraceSpan {
    /// A step of the running task.
    pub fn step(name: &'static str) -> Self {
        Self::child(name, SpanKind::Internal)
    }

    /// A request of the running task to another process.
    pub fn client(name: &'static str) -> Self {
        Self::child(name, SpanKind::Client)
    }

    /// A sampled request that this process serves. Without a parent it begins a trace.
    pub fn server(name: impl Into<Cow<'static, str>>, parent: Option<TraceContext>) -> Self {
        Self::start(name.into(), SpanKind::Server, parent)
    }

    fn child(name: &'static str, kind: SpanKind) -> Self {
        match TraceContext::current() {
            None => Self(None),
            parent => Self::start(name.into(), kind, parent),
        }
    }

    fn start(name: Cow<'static, str>, span_kind: SpanKind, parent: Option<TraceContext>) -> Self {
        let Some(tracer) = Tracer::get() else { return Self(None) };
        let context = TraceContext {
            trace_id: parent.map_or_else(|| SystemRandom.next_id().to_be_bytes(), |it| it.trace_id),
            span_id: NonZeroU64::new(SystemRandom.next_u64()).unwrap_or(NonZeroU64::MIN),
        };
        let span_id = |of: TraceContext| SpanId::from_bytes(of.span_id.get().to_be_bytes());
        let now = rangedb_host::wall_time();
        let data = SpanData {
            span_context: SpanContext::new(
                TraceId::from_bytes(context.trace_id),
                span_id(context),
                TraceFlags::SAMPLED,
                false,
                TraceState::default(),
            ),
            parent_span_id: parent.map_or(SpanId::INVALID, span_id),
            parent_span_is_remote: parent.is_some() && span_kind == SpanKind::Server,
            span_kind,
            name,
            start_time: now,
            end_time: now,
            attributes: Vec::new(),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: Status::Unset,
            instrumentation_scope: InstrumentationScope::builder("rangedb").build(),
        };
        Self(Some(Box::new(Recording { tracer, context, began: Instant::now(), data })))
    }

    /// The context for its children; `None` if it is empty.
    pub fn context(&self) -> Option<TraceContext> {
        self.0.as_ref().map(|recording| recording.context)
    }

    /// The context as a field of a message.
    pub fn encoded_context(&self) -> Bytes {
        self.context().map(TraceContext::encode).unwrap_or_default()
    }

    pub fn rename(&mut self, name: &'static str) {
        if let Some(recording) = &mut self.0 {
            recording.data.name = name.into();
        }
    }

    /// Adds an attribute. Attributes are numbers, so that they cannot contain keys.
    pub fn set(&mut self, name: &'static str, value: u64) {
        if let Some(recording) = &mut self.0 {
            let value = i64::try_from(value).unwrap_or(i64::MAX);
            recording.data.attributes.push(KeyValue::new(name, value));
        }
    }

    pub fn set_error(&mut self, reason: &'static str) {
        if let Some(recording) = &mut self.0 {
            recording.data.status = Status::error(reason);
        }
    }
}

impl Drop for TraceSpan {
    fn drop(&mut self) {
        if let Some(mut recording) = self.0.take() {
            recording.data.end_time += recording.began.elapsed();
            recording.tracer.queue(recording.data);
        }
    }
}
