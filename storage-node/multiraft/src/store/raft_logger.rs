//! Forwards the log lines of raft-rs (slog) to `tracing`.

use slog::{Drain, Level, Logger, Never, OwnedKVList, Record};

struct ToTracing;

impl Drain for ToTracing {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _values: &OwnedKVList) -> Result<(), Never> {
        let text = record.msg();
        match record.level() {
            Level::Critical | Level::Error => tracing::error!(target: "raft", "{text}"),
            // raft-rs warns about normal events, such as a rejected vote or a follower that lags.
            Level::Warning | Level::Info => tracing::debug!(target: "raft", "{text}"),
            Level::Debug | Level::Trace => tracing::trace!(target: "raft", "{text}"),
        }
        Ok(())
    }
}

/// A logger for `RawNode`. Nothing is formatted while the level is off.
pub fn logger() -> Logger {
    Logger::root(ToTracing, slog::o!())
}
