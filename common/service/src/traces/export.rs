//! Sends finished spans to a collector over OTLP, from a thread of its own. Like the logs, this is set up once for the
//! whole process.

use super::CallerTrace;
use super::options::TraceOptions;
use super::sampler::Sampler;
use crate::{process, text};
use opentelemetry::KeyValue;
use opentelemetry_otlp::{WithExportConfig as _, WithTonicConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SpanData, SpanExporter, SpanProcessor as _,
};
use rangedb_host::SystemRandom;
use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use tonic::transport::Endpoint;

/// Spans that wait for the export; more are dropped.
const QUEUED_SPANS_MAX: usize = 4096;
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Limit for one export with its retries.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the last export may delay the end of the process.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

static TRACER: OnceLock<Tracer> = OnceLock::new();

rangedb_types::metrics! {
    static SPANS: IntCounterVec("rangedb_process_trace_spans_total", &["result"]),
        "Spans of traces, by whether the collector accepted them";
}

/// Decides whether a call of an application is traced. Without a collector none is.
pub fn sample(caller: CallerTrace) -> bool {
    Tracer::get().is_some_and(|Tracer { sampler, started, .. }| {
        sampler.is_chosen(caller, &mut SystemRandom) && sampler.admit(started.elapsed().as_secs())
    })
}

/// The sampler and the export of a process.
#[derive(Debug)]
pub(crate) struct Tracer {
    sampler: Sampler,
    started: Instant,
    processor: BatchSpanProcessor,
}

impl Tracer {
    /// Needs a tokio runtime. Connects when it has spans to send. The error says why the endpoint is invalid.
    pub(crate) fn new(options: TraceOptions) -> Result<Self, String> {
        let TraceOptions { endpoint, sampling, attributes, export_timeout, export_interval } =
            options;
        if !endpoint.starts_with("http://") {
            let why = "it must begin with http:// (for TLS, run a collector on this machine)";
            return Err(why.to_owned());
        }
        let timeout = export_timeout.unwrap_or(EXPORT_TIMEOUT);
        let endpoint = Endpoint::from_shared(endpoint).map_err(|error| text::chain(&error))?;
        let otlp = opentelemetry_otlp::SpanExporter::builder()
            .with_tonic()
            .with_channel(rangedb_grpc::foreign_channel(&endpoint.timeout(timeout)))
            .with_timeout(timeout)
            .build()
            .map_err(|error| text::chain(&error))?;
        let batches = BatchConfigBuilder::default()
            .with_max_queue_size(QUEUED_SPANS_MAX)
            .with_scheduled_delay(export_interval.unwrap_or(EXPORT_INTERVAL));
        let exporter = CountingExporter { otlp, is_failing: AtomicBool::new(false) };
        let mut processor = BatchSpanProcessor::new(exporter, batches.build());
        processor.set_resource(&resource(attributes));
        Ok(Self { sampler: Sampler::new(sampling), started: Instant::now(), processor })
    }

    /// Makes this the tracer of the process.
    pub(crate) fn install(self) -> &'static Self {
        TRACER.get_or_init(|| self)
    }

    pub(super) fn get() -> Option<&'static Self> {
        TRACER.get()
    }

    pub(super) fn queue(&self, span: SpanData) {
        self.processor.on_end(span);
    }

    /// Sends the remaining spans.
    pub(crate) fn shutdown(&self) -> OTelSdkResult {
        self.processor.shutdown_with_timeout(SHUTDOWN_TIMEOUT)
    }
}

fn resource(given: BTreeMap<String, String>) -> Resource {
    let host = nix::unistd::gethostname().unwrap_or_default();
    let attributes = [
        KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        KeyValue::new("host.name", host.to_string_lossy().into_owned()),
        KeyValue::new("process.pid", i64::from(std::process::id())),
    ];
    Resource::builder()
        .with_service_name(process::program_name())
        .with_attributes(attributes)
        .with_attributes(given.into_iter().map(|(name, value)| KeyValue::new(name, value)))
        .build()
}

/// Counts spans, and logs an outage of the collector once. The SDK would log an ERROR for every batch.
#[derive(Debug)]
struct CountingExporter {
    otlp: opentelemetry_otlp::SpanExporter,
    is_failing: AtomicBool,
}

impl SpanExporter for CountingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let count = batch.len() as u64;
        let result = self.otlp.export(batch).await;
        SPANS.with_label_values(&[if result.is_ok() { "sent" } else { "failed" }]).inc_by(count);
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        match result {
            Err(error) if !was_failing => tracing::warn!(%error, "cannot send traces"),
            Ok(()) if was_failing => tracing::info!("traces are sent again"),
            _ => {}
        }
        Ok(())
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.otlp.set_resource(resource);
    }
}
