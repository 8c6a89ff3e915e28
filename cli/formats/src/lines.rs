//! Reads and counts the lines of a text.
//!
//! Invariants: a carriage return alone ends a line only in a file where most lines end so; no buffer grows beyond
//! [`RECORD_BYTES_MAX`] by more than one read.

use super::input::{self, Charset, Input};
use super::{RECORD_BYTES_MAX, ReadError, SAMPLE_BYTES};
use std::io::{BufRead as _, Cursor, Read};

/// The error for text that is neither UTF-8 nor marked.
pub const NOT_UTF_8: &str = "the text is not UTF-8; save it as UTF-8, or name its encoding for an import, \
                             for example --encoding windows-1252";

pub struct Lines {
    input: Input,
    /// The number of the line that the next byte belongs to.
    line: u64,
    ends_with_return: bool,
    after_return: bool,
}

impl Lines {
    /// Opens a file of any compression and encoding. Also returns the names of these, and of unusual line ends.
    pub fn open(
        input: impl Read + Send + 'static,
        charset: Option<Charset>,
    ) -> Result<(Self, Vec<String>), ReadError> {
        let (input, mut layers) = input::open(input, charset)?;
        let mut lines = Self { input, line: 1, ends_with_return: false, after_return: false };
        lines.ends_with_return = lines.has_lone_returns()?;
        if lines.ends_with_return {
            layers.insert(0, "lines that end with CR".to_owned());
        }
        Ok((lines, layers))
    }

    /// Reads `text` as if it were the rest of this file.
    pub(super) fn replay(&self, text: &[u8]) -> Self {
        Self { input: Input::new(Cursor::new(text.to_vec())), ..*self }
    }

    fn has_lone_returns(&mut self) -> Result<bool, ReadError> {
        // Does not wait for a whole sample from a pipe if the first line is ordinary.
        let head = self.peek(256)?;
        let first_end = head.iter().position(|byte| b"\r\n".contains(byte));
        if first_end.is_some_and(|at| head[at] == b'\n' || head[at..].starts_with(b"\r\n")) {
            return Ok(false);
        }
        let sample = self.peek(SAMPLE_BYTES)?;
        let is_lone = |pair: &&[u8]| pair[0] == b'\r' && !b"\r\n".contains(&pair[1]);
        let lone = sample.windows(2).filter(is_lone).count() + usize::from(sample.ends_with(b"\r"));
        Ok(lone > count_feeds(sample))
    }

    /// Takes carriage returns for text if the file also has line feeds. True if they have ended lines until now, which
    /// the first of the names from [`Self::open`] says.
    pub(super) fn keep_returns_between_feeds(&mut self) -> Result<bool, ReadError> {
        let is_changed = self.ends_with_return && self.peek(SAMPLE_BYTES)?.contains(&b'\n');
        self.ends_with_return &= !is_changed;
        Ok(is_changed)
    }

    /// True if a carriage return alone ends a line.
    pub(super) const fn ends_with_return(&self) -> bool {
        self.ends_with_return
    }

    /// The number of the line that the next byte belongs to, from 1.
    pub(super) const fn line(&self) -> u64 {
        self.line
    }

    /// The next `bytes` bytes, or fewer at the end, without consuming them.
    pub(super) fn peek(&mut self, bytes: usize) -> Result<&[u8], ReadError> {
        if let Err(error) = self.input.fill(bytes) {
            let line = self.line + count_feeds(self.input.buffered(bytes)) as u64;
            return Err(ReadError::of_io(line, error));
        }
        Ok(self.input.buffered(bytes))
    }

    /// Some of the next bytes; none only at the end.
    pub(super) fn chunk(&mut self) -> Result<&[u8], ReadError> {
        let line = self.line;
        self.input.fill_buf().map_err(|error| ReadError::of_io(line, error))
    }

    /// Consumes bytes that [`Self::chunk`] or [`Self::peek`] has returned.
    pub(super) fn consume(&mut self, bytes: usize) {
        if !self.ends_with_return {
            self.line += count_feeds(self.input.buffered(bytes)) as u64;
            return self.input.consume(bytes);
        }
        for &byte in self.input.buffered(bytes) {
            let is_return = byte == b'\r';
            self.line += u64::from(is_return || (byte == b'\n' && !self.after_return));
            self.after_return = is_return;
        }
        self.input.consume(bytes);
    }

    /// Appends the next line to `buffer`, including its end. Returns false at the end of the file.
    pub(super) fn append(&mut self, buffer: &mut Vec<u8>) -> Result<bool, ReadError> {
        let (line, before) = (self.line, buffer.len());
        let other_end = if self.ends_with_return { b'\r' } else { b'\n' };
        loop {
            let chunk = self.chunk()?;
            let end = memchr::memchr2(b'\n', other_end, chunk);
            let taken = end.map_or(chunk.len(), |end| end + 1);
            buffer.extend_from_slice(&chunk[..taken]);
            self.consume(taken);
            if buffer.len() > RECORD_BYTES_MAX {
                return Err(too_long(line));
            }
            if end.is_some() && self.after_return && self.peek(1)? == b"\n" {
                buffer.push(b'\n');
                self.consume(1);
            }
            if end.is_some() || taken == 0 {
                return Ok(buffer.len() > before);
            }
        }
    }

    /// Replaces the content of `buffer` by the next line without its end. Returns false at the end of the file.
    pub(super) fn next_line(&mut self, buffer: &mut Vec<u8>) -> Result<bool, ReadError> {
        buffer.clear();
        let found = self.append(buffer)?;
        if buffer.pop_if(|byte| *byte == b'\n').is_some() || self.ends_with_return {
            buffer.pop_if(|byte| *byte == b'\r');
        }
        Ok(found)
    }

    /// Skips lines, or the rest of the file if it has fewer. Returns their number.
    pub(super) fn skip(&mut self, lines: u64) -> Result<u64, ReadError> {
        let (mut buffer, mut skipped) = (Vec::new(), 0);
        while skipped < lines && self.next_line(&mut buffer)? {
            skipped += 1;
        }
        Ok(skipped)
    }
}

pub fn too_long(line: u64) -> ReadError {
    ReadError::bad(line, format!("the record is longer than {} MiB", RECORD_BYTES_MAX >> 20))
}

fn count_feeds(text: &[u8]) -> usize {
    memchr::memchr_iter(b'\n', text).count()
}
