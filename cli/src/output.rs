//! Output on stdout: text for people, JSON for scripts.
//!
//! Owns: the format of values. Must not know: their source. Invariants: messages never go to stdout; a reader that
//! closes the pipe early is not an error; users' control characters are escaped, except in a value that is piped on.

use crate::exit::Failure;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rangedb_types::text::{is_control, printable, printable_json, printable_lines};
use serde::Serialize;
use std::io::{self, BufWriter, IsTerminal as _, StdoutLock, Write};
use std::os::fd::AsFd as _;
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::unix::pipe;

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum OutputFormat {
    /// Text and tables.
    #[default]
    Table,
    /// One JSON document, or one a line for streams.
    Json,
}

/// Buffered stdout. Call `flush` at the end.
pub struct Output {
    stdout: BufWriter<StdoutLock<'static>>,
}

impl Default for Output {
    fn default() -> Self {
        Self { stdout: BufWriter::new(io::stdout().lock()) }
    }
}

impl Output {
    /// Writes a JSON document on one line.
    ///
    /// # Errors
    /// Stdout cannot be written.
    pub fn json(&mut self, value: &impl Serialize) -> Result<(), Failure> {
        let document = serde_json::to_string(value).map_err(io::Error::from)?;
        self.line(printable_json(&document).as_bytes())
    }

    /// Writes a stored value and a line feed: unchanged to a pipe or file, and without control characters to a terminal.
    ///
    /// # Errors
    /// Stdout cannot be written.
    pub fn value(&mut self, value: &[u8]) -> Result<(), Failure> {
        if !self.stdout.get_ref().is_terminal() {
            return self.line(value);
        }
        self.line(escape_except(value, &['\\', '\n', '\t']).as_bytes())
    }

    /// Writes the bytes without changes, and a line feed.
    ///
    /// # Errors
    /// Stdout cannot be written.
    pub fn line(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.stdout.write_all(bytes)?;
        self.stdout.write_all(b"\n")?;
        Ok(())
    }

    /// Flushes the buffer.
    ///
    /// # Errors
    /// Stdout cannot be written.
    pub fn flush(&mut self) -> Result<(), Failure> {
        Ok(self.stdout.flush()?)
    }
}

/// Waits until the reader of stdout has closed it. Never returns if stdout is a file.
pub async fn closed() {
    let stdout = io::stdout().as_fd().try_clone_to_owned();
    // Unchecked, because the check would make stdout non-blocking. Nothing is written here, so it can stay as it is.
    let stdout = stdout.and_then(pipe::Sender::from_owned_fd_unchecked);
    if let Ok(stdout) = stdout
        && stdout.ready(Interest::ERROR).await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

/// Writes one value, as JSON or as the text that `table` returns.
///
/// # Errors
/// Stdout cannot be written.
pub fn print<T: Serialize>(
    format: OutputFormat,
    value: &T,
    table: impl FnOnce(&T) -> String,
) -> Result<(), Failure> {
    let mut output = Output::default();
    match format {
        OutputFormat::Json => output.json(value)?,
        OutputFormat::Table => output.line(printable_lines(&table(value)).as_bytes())?,
    }
    output.flush()
}

/// Formats aligned columns below a header line. Each row is one line.
#[must_use]
pub fn table(head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = comfy_table::Table::new();
    table.load_preset(comfy_table::presets::NOTHING).set_header(head.iter().copied());
    for row in rows {
        table.add_row(row.iter().map(|cell| printable(cell)));
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

/// Returns the bytes for two JSON fields of which one is set: a string if they are valid UTF-8, otherwise base64.
#[must_use]
pub fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(BASE64.encode(bytes))),
    }
}

/// Escapes backslashes, control characters and invalid UTF-8, so that the result is one readable line. The import of
/// TSV files reverses it.
#[must_use]
pub fn escape(bytes: &[u8]) -> String {
    escape_except(bytes, &[])
}

fn escape_except(bytes: &[u8], kept: &[char]) -> String {
    let mut line = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                plain if kept.contains(&plain) => line.push(plain),
                '\\' => line.push_str("\\\\"),
                '\t' => line.push_str("\\t"),
                '\n' => line.push_str("\\n"),
                '\r' => line.push_str("\\r"),
                control if is_control(control) => {
                    line.extend(control.to_string().bytes().map(|byte| format!("\\x{byte:02x}")));
                }
                plain => line.push(plain),
            }
        }
        for byte in chunk.invalid() {
            line.push_str(&format!("\\x{byte:02x}"));
        }
    }
    line
}

/// A database entry as JSON.
#[derive(Debug, Serialize)]
pub struct EntryJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    version: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_in_ms: Option<u64>,
}

impl EntryJson {
    /// `value` is `None` for keys-only reads.
    #[must_use]
    pub fn new(key: &[u8], value: Option<&[u8]>, version: u64) -> Self {
        let (key, key_base64) = text_or_base64(key);
        let (value, value_base64) = value.map_or((None, None), text_or_base64);
        let version = version.to_string();
        Self { key, key_base64, value, value_base64, version, expires_in_ms: None }
    }

    /// Adds the time that is left until the key expires.
    #[must_use]
    pub fn expires_in(mut self, left: Option<Duration>) -> Self {
        self.expires_in_ms = left.map(milliseconds);
        self
    }
}

/// A duration as a number in JSON.
#[must_use]
pub fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A number of keys as JSON.
#[derive(Debug, Serialize)]
pub struct CountJson {
    pub count: u64,
}

/// The version of a write as JSON.
#[derive(Debug, Serialize)]
pub struct VersionJson {
    pub version: String,
}

impl VersionJson {
    #[must_use]
    pub fn new(version: u64) -> Self {
        Self { version: version.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_text_if_they_are_valid_utf_8() {
        let json = |key: &[u8], value| {
            serde_json::to_string(&EntryJson::new(key, value, 1 << 60)).unwrap()
        };
        assert_eq!(
            json(b"k", Some(b"v")),
            r#"{"key":"k","value":"v","version":"1152921504606846976"}"#
        );
        assert_eq!(
            json(b"\xff", Some(b"\xfe\n")),
            r#"{"key_base64":"/w==","value_base64":"/go=","version":"1152921504606846976"}"#
        );
        assert_eq!(json(b"k", None), r#"{"key":"k","version":"1152921504606846976"}"#);
        let expiring = EntryJson::new(b"k", None, 7).expires_in(Some(Duration::from_secs(30)));
        assert_eq!(
            serde_json::to_string(&expiring).unwrap(),
            r#"{"key":"k","version":"7","expires_in_ms":30000}"#
        );
        assert_eq!(serde_json::to_string(&VersionJson::new(7)).unwrap(), r#"{"version":"7"}"#);
    }

    #[test]
    fn lines_are_escaped() {
        assert_eq!(escape("a\tb\\\né\x01".as_bytes()), "a\\tb\\\\\\né\\x01");
        assert_eq!(escape(b"\xff\x80x"), "\\xff\\x80x");
        assert_eq!(escape("\u{9b}\u{202e}".as_bytes()), "\\xc2\\x9b\\xe2\\x80\\xae");
    }

    #[test]
    fn tables_have_no_trailing_blanks() {
        let text = table(&["a", "long name"], [vec!["1".into(), "2".into()]]);
        assert_eq!(text.lines().count(), 2);
        assert!(text.lines().all(|line| line == line.trim_end()));
    }
}
