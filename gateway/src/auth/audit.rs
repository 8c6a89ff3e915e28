//! The audit log: who did what, allowed or refused. One JSON object a line, never with values or secrets.
//!
//! Invariants: a change of the cluster begins only after its line is on disk; data operations never wait for the log. A
//! flood of refusals is summarised, and old files are removed, so that the log cannot fill the disk. Refusals have a
//! file of their own, so that they cannot push out the changes.

use super::audit_file::AuditFile;
use crate::metrics;
use parking_lot::Mutex;
use rangedb_host::{spawn_thread, wall_time};
use serde::Serialize;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Maximum number of lines that wait for the disk. Further refusals are only counted.
const WAITING_MAX: usize = 1024;
/// Maximum number of refusals written in a second.
const REFUSALS_A_SECOND: u32 = 100;
/// How long a change waits for a stalled disk before it is refused.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// How a call ended, or that it begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The caller may do it, and it begins now.
    Allowed,
    Refused,
    /// A login with the right password.
    LoggedIn,
    /// A login that was refused.
    LoginRefused,
}

/// One line.
#[derive(Clone, Debug, Serialize)]
pub struct AuditEvent {
    /// UTC, RFC 3339.
    time: String,
    caller: String,
    call: String,
    outcome: Outcome,
    #[serde(skip_serializing_if = "String::is_empty")]
    detail: String,
}

impl AuditEvent {
    /// `call` is the name of a call or of its request, or a path.
    pub fn new(caller: &str, call: &str, outcome: Outcome, detail: &str) -> Self {
        let time = humantime::format_rfc3339_millis(wall_time()).to_string();
        let call = if call.starts_with('/') { call } else { call.trim_end_matches("Request") };
        let [caller, call, detail] = [caller, call, detail].map(shortened);
        Self { time, caller, call, outcome, detail }
    }

    fn is_refusal(&self) -> bool {
        matches!(self.outcome, Outcome::Refused | Outcome::LoginRefused)
    }
}

/// Callers choose some of these texts.
fn shortened(text: &str) -> String {
    rangedb_types::text::printable(&text.chars().take(200).collect::<String>()).into_owned()
}

/// The line could not be written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the audit log cannot be written: {0}; changes of the cluster are refused until it can")]
pub struct AuditError(pub String);

pub struct AuditLine {
    event: AuditEvent,
    /// For lines that must be on disk.
    written: Option<oneshot::Sender<Result<(), AuditError>>>,
}

/// Where events go.
#[derive(Clone)]
pub enum AuditLog {
    /// To the log of the process.
    Process(Arc<Mutex<Second>>),
    /// To a file, which a thread of its own writes.
    File(mpsc::Sender<AuditLine>),
}

impl AuditLog {
    /// Opens a file, which a thread of its own writes.
    pub fn open(path: &Path) -> io::Result<Self> {
        let mut changes = AuditFile::open(path.to_owned())?;
        let mut refusals = changes.open_for_refusals()?;
        let (lines, mut waiting) = mpsc::channel::<AuditLine>(WAITING_MAX);
        let run = move || {
            let mut second = Second::default();
            while let Some(AuditLine { event, written }) =
                rangedb_host::thread::block_on(waiting.recv())
            {
                let file = refusals.as_mut().filter(|_| event.is_refusal()).unwrap_or(&mut changes);
                let result = match second.admit(&event) {
                    Some(skipped) => write(file, &event, skipped, written.is_some()),
                    None => Ok(()),
                };
                if let Some(written) = written {
                    // The caller may have timed out.
                    let _gone = written.send(result);
                }
            }
        };
        spawn_thread("audit-log", run)?;
        Ok(Self::File(lines))
    }

    /// Records an event without waiting. If the disk is slow, events are dropped and counted.
    pub fn record(&self, event: AuditEvent) {
        let lines = match self {
            Self::Process(second) => return log(&event, second),
            Self::File(lines) => lines,
        };
        if lines.try_send(AuditLine { event, written: None }).is_err() {
            metrics::AUDIT_DROPPED.inc();
        }
    }

    /// Records a change before it is made.
    /// After an error the change must not be made.
    pub async fn record_change(&self, event: AuditEvent) -> Result<(), AuditError> {
        let lines = match self {
            Self::Process(second) => {
                log(&event, second);
                return Ok(());
            }
            Self::File(lines) => lines,
        };
        let (written, result) = oneshot::channel();
        let writing = async {
            lines.send(AuditLine { event, written: Some(written) }).await.ok()?;
            result.await.ok()
        };
        let Ok(result) = tokio::time::timeout(WRITE_TIMEOUT, writing).await else {
            metrics::AUDIT_FAILING.set(1);
            return Err(AuditError("its disk does not respond".to_owned()));
        };
        result.unwrap_or_else(|| Err(AuditError("its thread has stopped".to_owned())))
    }
}

fn log(event: &AuditEvent, second: &Mutex<Second>) {
    let Some(skipped_refusals) = second.lock().admit(event) else { return };
    let AuditEvent { caller, call, outcome, detail, .. } = event;
    tracing::info!(caller, call, ?outcome, detail, skipped_refusals, "audit");
}

/// Counts the refusals of one second.
pub struct Second {
    began: Instant,
    refusals: u32,
    skipped: u32,
}

impl Default for Second {
    fn default() -> Self {
        Self { began: Instant::now(), refusals: 0, skipped: 0 }
    }
}

impl Second {
    /// `None` if the event is skipped; otherwise how many were skipped before it.
    fn admit(&mut self, event: &AuditEvent) -> Option<u32> {
        if self.began.elapsed() >= Duration::from_secs(1) {
            (self.began, self.refusals) = (Instant::now(), 0);
        }
        if event.is_refusal() {
            self.refusals += 1;
            if self.refusals > REFUSALS_A_SECOND {
                self.skipped = self.skipped.saturating_add(1);
                return None;
            }
        }
        Some(std::mem::take(&mut self.skipped))
    }
}

/// Writes an event to its file, and counts it if it is lost.
fn write(
    file: &mut AuditFile,
    event: &AuditEvent,
    skipped: u32,
    is_change: bool,
) -> Result<(), AuditError> {
    let result = text_of(event, skipped).and_then(|text| file.append(&text, is_change));
    metrics::AUDIT_FAILING.set(i64::from(result.is_err()));
    result.map_err(|error| {
        metrics::AUDIT_DROPPED.inc_by(u64::from(!is_change));
        tracing::error!(%error, path = %file.path().display(), "cannot write the audit log");
        AuditError(error.to_string())
    })
}

fn text_of(event: &AuditEvent, skipped: u32) -> io::Result<String> {
    let mut text = String::new();
    if skipped > 0 {
        text = format!("{{\"time\":\"{}\",\"skipped_refusals\":{skipped}}}\n", event.time);
    }
    text += &serde_json::to_string(event)?;
    text.push('\n');
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(outcome: Outcome) -> AuditEvent {
        AuditEvent::new("user:alice", "SplitRange", outcome, "")
    }

    #[tokio::test]
    async fn a_change_is_on_disk_before_it_is_made() {
        let folder = std::env::temp_dir().join(format!("rangedb-audit-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let path = folder.join("audit.log");
        let log = AuditLog::open(&path).unwrap();
        log.record_change(event(Outcome::Allowed)).await.unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains("SplitRange") && text.contains("\"outcome\":\"allowed\""), "{text}");
        std::fs::remove_dir_all(&folder).unwrap();
        let error = log.record_change(event(Outcome::Allowed)).await.unwrap_err();
        assert!(error.to_string().contains("cannot be written"), "{error}");
    }

    #[test]
    fn a_flood_of_refusals_is_summarised() {
        let mut second = Second::default();
        let admitted = (0..1000).filter(|_| second.admit(&event(Outcome::Refused)).is_some());
        assert_eq!(admitted.count(), REFUSALS_A_SECOND as usize);
        assert_eq!(second.admit(&event(Outcome::Allowed)), Some(1000 - REFUSALS_A_SECOND));
        assert_eq!(second.admit(&event(Outcome::Allowed)), Some(0));
    }
}
