//! Counts the warnings and errors of the log, so that an alert needs no log collector. Must not know: their content.

use prometheus::{IntCounter, register_int_counter_vec};
use std::sync::LazyLock;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

static LINES: LazyLock<[IntCounter; 2]> = LazyLock::new(|| {
    let help = "Warnings and errors in the log";
    let lines = register_int_counter_vec!("rangedb_process_log_lines_total", help, &["level"])
        .expect("the name is used once");
    ["warn", "error"].map(|level| lines.with_label_values(&[level]))
});

pub(crate) struct LineCounter(&'static [IntCounter; 2]);

impl LineCounter {
    pub(crate) fn new() -> Self {
        Self(&LINES)
    }
}

impl<S: Subscriber> Layer<S> for LineCounter {
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        let [warnings, errors] = self.0;
        match *event.metadata().level() {
            Level::WARN => warnings.inc(),
            Level::ERROR => errors.inc(),
            _ => {}
        }
    }
}
