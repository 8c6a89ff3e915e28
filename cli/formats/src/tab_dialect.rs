//! Decides what quotes and backslashes mean in TSV, which has no standard.
//!
//! `range` and databases write escapes and no quotes. Spreadsheets write quotes and no escapes. Invariant: a sample that
//! is valid in both readings, with different cells, is refused.

use super::rows::{Cell, Row};
use super::{ReadError, tsv};

pub const AMBIGUOUS_BACKSLASH: &str = "a backslash may begin an escape like \\t, or be text as in C:\\temp; \
                                       use --escapes yes or --escapes no";
pub const AMBIGUOUS_QUOTE: &str =
    "a quote may enclose a cell, or be text; use --quoting yes or --quoting no";
/// What PostgreSQL and MySQL write for NULL.
pub const NULL: &[u8] = b"\\N";
/// The line with which a dump of PostgreSQL ends its rows.
pub const END_OF_COPY: &[u8] = b"\\.";

/// What a backslash in a cell means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backslashes {
    /// Those of `range`.
    Escapes,
    /// Those of PostgreSQL's COPY, with [`NULL`].
    Copy,
    Text,
    /// The sample has none. A cell that is valid in both readings is refused.
    Undecided,
}

/// What the backslashes in the cells of a sample show.
#[derive(Default)]
pub struct BackslashEvidence {
    /// The first lines with a valid and with an invalid escape of `range`.
    valid_in: Option<u64>,
    invalid_in: Option<u64>,
    has_null: bool,
    contradicts_copy: bool,
}

impl BackslashEvidence {
    pub fn add(&mut self, line: u64, text: &[u8]) {
        if text == NULL {
            self.has_null = true;
        } else if text.contains(&b'\\') && text != END_OF_COPY {
            let is_valid = tsv::unescape(text).is_ok();
            let first = if is_valid { &mut self.valid_in } else { &mut self.invalid_in };
            first.get_or_insert(line);
            self.contradicts_copy |= tsv::unescape_copy(text).is_err();
        }
    }

    /// The kind of escapes in a file that surely has some.
    pub const fn escapes(&self) -> Backslashes {
        if self.has_null { Backslashes::Copy } else { Backslashes::Escapes }
    }

    /// `may_be_sheet`: the file has a header or quotes, which `range` does not print.
    pub fn choose(&self, may_be_sheet: bool) -> Result<Backslashes, ReadError> {
        match (may_be_sheet, self.valid_in, self.invalid_in) {
            _ if self.has_null && !self.contradicts_copy => Ok(Backslashes::Copy),
            (true, None, None) => Ok(Backslashes::Undecided),
            (true, _, Some(_)) => Ok(Backslashes::Text),
            (true, Some(line), None) => Err(ReadError::bad(line, AMBIGUOUS_BACKSLASH)),
            (false, Some(valid), Some(line)) if valid < line => {
                Err(ReadError::bad(line, format!("invalid escape: {AMBIGUOUS_BACKSLASH}")))
            }
            (false, ..) => Ok(Backslashes::Escapes),
        }
    }
}

/// Whether quotes enclose the cells of a table, from its rows with quoting and without. `None` if no cell shows it.
pub fn quoting_of_table(
    quoted: impl Iterator<Item = Result<Row, ReadError>>,
    literal: impl Iterator<Item = Row>,
) -> Result<Option<bool>, ReadError> {
    let (mut quoted_in, mut is_needed, mut spans_lines, mut is_first) = (None, false, false, true);
    for row in quoted {
        let Ok(row) = row else { return Ok(Some(false)) };
        if row.cells.len() > 1 && std::mem::take(&mut is_first) && is_all_quoted(&row) {
            return Ok(Some(true));
        }
        for cell in row.cells.iter().filter(|cell| cell.is_quoted) {
            quoted_in.get_or_insert(row.line);
            is_needed |= cell.text.iter().any(|byte| b"\t\r\n\"".contains(byte));
        }
        spans_lines |= row.next_line > row.line + 1;
    }
    let Some(line) = quoted_in else { return Ok(None) };
    let mut widths = literal.map(|row| row.cells.len());
    let first = widths.next();
    // With two columns, both halves of a torn row may have two cells.
    let is_whole_either_way = spans_lines && widths.all(|width| Some(width) == first);
    if is_needed && !is_whole_either_way {
        return Ok(Some(true));
    }
    Err(ReadError::bad(line, AMBIGUOUS_QUOTE))
}

/// The same for keys and values without a header. `range` prints quotes as text, so they count only around every cell.
pub fn quoting_of_pairs(
    quoted: impl Iterator<Item = Row>,
    literal: impl Iterator<Item = Row>,
) -> Result<bool, ReadError> {
    let mut split = quoted.filter(|row| row.cells.len() > 1).peekable();
    if split.peek().is_some() && split.all(|row| is_all_quoted(&row)) {
        return Ok(true);
    }
    let mut open_in = None;
    for row in literal {
        if let (Some(line), 1) = (open_in, row.cells.len()) {
            return Err(ReadError::bad(line, AMBIGUOUS_QUOTE));
        }
        open_in = row.cells.iter().any(is_open).then_some(row.line);
    }
    Ok(false)
}

fn is_all_quoted(row: &Row) -> bool {
    row.filled().all(|cell| cell.is_quoted)
}

fn is_open(cell: &Cell) -> bool {
    cell.text.starts_with(b"\"") && cell.text.iter().filter(|&&it| it == b'"').count() % 2 == 1
}

/// True if a cell that was read without quoting may be a quoted one, or its start.
pub fn may_be_quoted(cell: &Cell) -> bool {
    matches!(cell.text[..], [b'"', .., b'"']) || is_open(cell)
}
