//! The newest log lines of the process, redacted, for debug bundles (`docs/operate/diagnosis.md`).
//!
//! One copy is in memory, and one in the data folder, which outlives the process. Invariants: nothing below INFO is
//! kept, whatever the log filter is; a thread that logs never waits for the disk; a failed write loses only the line.

use crate::redaction::redact_json;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use rangedb_encryption::Keyring;
use serde_json::{Map, Value};
use std::collections::VecDeque;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;
use tokio::time::Instant;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// The files in a data folder, the older one first.
pub const FILES: [&str; 2] = ["RECENT_LOG.old", "RECENT_LOG"];
/// Maximum size of the lines in memory, and of each file.
pub const BYTES_MAX: usize = 512 << 10;
/// Of the envelopes of lines.
pub(crate) const CONTEXT: &[u8] = b"recent log";
/// Longer fields are cut.
const FIELD_CHARS_MAX: usize = 4096;
/// Lines that may wait for the disk. Further ones are only kept in memory.
const QUEUED_LINES_MAX: usize = 1024;
/// How long the end of the process waits for the disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

rangedb_types::metrics! {
    /// So that an alert needs no log collector.
    static LINES: IntCounterVec("rangedb_process_log_lines_total", &["level"]) for ["warn", "error"],
        "Warnings and errors in the log";
}

/// Belongs to the process's subscriber, of which there is only one.
static RECENT: OnceLock<Mutex<RecentLog>> = OnceLock::new();

#[derive(Default)]
struct RecentLog {
    lines: VecDeque<String>,
    /// The size of `lines`.
    bytes: usize,
    last_error: Option<(Instant, String)>,
    writer: Option<SyncSender<FileTask>>,
}

enum FileTask {
    Append(String),
    /// The sender is dropped when all earlier lines are written.
    Flush(SyncSender<()>),
}

impl RecentLog {
    fn push(&mut self, line: String) {
        if let Some(writer) = &self.writer {
            let _full = writer.try_send(FileTask::Append(line.clone()));
        }
        self.bytes += line.len();
        self.lines.push_back(line);
        while self.bytes > BYTES_MAX {
            self.bytes -= self.lines.pop_front().map_or(0, |oldest| oldest.len());
        }
    }

    fn text(&self) -> String {
        self.lines.iter().map(String::as_str).collect()
    }
}

/// Copies log events into the recent log, and counts the warnings and errors.
pub(crate) struct RecentLogLayer(());

impl RecentLogLayer {
    pub(crate) fn new() -> Self {
        register();
        RECENT.get_or_init(Mutex::default);
        Self(())
    }
}

impl<S: Subscriber> Layer<S> for RecentLogLayer {
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        let level = *event.metadata().level();
        if level <= Level::WARN {
            LINES.with_label_values(&[if level == Level::WARN { "warn" } else { "error" }]).inc();
        }
        if level <= Level::INFO {
            let mut fields = EventFields(Map::new());
            fields.0.insert("target".to_owned(), event.metadata().target().into());
            event.record(&mut fields);
            record(level, Value::Object(fields.0));
        }
    }
}

struct EventFields(Map<String, Value>);

impl Visit for EventFields {
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0.insert(field.name().to_owned(), value.into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        let text: String = value.chars().take(FIELD_CHARS_MAX).collect();
        self.0.insert(field.name().to_owned(), text.into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

/// Adds a line with the fields of a JSON object. Has no effect if logging is not set up.
pub(crate) fn record(level: Level, mut fields: Value) {
    let Some(recent) = RECENT.get() else { return };
    redact_json("", &mut fields);
    let time = humantime::format_rfc3339_millis(rangedb_host::wall_time());
    let line = format!("{{\"time\":\"{time}\",\"level\":\"{level}\",\"fields\":{fields}}}\n");
    let mut recent = recent.lock();
    if level == Level::ERROR {
        let message = fields["message"].as_str().unwrap_or_default();
        recent.last_error = Some((Instant::now(), message.to_owned()));
    }
    recent.push(line);
}

/// The lines in memory, one JSON object each.
pub(crate) fn text() -> String {
    RECENT.get().map(|recent| recent.lock().text()).unwrap_or_default()
}

/// The message of the last ERROR, unless it is older than `age_max`.
pub(crate) fn last_error(age_max: Duration) -> Option<String> {
    let (at, message) = RECENT.get()?.lock().last_error.clone()?;
    (at.elapsed() <= age_max).then_some(message)
}

/// Writes all lines to this folder, too. A process with several folders uses the first. The thread that writes runs as
/// long as the process.
pub(crate) fn persist_in(folder: &Path, keyring: Option<&Keyring>) {
    let Some(mut recent) = RECENT.get().map(Mutex::lock).filter(|it| it.writer.is_none()) else {
        return;
    };
    let (writer, tasks) = sync_channel(QUEUED_LINES_MAX);
    let (folder, keyring) = (folder.to_owned(), keyring.cloned());
    let earlier: Vec<_> = recent.lines.iter().cloned().map(FileTask::Append).collect();
    let started = rangedb_host::spawn_thread("recent-log", move || {
        for task in earlier.into_iter().chain(tasks) {
            match task {
                // The error is not logged, because that would cause another write.
                FileTask::Append(line) => drop(append(&folder, &seal(line, keyring.as_ref()))),
                FileTask::Flush(done) => drop(done),
            }
        }
    });
    recent.writer = started.is_ok().then_some(writer);
}

/// Waits briefly until all lines are in the file.
pub(crate) fn flush() {
    let Some(writer) = RECENT.get().and_then(|recent| recent.lock().writer.clone()) else { return };
    let (done, flushed) = sync_channel(0);
    if writer.try_send(FileTask::Flush(done)).is_ok() {
        let _ended = flushed.recv_timeout(FLUSH_TIMEOUT);
    }
}

/// An encrypted line is its envelope in Base64.
pub(crate) fn seal(line: String, keyring: Option<&Keyring>) -> String {
    let Some(keyring) = keyring else { return line };
    STANDARD.encode(keyring.seal(CONTEXT, line.as_bytes())) + "\n"
}

/// The lines of an encrypted folder's files. Those that a crash has torn are left out.
pub fn decrypt(stored: &str, keyring: &Keyring) -> String {
    let open = |line: &str| keyring.open(CONTEXT, &STANDARD.decode(line).ok()?).ok();
    stored.lines().filter_map(open).filter_map(|line| String::from_utf8(line).ok()).collect()
}

fn append(folder: &Path, line: &str) -> io::Result<()> {
    let [old, current] = FILES.map(|name| folder.join(name));
    if current.metadata().is_ok_and(|file| file.len() + line.len() as u64 > BYTES_MAX as u64) {
        std::fs::rename(&current, old)?;
    }
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(current)?
        .write_all(line.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encrypted_lines_are_read_back_except_torn_ones() {
        let keyring = Keyring::random();
        let [first, second] = ["ann\n", "bob\n"].map(|it| seal(it.to_owned(), Some(&keyring)));
        assert_eq!(decrypt(&format!("{first}{}\n{second}", &first[..20]), &keyring), "ann\nbob\n");
    }

    #[test]
    fn memory_and_files_keep_only_the_newest_lines() {
        let (folder, mut recent) = (tempfile::tempdir().unwrap(), RecentLog::default());
        for number in 0..2000 {
            let line = format!("{number:>1000}\n");
            append(folder.path(), &line).unwrap();
            recent.push(line);
        }
        let files = FILES.map(|name| std::fs::read_to_string(folder.path().join(name)).unwrap());
        let text = recent.text();
        assert!(files.iter().chain([&text]).all(|text| text.len() <= BYTES_MAX));
        assert!(text.len() > BYTES_MAX / 2 && text.ends_with(" 1999\n"));
        assert!(files.concat().ends_with(&text));
    }
}
