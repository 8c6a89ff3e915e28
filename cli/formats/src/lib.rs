//! The file formats of `import` and `export`: bytes in, records out, and the reverse.
//!
//! Invariants: the form of a file is decided before its first record is returned; a row becomes a record, is in
//! [`RowCounts`], or is refused with the number of its line; memory depends on the longest record, not on the file;
//! messages quote input only through `excerpt`.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests use the real machine"))]

mod amount;
mod bad_record;
mod cell;
mod choice;
mod columns;
mod consul;
mod counts;
mod deb822;
mod evidence;
mod extra_rows;
mod formula;
mod header;
mod inference;
mod input;
mod json;
mod key;
mod layout;
mod lines;
mod lists;
mod names;
mod object;
mod options;
mod own_export;
mod rows;
mod sheet;
mod spellings;
mod stores;
mod tab_dialect;
mod table;
#[cfg(test)]
mod tests;
mod text;
mod tsv;
mod write;

pub use bad_record::BadRecord;
pub use cell::ColumnType;
pub use choice::choice;
pub use counts::RowCounts;
pub use input::Charset;
pub use json::Objects;
pub use key::{of_row_number, row_number};
pub use lines::Lines;
pub use lists::MapToVec;
pub use object::Object;
pub use options::{Compression, ExtraRows, Format, Inferred, ReadOptions, yes_or_no};
pub use sheet::{SheetFormat, SheetRow};
pub use text::{escape, escape_except, excerpt, printable};
pub use write::{WriteError, Writer};

use bytes::Bytes;
use rangedb_types::limits;
use std::io::{self, ErrorKind, Read};
use std::time::Duration;

/// The form of a file is detected from this many bytes.
const SAMPLE_BYTES: usize = 1 << 20;
/// Maximum length of a line, row or object: a value of the maximum size as JSON, with all its bytes escaped.
const RECORD_BYTES_MAX: usize = 64 << 20;
/// Maximum number of cells in a row, and of members in an object. Spreadsheets have the same limit.
const COLUMNS_MAX: usize = 16_384;

/// A key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub key: Bytes,
    pub value: Bytes,
    /// The key expires this long after it was imported.
    pub ttl: Option<Duration>,
}

impl Record {
    /// The memory that it takes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.key.len() + self.value.len()
    }
}

/// Why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file as a whole is ambiguous or of an unknown kind, or the options do not fit it.
    #[error("{0}")]
    Form(String),
    #[error("line {line}: {why}")]
    Bad { line: u64, why: String },
    #[error("line {line}: cannot read: {source}")]
    Io { line: u64, source: io::Error },
}

impl ReadError {
    fn bad(line: u64, why: impl ToString) -> Self {
        Self::Bad { line, why: why.to_string() }
    }

    /// Decoders report damaged input as errors of reading.
    fn of_io(line: u64, source: io::Error) -> Self {
        match source.kind() {
            ErrorKind::InvalidData => Self::bad(line, source),
            _ => Self::Io { line, source },
        }
    }
}

/// Detects the form of `input` as far as `options` leave it open, and returns its records.
///
/// ```
/// use rangedb_cli_formats::{ReadOptions, read};
///
/// let mut records = read(&b"Value;Key\r\nAda;user/1\r\n"[..], &ReadOptions::default()).unwrap();
/// assert_eq!(records.next().unwrap().unwrap().key, "user/1");
/// ```
pub fn read(
    input: impl Read + Send + 'static,
    options: &ReadOptions,
) -> Result<Records, ReadError> {
    let (mut lines, mut layers) = Lines::open(input, options.encoding)?;
    if options.is_literal_tsv() && lines.keep_returns_between_feeds()? {
        layers.remove(0);
    }
    let skipped_lines = lines.skip(options.skip_lines.unwrap_or(0))?;
    let mut counts = RowCounts { skipped_lines, ..RowCounts::default() };
    let format = choose_format(&mut lines, options)?;
    let mut options = options.clone();
    own_export::adjust(&mut lines, format, &mut options)?;
    let options = &options;
    options.check(format)?;
    let parser = match format {
        Some(Format::Deb822) if options.row_as_json => Parser::Deb822AsJson(lines),
        Some(Format::Deb822) => Parser::Deb822(lines),
        Some(Format::Tsv) if options.is_literal_tsv() => Parser::Tsv(lines),
        None | Some(Format::Tsv | Format::Csv) => {
            Parser::Table(Box::new(table::Table::open(lines, format, options, &mut counts)?))
        }
        Some(json) => Parser::Json(Box::new(stores::JsonRecords::new(lines, json, options)?)),
    };
    let prefix = options.prefix.clone().unwrap_or_default().into_encoded_bytes();
    let kind = RecordKind::default();
    let mut records = Records { parser, layers, prefix, first: None, ended: false, kind, counts };
    // The first object of a JSON file shows which program wrote it.
    records.first = records.next().transpose()?;
    records.kind = records.parser.kind(options);
    Ok(records)
}

/// Reads a whole table, for [`ReadOptions::inferred`].
pub fn infer_types(
    input: impl Read + Send + 'static,
    options: &ReadOptions,
) -> Result<Option<Inferred>, ReadError> {
    let mut records = read(input, options)?;
    records.try_for_each(|record| record.map(drop))?;
    records.inferred()
}

/// The format by the options, the name and the content. `None` is a table of an unknown kind.
fn choose_format(lines: &mut Lines, options: &ReadOptions) -> Result<Option<Format>, ReadError> {
    if options.format.is_some() {
        return Ok(options.format);
    }
    let named = options.name.as_deref().and_then(Format::of_path);
    let text = lines.peek(SAMPLE_BYTES)?.trim_ascii_start();
    let first_line = text.split(|byte| b"\r\n".contains(byte)).next().unwrap_or_default();
    let has_tab = first_line.trim_ascii_start().contains(&b'\t');
    if first_line.starts_with(b"```") && !has_tab {
        let why = "the file begins with a Markdown code fence (```); remove both fences";
        return Err(ReadError::Form(why.to_owned()));
    }
    let is_table = matches!(named, None | Some(Format::Csv | Format::Tsv));
    if !is_table || has_tab || options.describes_table() {
        return Ok(named);
    }
    let second = text.get(1..).unwrap_or_default().trim_ascii_start().first();
    Ok(match (text.first(), second) {
        (Some(b'{'), Some(b'"' | b'}')) | (Some(b'['), Some(b'{' | b']')) => Some(Format::Json),
        _ if named.is_none() && text.starts_with(b"Package: ") => Some(Format::Deb822),
        _ => named,
    })
}

enum Parser {
    Deb822(Lines),
    Deb822AsJson(Lines),
    Json(Box<stores::JsonRecords>),
    Table(Box<table::Table>),
    Tsv(Lines),
}

impl Parser {
    fn kind(&self, options: &ReadOptions) -> RecordKind {
        let selected = RecordKind {
            are_rows: options.stores_rows() || options.key_row_number,
            are_numbered: options.key_row_number,
            have_chosen_keys: !options.key_columns.is_empty(),
            ..RecordKind::default()
        };
        let is_dump = !options.selects_columns();
        match self {
            Self::Deb822(_) | Self::Deb822AsJson(_) | Self::Tsv(_) => RecordKind::default(),
            Self::Json(json) => {
                RecordKind { are_foreign: json.is_foreign(), state_expiry: is_dump, ..selected }
            }
            Self::Table(table) => RecordKind {
                are_numbered: selected.are_rows && table.columns().is_numbered(),
                state_expiry: is_dump && table.columns().has_ttl(),
                ..selected
            },
        }
    }
}

/// What the records of a file are.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecordKind {
    /// The rows of a table, rather than keys with their values.
    pub are_rows: bool,
    /// The keys are the numbers of the rows.
    pub are_numbered: bool,
    /// The user has chosen the columns of the keys.
    pub have_chosen_keys: bool,
    /// They are from etcd or Consul, so the last one may show that the file cannot be imported.
    pub are_foreign: bool,
    /// The format can express expiry, so a record without a time to live is a permanent key.
    pub state_expiry: bool,
}

/// The records of a file, in order. They end after the first error.
pub struct Records {
    parser: Parser,
    /// The compression, encoding and line ends, if they are worth mentioning.
    layers: Vec<String>,
    prefix: Vec<u8>,
    first: Option<Record>,
    ended: bool,
    kind: RecordKind,
    counts: RowCounts,
}

impl Records {
    /// The form in which the file is read, for people.
    pub fn form(&self) -> String {
        let format = match &self.parser {
            Parser::Deb822(_) => "a Debian package index".to_owned(),
            Parser::Deb822AsJson(_) => "a Debian package index with JSON values".to_owned(),
            Parser::Json(json) => json.form(),
            Parser::Table(table) => table.form(),
            Parser::Tsv(_) => "literal TSV".to_owned(),
        };
        [&[format][..], &self.layers[..]].concat().join(", ")
    }

    pub const fn kind(&self) -> RecordKind {
        self.kind
    }

    /// The rows so far that did not become complete records.
    pub const fn counts(&self) -> &RowCounts {
        &self.counts
    }

    /// True if this is a first pass, whose cells are not typed yet.
    pub fn infers_types(&self) -> bool {
        matches!(&self.parser, Parser::Table(table) if table.infers_types())
    }

    /// What the rows so far have shown, for [`ReadOptions::inferred`]. `None` if a second pass needs nothing of it.
    pub fn inferred(&self) -> Result<Option<Inferred>, ReadError> {
        match &self.parser {
            Parser::Table(table) => table.inferred(),
            _ => Ok(None),
        }
    }

    fn parse(&mut self) -> Result<Option<Record>, ReadError> {
        let parsed = match &mut self.parser {
            Parser::Deb822(lines) => deb822::next(lines)?,
            Parser::Deb822AsJson(lines) => deb822::next_as_json(lines)?,
            Parser::Json(json) => json.next_record()?,
            Parser::Table(table) => table.next_record(&mut self.counts)?,
            Parser::Tsv(lines) => tsv::next(lines, &mut self.counts)?,
        };
        let Some((line, mut record)) = parsed else { return Ok(None) };
        // An empty key is refused also with a prefix.
        if !self.prefix.is_empty() && !record.key.is_empty() {
            record.key = [&self.prefix[..], &record.key[..]].concat().into();
        }
        // Checked here, so that the error contains the line number.
        limits::check_key(&record.key)
            .and_then(|()| limits::check_value(&record.value))
            .map_err(|error| ReadError::bad(line, error))?;
        Ok(Some(record))
    }
}

impl Iterator for Records {
    type Item = Result<Record, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(first) = self.first.take() {
            return Some(Ok(first));
        }
        if self.ended {
            return None;
        }
        let next = self.parse().transpose();
        self.ended = !matches!(next, Some(Ok(_)));
        next
    }
}

/// The next record of a parser with the number of its first line, or `None` at the end of the file.
type Parsed = Result<Option<(u64, Record)>, ReadError>;
