//! Reads the lines of a script.
//!
//! Invariant: a line of UTF-8 is passed on as soon as it is complete, so a program can write a line and wait for its
//! output. That is why the reader of imports, which looks ahead, is not used.

use super::query_lines::{Completeness, QueryLines};
use crate::support::exit::Failure;
use crate::support::user_file;
use rangedb_service::grpc::text_file;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::mpsc;

/// Enough for the largest value with every byte as an escape.
const LINE_BYTES_MAX: usize = 40 << 20;
/// UTF-16 is decoded as a whole.
const UTF_16_BYTES_MAX: usize = 64 << 20;
const BYTE_ORDER_MARK: char = '\u{feff}';
/// How long a whole query without a semicolon waits for a further clause from a pipe, whose writer may be waiting for
/// the result.
const CLAUSE_TIMEOUT: Duration = Duration::from_millis(50);

pub struct ScriptLines {
    receiver: mpsc::Receiver<Result<String, Failure>>,
    /// The line after a query, which has shown that the query has ended.
    ahead: Option<Result<String, Failure>>,
    is_file: bool,
    /// The number of lines that were returned.
    pub count: u64,
}

impl ScriptLines {
    /// `None` is stdin, which then is empty for the commands, so that none of them takes lines of the script.
    pub fn open(path: Option<PathBuf>) -> Result<Self, Failure> {
        let is_file = path.as_deref().unwrap_or(Path::new("/dev/stdin")).is_file();
        let input: Box<dyn Read + Send> = match path {
            Some(path) => user_file::open(&path)?,
            None => {
                let script = File::from(io::stdin().as_fd().try_clone_to_owned()?);
                let empty = File::open("/dev/null")?;
                nix::unistd::dup2_stdin(empty).map_err(io::Error::from)?;
                Box::new(user_file::StdinReader::new(script))
            }
        };
        let (sender, receiver) = mpsc::channel(1);
        // A blocked read cannot be cancelled, so the thread is not joined. It ends with the input or the receiver.
        rangedb_host::spawn_thread("script", move || {
            if let Err(failure) = read_lines(input, |line| sender.blocking_send(Ok(line)).is_ok()) {
                // The script may have ended already.
                let _ = sender.blocking_send(Err(failure));
            }
        })?;
        Ok(Self { receiver, ahead: None, is_file, count: 0 })
    }

    /// The next line, or all lines of a query. `None` at the end. `root` has the commands.
    pub async fn next(&mut self, root: &clap::Command) -> Result<Option<String>, Failure> {
        let next = match self.ahead.take() {
            None => self.receiver.recv().await,
            ahead => ahead,
        };
        let Some(line) = next.transpose()? else { return Ok(None) };
        self.count += 1;
        let Some(mut query) = QueryLines::begin(&line) else { return Ok(Some(line)) };
        while query.completeness != Completeness::Ended {
            let is_whole = query.completeness == Completeness::Whole;
            let next = match is_whole && !self.is_file {
                true => {
                    tokio::time::timeout(CLAUSE_TIMEOUT, self.receiver.recv()).await.unwrap_or(None)
                }
                false => self.receiver.recv().await,
            };
            match next {
                Some(Ok(line)) if query.offer(root, &line) => self.count += 1,
                Some(Err(failure)) if !is_whole => return Err(failure),
                ahead => {
                    self.ahead = ahead;
                    break;
                }
            }
        }
        Ok(Some(query.text))
    }
}

/// Passes on each line without its end, until `take` returns false.
fn read_lines(
    input: impl Read + 'static,
    mut take: impl FnMut(String) -> bool,
) -> Result<(), Failure> {
    let mut input = as_utf_8(BufReader::new(input))?;
    loop {
        let mut line = Vec::new();
        let limited = &mut input.by_ref().take(LINE_BYTES_MAX as u64 + 1);
        match limited.read_until(b'\n', &mut line).map_err(unreadable)? {
            0 => return Ok(()),
            1..=LINE_BYTES_MAX => {}
            _ => {
                return Err(Failure::usage(format!(
                    "a line has at most {} MiB",
                    LINE_BYTES_MAX >> 20
                )));
            }
        }
        let mut line =
            String::from_utf8(line).ok().filter(|it| !it.contains('\0')).ok_or_else(|| {
                Failure::usage(
                    r#"the text is not UTF-8; save it as UTF-8, and write other bytes like "\xff""#,
                )
            })?;
        // Scripts that were joined have a mark at the start of each part.
        line.drain(..line.len() - line.trim_start_matches(BYTE_ORDER_MARK).len());
        line.truncate(line.trim_end_matches(['\n', '\r']).len());
        if line.contains('\r') {
            return Err(Failure::usage(
                r#"the line contains a carriage return; end lines with LF or CRLF, and write "\r" in values"#,
            ));
        }
        if !take(line) {
            return Ok(());
        }
    }
}

fn as_utf_8(mut input: impl BufRead + 'static) -> Result<Box<dyn BufRead>, Failure> {
    let head = input.fill_buf().map_err(unreadable)?;
    if !text_file::begins_as_utf_16(head) {
        return Ok(Box::new(input));
    }
    let mut bytes = Vec::new();
    input.take(UTF_16_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() > UTF_16_BYTES_MAX {
        let most = UTF_16_BYTES_MAX >> 20;
        return Err(Failure::usage(format!(
            "a script in UTF-16 has at most {most} MiB; save it as UTF-8"
        )));
    }
    Ok(Box::new(Cursor::new(text_file::decode(&bytes).map_err(unreadable)?)))
}

fn unreadable(error: io::Error) -> Failure {
    Failure::usage(format!("cannot read the script: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(bytes: Vec<u8>) -> Result<Vec<String>, Failure> {
        let mut lines = Vec::new();
        read_lines(Cursor::new(bytes), |line| {
            lines.push(line);
            true
        })?;
        Ok(lines)
    }

    #[test]
    fn a_script_is_the_same_in_every_encoding() {
        let text = "\u{feff}PUT k é\r\n\r\nGET k";
        let little = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [b"PUT k \xc3\xa9\n\nGET k\n".to_vec(), text.into(), little, big] {
            assert_eq!(lines(bytes).unwrap(), ["PUT k é", "", "GET k"]);
        }
    }

    #[test]
    fn other_encodings_and_line_ends_are_refused_with_the_cause() {
        for bytes in [&b"PUT k \xe9\n"[..], b"G\0E\0T\0 \0k\0"] {
            assert!(lines(bytes.to_vec()).unwrap_err().message.contains("UTF-8"));
        }
        assert!(
            lines(b"PUT k 1\rPUT l 2\r".to_vec()).unwrap_err().message.contains("carriage return")
        );
    }
}
