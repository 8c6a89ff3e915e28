//! Counts the warnings and errors of the log, so that an alert needs no log collector.

use prometheus::IntCounter;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

rangedb_types::metrics! {
    static LINES: IntCounterVec("rangedb_process_log_lines_total", &["level"]),
        "Warnings and errors in the log";
}

pub(crate) struct LineCounter([IntCounter; 2]);

impl LineCounter {
    pub(crate) fn new() -> Self {
        Self(["warn", "error"].map(|level| LINES.with_label_values(&[level])))
    }
}

impl<S: Subscriber> Layer<S> for LineCounter {
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        let [warnings, errors] = &self.0;
        match *event.metadata().level() {
            Level::WARN => warnings.inc(),
            Level::ERROR => errors.inc(),
            _ => {}
        }
    }
}
