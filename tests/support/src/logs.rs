//! Checks logs. An unexpected WARN or ERROR, or a line that is not a log entry (a panic), fails a test.

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use tracing::field::{Field, Visit};
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer, fmt};

/// Messages that are expected when another process is killed or stopped.
pub const PEER_LOST: &[&str] = &[
    "storage node stays unreachable",
    "no longer ready to serve",
    "no leader of placement responds",
    "cannot send raft messages",
    "a snapshot was not sent",
    // A killed process may leave a torn write at the end of its log.
    "Truncating log file due to broken batch",
    // openraft logs every failed connection.
    r#""target":"openraft"#,
];

/// Messages that are expected when processes are also paused and links cut.
pub const UNDER_FAULTS: &[&str] = &[
    "storage node stays unreachable",
    "no longer ready to serve",
    "no leader of placement responds",
    "cannot send raft messages",
    "a snapshot was not sent",
    "Truncating log file due to broken batch",
    r#""target":"openraft"#,
    "a quorum of placement cannot be reached",
    "placement member",
    // A node that was killed while it installed a snapshot may have lost the files.
    "dropping a snapshot that changed nothing yet",
    // A node may start while another replica is cut off.
    "ready although some ranges have no leader",
    // Kills and pauses of one node may follow each other for longer than placement waits.
    "other nodes cannot reach a storage node",
];

/// Messages that are expected while a majority is missing, and when a lost process returns.
pub const MAJORITY_LOST: &[&str] = &[
    "ready although some ranges have no leader",
    "other nodes cannot reach a storage node",
    "was declared lost",
    "was removed from the cluster",
];

/// Messages of healthy clusters: openraft warns of votes that arrive late in an election.
const HARMLESS: &[&str] = &["A message will be ignored because vote changed"];

/// The level from which on a log line is unexpected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Threshold {
    Warn,
    /// While a cluster stops, its processes lose their connections one by one, so warnings mean nothing.
    Error,
}

/// Returns the unexpected lines of a JSON log, without those that contain one of `allowed`.
pub fn unexpected_lines(log: &Path, threshold: Threshold, allowed: &[&str]) -> Result<Vec<String>> {
    let text = std::fs::read_to_string(log).with_context(|| log.display().to_string())?;
    let found = text.lines().filter(|line| is_unexpected(line, threshold, allowed));
    Ok(found.map(str::to_owned).collect())
}

fn is_unexpected(line: &str, threshold: Threshold, allowed: &[&str]) -> bool {
    let is_expected = match serde_json::from_str::<serde_json::Value>(line) {
        Ok(entry) => match entry["level"].as_str() {
            Some("WARN") => threshold == Threshold::Error,
            Some("ERROR") | None => false,
            Some(_) => true,
        },
        Err(_) => line.trim().is_empty(),
    };
    !is_expected && !is_allowed(line, allowed)
}

fn is_allowed(line: &str, allowed: &[&str]) -> bool {
    HARMLESS.iter().chain(allowed).any(|words| line.contains(words))
}

/// Collects WARN and ERROR events of this process, for clusters that run inside it.
#[derive(Clone, Default)]
pub struct LogCollector {
    lines: Arc<Mutex<Vec<String>>>,
}

impl LogCollector {
    /// Returns the collector of this process. Logs also go to stderr, which the test runner shows for failures.
    pub fn get() -> &'static Self {
        static COLLECTED: OnceLock<LogCollector> = OnceLock::new();
        COLLECTED.get_or_init(|| {
            let collected = Self::default();
            // As in the programs, openraft is silent: it logs an error for every heartbeat that is late.
            let filter = std::env::var("RANGEDB_TEST_LOG").unwrap_or_else(|_| {
                "warn,openraft=off,rangedb_storage_node=info,rangedb_multiraft=info".to_owned()
            });
            // If the test has set a subscriber of its own, nothing is collected.
            let _ = tracing_subscriber::registry()
                .with(EnvFilter::new(filter))
                .with(fmt::layer().with_ansi(false).with_writer(std::io::stderr))
                .with(collected.clone())
                .try_init();
            collected
        })
    }

    /// Clears the collector for the next cluster in this process.
    pub fn clear(&self) {
        self.lines.lock().clear();
    }

    /// Returns the events collected so far, without those that contain one of `allowed`.
    pub fn unexpected_lines(&self, threshold: Threshold, allowed: &[&str]) -> Vec<String> {
        let lines = self.lines.lock();
        let is_relevant =
            |line: &&String| threshold == Threshold::Warn || line.starts_with("ERROR");
        let found = lines.iter().filter(is_relevant).filter(|line| !is_allowed(line, allowed));
        found.cloned().collect()
    }
}

impl<S: tracing::Subscriber> Layer<S> for LogCollector {
    fn on_event(&self, event: &tracing::Event<'_>, _context: Context<'_, S>) {
        let metadata = event.metadata();
        if *metadata.level() <= tracing::Level::WARN {
            let mut line = EventText(format!("{} {}", metadata.level(), metadata.target()));
            event.record(&mut line);
            self.lines.lock().push(line.0);
        }
    }
}

struct EventText(String);

impl Visit for EventText {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.0.push_str(&format!(" {field}={value:?}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_and_panics_are_unexpected_and_info_is_not() {
        let unexpected =
            |line: &str, allowed: &[&str]| is_unexpected(line, Threshold::Warn, allowed);
        assert!(!unexpected(r#"{"level":"INFO","message":"became leader"}"#, &[]));
        assert!(unexpected(r#"{"level":"WARN","message":"slow disk"}"#, &[]));
        assert!(!unexpected(r#"{"level":"WARN","message":"slow disk"}"#, &["slow disk"]));
        assert!(unexpected("thread 'main' panicked at src/main.rs", &[]));
        assert!(!unexpected("", &[]));
        assert!(!is_unexpected(r#"{"level":"WARN"}"#, Threshold::Error, &[]));
        assert!(is_unexpected(r#"{"level":"ERROR"}"#, Threshold::Error, &[]));
    }
}
