//! Finds the objects of a JSON file without holding more than one of them.
//!
//! They may be on lines, in an array, or in the array `kvs` of a response of etcd.

use super::lines::too_long;
use super::object::Extent;
use super::{Lines, Object, RECORD_BYTES_MAX, ReadError, excerpt};
use serde::de::IgnoredAny;

/// The members of a range response of etcd, as they are written.
const RESPONSE_MEMBERS: [&[u8]; 4] = [b"\"header\"", b"\"kvs\"", b"\"more\"", b"\"count\""];

/// What encloses the next byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Enclosure {
    Top,
    Array,
    Response,
    ArrayInResponse,
}

pub struct Objects {
    lines: Lines,
    place: Enclosure,
    /// No comma precedes the next item.
    is_first: bool,
    accepts_responses: bool,
    pub(super) saw_array: bool,
    pub(super) saw_response: bool,
    /// The line in which the last response says that a limit has cut it off.
    pub(super) cut_off_in: Option<u64>,
    buffer: Vec<u8>,
}

impl Objects {
    pub const fn new(lines: Lines, accepts_responses: bool) -> Self {
        Self {
            lines,
            place: Enclosure::Top,
            is_first: true,
            accepts_responses,
            saw_array: false,
            saw_response: false,
            cut_off_in: None,
            buffer: Vec::new(),
        }
    }

    /// Returns the next object, or `None` at the end of the file.
    pub fn next_object(&mut self) -> Result<Option<Object>, ReadError> {
        loop {
            match (self.place, self.skip_blanks()?) {
                (Enclosure::Top, None) => return Ok(None),
                (_, None) => return Err(self.unexpected("more JSON")),
                (Enclosure::Top, Some(b'[')) => {
                    self.saw_array = true;
                    self.pass_bracket(Enclosure::Array, true);
                }
                (Enclosure::Top, Some(_)) => {
                    if !self.begins_response()? {
                        return self.object().map(Some);
                    }
                    (self.saw_response, self.cut_off_in) = (true, None);
                    self.pass_bracket(Enclosure::Response, true);
                }
                (Enclosure::Array, Some(b']')) | (Enclosure::Response, Some(b'}')) => {
                    self.pass_bracket(Enclosure::Top, false);
                }
                (Enclosure::ArrayInResponse, Some(b']')) => {
                    self.pass_bracket(Enclosure::Response, false)
                }
                (place, Some(_)) => {
                    if !std::mem::take(&mut self.is_first) {
                        self.expect(b',', "a comma")?;
                    }
                    if place != Enclosure::Response {
                        return self.object().map(Some);
                    }
                    self.member_of_response()?;
                }
            }
        }
    }

    fn pass_bracket(&mut self, place: Enclosure, is_first: bool) {
        self.lines.consume(1);
        (self.place, self.is_first) = (place, is_first);
    }

    fn begins_response(&mut self) -> Result<bool, ReadError> {
        if !self.accepts_responses {
            return Ok(false);
        }
        let inside = self.lines.peek(64)?.strip_prefix(b"{").unwrap_or_default().trim_ascii_start();
        self.accepts_responses = RESPONSE_MEMBERS.iter().any(|name| inside.starts_with(name));
        Ok(self.accepts_responses)
    }

    fn member_of_response(&mut self) -> Result<(), ReadError> {
        self.skip_blanks()?;
        let next = self.lines.peek(8)?;
        let Some(name) = RESPONSE_MEMBERS.into_iter().find(|name| next.starts_with(name)) else {
            return Err(self.unexpected("header, kvs, more or count, as in a response of etcd"));
        };
        self.lines.consume(name.len());
        self.expect(b':', "a colon")?;
        let (next, line) = (self.skip_blanks()?, self.lines.line());
        if name == b"\"kvs\"" && next != Some(b'n') {
            self.expect(b'[', "an array")?;
            (self.place, self.is_first) = (Enclosure::ArrayInResponse, true);
            return Ok(());
        }
        self.read_value()?;
        if serde_json::from_slice::<IgnoredAny>(&self.buffer).is_err() {
            return Err(ReadError::bad(line, format!("invalid JSON: `{}`", excerpt(&self.buffer))));
        }
        if name == b"\"more\"" && self.buffer == b"true" {
            self.cut_off_in = Some(line);
        }
        Ok(())
    }

    fn object(&mut self) -> Result<Object, ReadError> {
        match self.skip_blanks()? {
            Some(b'{') => {}
            Some(b']') => return Err(self.unexpected("a JSON object after the comma")),
            _ => return Err(self.unexpected("a JSON object")),
        }
        let line = self.lines.line();
        self.read_value()?;
        // A line that lacks its closing brace is the likelier cause, and gives another error before the end.
        if self.buffer.len() > RECORD_BYTES_MAX
            && serde_json::from_slice::<IgnoredAny>(&self.buffer).is_err_and(|it| it.is_eof())
        {
            return Err(too_long(line));
        }
        Object::parse(line, &self.buffer)
    }

    /// Reads one value into the buffer. Stops early at the end of the file and beyond the limit.
    fn read_value(&mut self) -> Result<(), ReadError> {
        self.buffer.clear();
        let mut extent = Extent::default();
        while self.buffer.len() <= RECORD_BYTES_MAX {
            let chunk = self.lines.chunk()?;
            let end = extent.end_in(chunk);
            let taken = end.unwrap_or(chunk.len());
            self.buffer.extend_from_slice(&chunk[..taken]);
            self.lines.consume(taken);
            if end.is_some() || taken == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Returns the next byte that is not white space, without consuming it.
    fn skip_blanks(&mut self) -> Result<Option<u8>, ReadError> {
        loop {
            let chunk = self.lines.chunk()?;
            let rest = chunk.trim_ascii_start();
            let (blanks, next) = (chunk.len() - rest.len(), rest.first().copied());
            self.lines.consume(blanks);
            if next.is_some() || blanks == 0 {
                return Ok(next);
            }
        }
    }

    fn expect(&mut self, byte: u8, name: &str) -> Result<(), ReadError> {
        if self.skip_blanks()? != Some(byte) {
            return Err(self.unexpected(name));
        }
        self.lines.consume(1);
        Ok(())
    }

    fn unexpected(&mut self, expected: &str) -> ReadError {
        let line = self.lines.line();
        let why = match self.lines.peek(64) {
            Ok([]) => format!("expected {expected}, but the file ends; it is incomplete"),
            Ok([b'/' | b'#', ..]) => format!("expected {expected}, found a comment; JSON has none"),
            Ok(next) => {
                let next = next.split(|byte| b"\r\n".contains(byte)).next().unwrap_or_default();
                format!("expected {expected}, found `{}`", excerpt(next))
            }
            Err(error) => return error,
        };
        ReadError::bad(line, why)
    }
}
