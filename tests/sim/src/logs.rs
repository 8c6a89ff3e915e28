//! The logs of all machines, with simulated time and the machine's name.
//!
//! The subscribers of `tracing-subscriber` read clocks and create hash maps. Both can draw random numbers, so a seed
//! would take another course as soon as its logs are switched on.

use crate::excuses::Cause;
use crate::{counters, journal, leaders, triggers};
use rangedb_types::RangeId;
use std::fmt::{Debug, Write as _};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::filter::Targets;

pub fn install(printed: Targets) -> anyhow::Result<()> {
    Ok(tracing::subscriber::set_global_default(Logger { printed })?)
}

/// The range that the fields of a line name.
pub fn range_in(fields: &str) -> RangeId {
    range_after("range_id=", fields)
}

/// The right range of a split or a merge.
pub fn right_range_in(fields: &str) -> RangeId {
    range_after("right=", fields)
}

fn range_after(prefix: &str, fields: &str) -> RangeId {
    let id = fields.split(' ').find_map(|field| field.strip_prefix(prefix)?.parse().ok());
    RangeId(id.expect("the line names its range"))
}

struct Logger {
    printed: Targets,
}

impl Logger {
    fn is_printed(&self, metadata: &Metadata) -> bool {
        self.printed.would_enable(metadata.target(), metadata.level())
    }
}

/// These lines feed the counters and the report of a failure, printed or not.
fn is_observed(metadata: &Metadata) -> bool {
    let target = metadata.target();
    *metadata.level() <= Level::INFO && (target.starts_with("rangedb") || target == "raft")
}

impl Subscriber for Logger {
    /// `tracing` asks once for each callsite, and keeps the answer.
    fn enabled(&self, metadata: &Metadata) -> bool {
        !metadata.is_span() && (is_observed(metadata) || self.is_printed(metadata))
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        let levels = self.printed.iter().map(|(_, level)| level);
        levels.chain(self.printed.default_level()).chain([LevelFilter::INFO]).max()
    }

    fn event(&self, event: &Event) {
        let (metadata, mut text) = (event.metadata(), Text::default());
        event.record(&mut text);
        let (level, target, Text { message, fields }) =
            (*metadata.level(), metadata.target(), text);
        let line = || journal::log_line(format_args!("{level:5} {target}: {message}{fields}"));
        if self.is_printed(metadata) {
            println!("{}", line());
        }
        if is_observed(metadata) {
            counters::count_message(level, &message, &fields);
            triggers::report_line(&message, &fields);
            leaders::report_line(&message, &fields);
            if level <= Level::WARN {
                journal::keep_warning(line());
            }
            if level == Level::ERROR && !Cause::Fault.is_recent() {
                journal::fail(
                    "server",
                    &[],
                    format_args!("an error without a fault: {message}{fields}"),
                );
            }
        }
    }

    fn new_span(&self, _: &Attributes) -> Id {
        unreachable!("no span is enabled")
    }

    fn record(&self, _: &Id, _: &Record) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

#[derive(Default)]
struct Text {
    message: String,
    fields: String,
}

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let written = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
        written.expect("a string takes any text");
    }
}
