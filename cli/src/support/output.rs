//! Output on stdout: text for people, JSON for scripts.
//!
//! Invariants: messages never go to stdout; a reader that closes the pipe early is not an error; users' control
//! characters are escaped, except in a value that is piped on or asked for as it is.

use crate::support::exit::Failure;
use bytes::Bytes;
use rangedb_cli_formats::{MapToVec as _, escape_except};
use rangedb_types::text::{printable, printable_json, printable_lines};
use serde::{Serialize, Serializer};
use std::fmt;
use std::fs::File;
use std::io::{self, BufWriter, IsTerminal as _, StdoutLock, Write};
use std::os::fd::AsFd as _;
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::unix::pipe;

pub use rangedb_cli_formats::escape;
pub use rangedb_json::{CountJson, EntryJson, VersionJson, milliseconds, text_or_base64};

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum OutputFormat {
    /// Text and tables.
    #[default]
    Table,
    /// One JSON document, or one a line for streams.
    Json,
}

/// A name and its bytes, to be flattened into a report. JSON has the member `NAME`, or `NAME_base64` if they are not
/// UTF-8. As text they are escaped.
#[derive(Clone, Debug)]
pub struct BytesJson(pub &'static str, pub Bytes);

impl Serialize for BytesJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match text_or_base64(&self.1) {
            (None, base64) => serializer.collect_map([(format!("{}_base64", self.0), base64)]),
            (text, _) => serializer.collect_map([(self.0, text)]),
        }
    }
}

impl fmt::Display for BytesJson {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&escape(&self.1))
    }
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
    pub fn json(&mut self, value: &impl Serialize) -> Result<(), Failure> {
        let document = serde_json::to_string(value).map_err(io::Error::from)?;
        self.line(printable_json(&document).as_bytes())
    }

    /// Writes a stored value and a line feed: unchanged to a pipe or file, and without control characters to a terminal.
    pub fn value(&mut self, value: &[u8]) -> Result<(), Failure> {
        if !self.stdout.get_ref().is_terminal() {
            return self.line(value);
        }
        self.line(escape_except(value, &['\\', '\n', '\t']).as_bytes())
    }

    /// Writes the bytes without changes, and a line feed.
    pub fn line(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.stdout.write_all(bytes)?;
        self.stdout.write_all(b"\n")?;
        Ok(())
    }

    /// Writes the bytes without changes, also to a terminal.
    pub fn raw(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        Ok(self.stdout.write_all(bytes)?)
    }

    /// Flushes the buffer.
    pub fn flush(&mut self) -> Result<(), Failure> {
        Ok(self.stdout.flush()?)
    }
}

/// True if stdout is a regular file.
pub fn is_file() -> bool {
    let stdout = io::stdout().as_fd().try_clone_to_owned().map(File::from);
    stdout.and_then(|file| file.metadata()).is_ok_and(|metadata| metadata.is_file())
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

/// For a result that people get as a message on stderr.
pub fn print_if_json(format: OutputFormat, value: &impl Serialize) -> Result<(), Failure> {
    if format == OutputFormat::Json { print(format, value, |_| String::new()) } else { Ok(()) }
}

/// Lines below an empty line and a title. `None` without lines.
pub fn section(title: &str, lines: &[String]) -> Option<String> {
    (!lines.is_empty()).then(|| format!("\n{title}\n{}", lines.join("\n")))
}

/// A duration with three or four digits.
pub fn duration_text(duration: Duration) -> String {
    match duration.as_secs_f64() {
        seconds if seconds < 0.01 => format!("{:.2} ms", seconds * 1000.0),
        seconds if seconds < 1.0 => format!("{:.1} ms", seconds * 1000.0),
        seconds => format!("{seconds:.2} s"),
    }
}

/// Formats aligned columns below a header line. Each row is one line.
pub fn table(head: &[&str], rows: Vec<Vec<String>>) -> String {
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::NOTHING).set_header(head.iter().copied());
    for row in rows {
        table.add_row(row.iter().map(|cell| printable(cell)));
    }
    table.lines().map_to_vec(|line| line.trim_end().to_owned()).join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_have_no_trailing_blanks() {
        let text = table(&["a", "long name"], vec![vec!["1".into(), "2".into()]]);
        assert_eq!(text.lines().count(), 2);
        assert!(text.lines().all(|line| line == line.trim_end()));
    }
}
