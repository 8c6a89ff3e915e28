//! Logs on stderr, and traces to an OpenTelemetry collector if one is configured.
//!
//! The filter can be changed at run time. Invariant: `main` sets the subscriber up at most once; libraries and tests
//! only emit events.

use crate::recent_log::RecentLogLayer;
use crate::stderr::{self, QueuedStderr};
use crate::traces::{TRACE_ONE_IN, TraceOptions, Tracer};
use crate::{panics, text};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::OnceLock;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer, Registry, fmt, reload};

/// The default filter: RangeDB's own messages from INFO, libraries only from WARN. openraft is limited further because
/// it logs every timeout of a peer as an error; placement itself logs the errors that stop a member.
pub const DEFAULT_FILTER: &str =
    "info,openraft=off,h2=warn,hyper=warn,tonic=warn,tower=warn,opentelemetry=warn";

/// Maximum length of a filter that is set at run time.
const FILTER_BYTES_MAX: usize = 4 << 10;

/// Controls the filter of the process's subscriber, of which there is only one.
static CONTROL: OnceLock<LogControl> = OnceLock::new();

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// One JSON object a line.
    Json,
    /// One line of text, for people.
    #[default]
    Text,
}

/// The log settings that every process has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogSettings {
    pub format: LogFormat,
    /// Filter directives such as `info,rangedb_storage_node=debug`.
    pub filter: String,
    /// The OTLP/gRPC endpoint of a collector, such as `http://127.0.0.1:4317`.
    pub otlp_endpoint: Option<String>,
    /// A gateway traces one in this many of the calls without a `traceparent` header; 0: none.
    pub trace_one_in: u64,
}

impl Default for LogSettings {
    fn default() -> Self {
        Self {
            format: LogFormat::default(),
            filter: DEFAULT_FILTER.to_owned(),
            otlp_endpoint: None,
            trace_one_in: TRACE_ONE_IN,
        }
    }
}

/// Why logging could not be set up or changed.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    #[error(
        "log filter `{filter}` is not valid: {why}; write for example info,rangedb_gateway=debug"
    )]
    Filter { filter: String, why: String },
    #[error(
        "OTLP endpoint `{endpoint}` cannot be used: {why}; write for example http://127.0.0.1:4317"
    )]
    Otlp { endpoint: String, why: String },
    #[error("a log filter has at most {FILTER_BYTES_MAX} bytes")]
    TooLong,
    #[error("logging was already set up in this process; set it up once, in main")]
    AlreadySet,
}

/// Changes the log filter at run time.
#[derive(Debug)]
pub struct LogControl {
    handle: reload::Handle<EnvFilter, Registry>,
    /// The filter that the process started with.
    first: String,
    present: Mutex<String>,
}

/// The log control of this process, or `None` if `init_from` was not called.
pub fn control() -> Option<&'static LogControl> {
    CONTROL.get()
}

impl LogControl {
    /// The current filter.
    pub fn filter(&self) -> String {
        self.present.lock().clone()
    }

    /// Sets the filter until the process ends. An empty filter restores the one that the process started with.
    pub fn change(&self, filter: &str) -> Result<(), LoggingError> {
        if filter.len() > FILTER_BYTES_MAX {
            return Err(LoggingError::TooLong);
        }
        let filter = if filter.trim().is_empty() { &self.first } else { filter.trim() };
        let parsed = parse_filter(filter)?;
        let mut present = self.present.lock();
        tracing::info!(filter, before = *present, "changed the log filter until the next restart");
        self.handle.reload(parsed).map_err(|error| LoggingError::Filter {
            filter: filter.to_owned(),
            why: text::chain(&error),
        })?;
        filter.clone_into(&mut present);
        Ok(())
    }
}

/// Keeps the trace exporter running. Dropping it sends the remaining spans and log lines.
#[must_use = "traces stop when the guard is dropped"]
#[derive(Debug)]
pub struct LoggingGuard {
    tracer: Option<&'static Tracer>,
}

impl Drop for LoggingGuard {
    fn drop(&mut self) {
        if let Some(tracer) = self.tracer
            && let Err(error) = tracer.shutdown()
        {
            tracing::warn!(%error, "could not send the last traces");
        }
        stderr::flush();
    }
}

/// Sets up logs on stderr and, if there is an endpoint, traces; an endpoint requires a tokio runtime. From then on
/// panics are logged, too.
pub fn init_from(settings: &LogSettings) -> Result<LoggingGuard, LoggingError> {
    let LogSettings { format, filter, .. } = settings;
    let first = if filter.trim().is_empty() { DEFAULT_FILTER } else { filter.trim() };
    let (filter, handle) = reload::Layer::new(parse_filter(first)?);
    let lines = match format {
        LogFormat::Json => fmt::layer()
            .json()
            .flatten_event(true)
            .with_current_span(true)
            .with_span_list(false)
            .with_writer(|| QueuedStderr)
            .boxed(),
        LogFormat::Text => fmt::layer()
            .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
            .with_writer(|| QueuedStderr)
            .boxed(),
    };
    stderr::start();
    Registry::default()
        .with(filter)
        .with(lines)
        .with(RecentLogLayer::new())
        .try_init()
        .map_err(|_| LoggingError::AlreadySet)?;
    let present = Mutex::new(first.to_owned());
    let control = LogControl { handle, first: first.to_owned(), present };
    CONTROL.set(control).map_err(|_| LoggingError::AlreadySet)?;
    panics::install_hook();
    Ok(LoggingGuard { tracer: tracer(settings)?.map(Tracer::install) })
}

fn parse_filter(filter: &str) -> Result<EnvFilter, LoggingError> {
    let filter = if filter.trim().is_empty() { DEFAULT_FILTER } else { filter };
    EnvFilter::builder().parse(filter).map_err(|error| LoggingError::Filter {
        filter: filter.to_owned(),
        why: text::chain(&error),
    })
}

/// OpenTelemetry's variables never stop a server, because platforms set them for all programs.
fn tracer(settings: &LogSettings) -> Result<Option<Tracer>, LoggingError> {
    let own_share = Some(settings.trace_one_in).filter(|one_in| *one_in != TRACE_ONE_IN);
    let variable = |name: &str| std::env::var(name).ok();
    let own_endpoint = settings.otlp_endpoint.as_deref();
    let Some(options) = TraceOptions::read(own_endpoint, own_share, &variable) else {
        return Ok(None);
    };
    match (Tracer::new(options), own_endpoint) {
        (Ok(tracer), _) => Ok(Some(tracer)),
        (Err(why), Some(endpoint)) => {
            Err(LoggingError::Otlp { endpoint: endpoint.to_owned(), why })
        }
        (Err(why), None) => {
            tracing::warn!(
                why,
                "no traces are sent: the endpoint in the OTEL variables cannot be used"
            );
            Ok(None)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_filter_is_refused_with_an_example() {
        let error = parse_filter("info,rangedb=loudly").unwrap_err().to_string();
        assert!(error.contains("rangedb_gateway=debug"), "{error}");
        assert!(!error.contains('\n'));
    }

    #[test]
    fn an_empty_filter_is_the_default() {
        assert_eq!(
            parse_filter("").unwrap().to_string(),
            parse_filter(DEFAULT_FILTER).unwrap().to_string()
        );
    }

    fn with_endpoint(endpoint: &str) -> LogSettings {
        LogSettings { otlp_endpoint: Some(endpoint.to_owned()), ..LogSettings::default() }
    }

    #[tokio::test]
    async fn a_bad_endpoint_is_refused() {
        let error = tracer(&with_endpoint("collector:4317")).unwrap_err().to_string();
        assert!(error.contains("http://127.0.0.1:4317"), "{error}");
    }

    #[tokio::test]
    async fn an_unavailable_collector_does_not_prevent_the_start() {
        // No collector is needed: the exporter connects only when it has spans to send.
        assert!(tracer(&with_endpoint("http://127.0.0.1:9")).is_ok());
    }

    /// One test covers set-up, change and reset, because a process has only one subscriber.
    #[test]
    fn the_filter_changes_while_the_process_runs() {
        let settings = LogSettings { filter: "warn".to_owned(), ..LogSettings::default() };
        let _guard = init_from(&settings).unwrap();
        assert!(matches!(init_from(&settings), Err(LoggingError::AlreadySet)));
        let control = control().unwrap();
        assert!(!tracing::enabled!(tracing::Level::DEBUG));
        control.change("warn,rangedb_service=debug").unwrap();
        assert!(tracing::enabled!(tracing::Level::DEBUG));
        let refused = control.change("warn,rangedb_service=loudly").unwrap_err().to_string();
        assert!(refused.contains("loudly"), "{refused}");
        assert!(control.change(&"a,".repeat(FILTER_BYTES_MAX)).is_err());
        assert_eq!(control.filter(), "warn,rangedb_service=debug");
        control.change("").unwrap();
        assert!(!tracing::enabled!(tracing::Level::DEBUG));
        assert_eq!(control.filter(), "warn");
    }
}
