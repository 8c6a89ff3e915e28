//! What a process reports about itself to administrators (`docs/operate/diagnosis.md`).
//!
//! Invariants: a report has no keys, values or secrets; making one needs neither the disk nor another process; only one
//! is made at a time.

pub use rangedb_report::{
    BusyRange, ERROR_AGE_MAX, LoadReport, ProcessDetails, ProcessReport, RequestCounts,
};

use crate::encryption::{EncryptionStatus, FolderKeys};
use crate::http::Health;
use crate::recent_log;
use crate::redaction::{redact_json, redact_text};
use crate::request_counts::request_counts;
use crate::security::expiry;
use procfs_core::{FromRead as _, process};
use prometheus::TextEncoder;
use prometheus::proto::{MetricFamily, MetricType};
use rangedb_host::{ProcessorUse, SystemClock, SystemRandom, blocking, catch_panic};
use rangedb_types::{Random as _, WallClock as _};
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tonic::Status;

/// With the recent log, these keep a report below the 4 MiB of a gRPC message.
const METRICS_CHARS_MAX: usize = 1 << 20;
const THREADS_MAX: usize = 1024;
const CREDENTIALS_MAX: usize = 100;

/// Identifies the process to which the metrics belong.
static PROCESS: LazyLock<String> = LazyLock::new(|| format!("{:032x}", SystemRandom.next_id()));

/// Makes the reports of one server.
pub struct Inspector {
    instance: String,
    address: String,
    http_address: String,
    started: Instant,
    settings: Value,
    health: Health,
    keys: Option<Arc<FolderKeys>>,
    /// Held by the thread that makes a report.
    turn: Arc<Mutex<()>>,
}

impl Inspector {
    /// Also adds release and settings to the recent log, so that they can be read after the process has ended.
    pub fn new(
        address: String,
        http: SocketAddr,
        settings: &impl Serialize,
        health: Health,
        keys: Option<Arc<FolderKeys>>,
    ) -> Arc<Self> {
        let mut settings = serde_json::to_value(settings).unwrap_or_default();
        redact_json("", &mut settings);
        let release = env!("CARGO_PKG_VERSION");
        let line = json!({ "message": "started", "release": release, "settings": settings });
        recent_log::record(tracing::Level::INFO, line);
        let (instance, started) = (format!("{:032x}", SystemRandom.next_id()), Instant::now());
        let (http_address, turn) = (advertised_http_address(&address, http), Arc::default());
        Arc::new(Self { instance, address, http_address, started, settings, health, keys, turn })
    }

    /// A [`ProcessReport`] as JSON.
    pub async fn report_json(self: &Arc<Self>, details: bool) -> Result<String, Status> {
        self.report_json_with(details, BTreeMap::new(), None).await
    }

    /// As [`Self::report_json`], with [`ProcessReport::round_trips_ms`], and a node's load in place of that of the process.
    pub async fn report_json_with(
        self: &Arc<Self>,
        details: bool,
        round_trips_ms: BTreeMap<u64, u64>,
        load: Option<LoadReport>,
    ) -> Result<String, Status> {
        let (inspector, turn) = (Arc::clone(self), Arc::clone(&self.turn).lock_owned().await);
        let made = blocking(move || {
            let _turn = turn;
            let report = inspector.report(details, round_trips_ms);
            json!(ProcessReport { load: load.or(report.load), ..report }).to_string()
        });
        catch_panic(made)
            .await
            .map_err(|error| Status::internal(format!("no report was made: {error}")))
    }

    fn report(&self, details: bool, round_trips_ms: BTreeMap<u64, u64>) -> ProcessReport {
        let metrics = crate::process_metrics::gather();
        ProcessReport {
            instance: self.instance.clone(),
            process: PROCESS.clone(),
            address: self.address.clone(),
            http_address: self.http_address.clone(),
            software_version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_id: None,
            uptime_ms: u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX),
            clock_ms: SystemClock::new().now_ms(),
            not_ready: self.health.reason().as_deref().map(redact_text),
            last_error: recent_log::last_error(ERROR_AGE_MAX),
            gauges: metrics.iter().filter_map(greatest_value).collect(),
            counters: metrics.iter().filter_map(total).collect(),
            requests: request_counts(&metrics),
            round_trips_ms,
            expiries: expiry::credentials().into_iter().take(CREDENTIALS_MAX).collect(),
            load: rangedb_host::load::processor_use().as_ref().map(load_report),
            encryption: self.keys.as_deref().map(FolderKeys::status).map(|status| {
                EncryptionStatus {
                    last_error: status.last_error.as_deref().map(redact_text),
                    ..status
                }
            }),
            details: details.then(|| {
                let text = TextEncoder::new().encode_to_string(&metrics);
                let text = text.unwrap_or_else(|error| format!("# {error}\n"));
                ProcessDetails {
                    settings: self.settings.clone(),
                    metrics: text.chars().take(METRICS_CHARS_MAX).collect(),
                    threads: threads(),
                    log: recent_log::text(),
                }
            }),
        }
    }
}

/// The address of an HTTP port for people. One that listens on all interfaces gets the host of the advertised address.
pub fn advertised_http_address(advertised: &str, http: SocketAddr) -> String {
    match advertised.rsplit_once(':') {
        Some((host, _)) if http.ip().is_unspecified() => format!("{host}:{}", http.port()),
        _ => http.to_string(),
    }
}

/// The load of a process, without ranges.
pub fn load_report(measured: &ProcessorUse) -> LoadReport {
    LoadReport {
        used_permille: measured.used_permille,
        limit: measured.limit.clone(),
        is_contended: measured.is_contended,
        limited_seconds: measured.limited_for.as_secs(),
        ..LoadReport::default()
    }
}

/// `None` unless the metric is a gauge with a value.
fn greatest_value(metric: &MetricFamily) -> Option<(String, f64)> {
    if metric.get_field_type() != MetricType::GAUGE {
        return None;
    }
    let values = metric.get_metric().iter().map(|series| series.get_gauge().get_value());
    let greatest = values.filter(|value| value.is_finite()).reduce(f64::max)?;
    Some((metric.get_name().to_owned(), greatest))
}

/// `None` unless the metric is a counter.
fn total(metric: &MetricFamily) -> Option<(String, f64)> {
    let values = metric.get_metric().iter().map(|series| series.get_counter().get_value());
    (metric.get_field_type() == MetricType::COUNTER)
        .then(|| (metric.get_name().to_owned(), values.sum()))
}

/// What the kernel knows about each thread. Fields that cannot be read stay empty.
fn threads() -> String {
    let threads = rangedb_host::proc_path("/proc/self/task").and_then(|it| it.read_dir().ok());
    let threads = threads.into_iter().flatten().flatten();
    let lines = threads.take(THREADS_MAX).map(|thread| {
        let file = |name: &str| thread.path().join(name);
        let status = process::Status::from_file(file("status"));
        let (name, state) = status.map(|it| (it.name, it.state)).unwrap_or_default();
        let times = process::Schedstat::from_file(file("schedstat")).map_or_else(
            |_| "\t".to_owned(),
            |it| format!("{}\t{}", it.sum_exec_runtime, it.run_delay),
        );
        let waits_in = std::fs::read_to_string(file("wchan")).unwrap_or_default();
        format!("{}\t{name}\t{state}\t{times}\t{}\n", thread.file_name().display(), waits_in.trim())
    });
    format!("id\tname\tstate\trunning_ns\trunnable_ns\twaits_in\n{}", lines.collect::<String>())
}
