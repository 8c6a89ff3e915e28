//! Splits the lines of a table into cells.
//!
//! The crate `csv` accepts any input: a quote that is not closed takes the rest of the file as one cell. So the cells
//! are read here.

use super::{BadRecord, COLUMNS_MAX, Lines, RECORD_BYTES_MAX, ReadError};

/// How the cells of a row are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dialect {
    pub separator: u8,
    pub quoting: bool,
    /// Spaces around a cell are removed, except inside its quotes.
    pub trim: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Cell {
    pub text: Vec<u8>,
    pub is_quoted: bool,
    /// A space followed the separator, and was removed.
    pub was_padded: bool,
    /// The file has another form for null, so an empty text is a string.
    pub is_never_null: bool,
}

impl Cell {
    pub fn is_blank(&self) -> bool {
        self.text.is_empty() || (!self.is_quoted && self.text.trim_ascii().is_empty())
    }
}

/// A row with at least one cell that is not blank.
#[derive(Clone, Debug)]
pub struct Row {
    pub line: u64,
    /// The line after the row.
    pub next_line: u64,
    pub cells: Vec<Cell>,
}

impl Row {
    /// The number of cells without the blank ones at the end.
    pub fn width(&self) -> usize {
        self.cells.iter().rposition(|cell| !cell.is_blank()).map_or(0, |last| last + 1)
    }

    pub fn is_comment(&self) -> bool {
        self.cells.first().is_some_and(|cell| cell.text.starts_with(b"#"))
    }

    /// True for a comment like `# Source`, but not for a key like `#fff`.
    pub fn is_prose(&self) -> bool {
        self.cells.first().is_some_and(|cell| cell.text.starts_with(b"# "))
    }

    pub fn filled(&self) -> impl Iterator<Item = &Cell> {
        self.cells.iter().filter(|cell| !cell.is_blank())
    }
}

/// The position in a cell.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Start,
    Unquoted,
    Quoted,
    /// After a quote in a quoted cell, which ends it unless another follows.
    Quote,
    /// In spaces after the closing quote.
    Closed,
}

pub struct Rows {
    lines: Lines,
    dialect: Dialect,
    /// The number of the last line that was read.
    last_line: u64,
    /// The rows so far that were skipped because all their cells are blank.
    pub blank_rows: u64,
    /// False once the last line was read, if the file ends inside it.
    pub has_line_end: bool,
}

impl Rows {
    pub fn new(lines: Lines, dialect: Dialect) -> Self {
        Self { lines, dialect, last_line: 0, blank_rows: 0, has_line_end: true }
    }

    /// Returns the next row that is not blank. After an error, reading continues with the next line.
    pub fn next_row(&mut self) -> Result<Option<Row>, ReadError> {
        loop {
            let line = self.lines.line();
            let Some(cells) = self.read_cells(line)? else { return Ok(None) };
            let row = Row { line, next_line: self.last_line + 1, cells };
            if row.width() > 0 {
                return Ok(Some(row));
            }
            self.blank_rows += 1;
        }
    }

    /// The cells of a line in which only separators have a meaning, as in most lines.
    fn plain_cells(&self, line: &[u8]) -> Option<Vec<Cell>> {
        let Dialect { separator, quoting, trim } = self.dialect;
        if trim || (quoting && line.contains(&b'"')) {
            return None;
        }
        let cell = |text: &[u8]| Cell { text: text.to_vec(), ..Cell::default() };
        let cells = line.split(|&byte| byte == separator).take(COLUMNS_MAX + 1).map(cell);
        Some(cells.collect::<Vec<_>>()).filter(|cells| cells.len() <= COLUMNS_MAX)
    }

    /// Reads the lines of one row.
    fn read_cells(&mut self, line: u64) -> Result<Option<Vec<Cell>>, ReadError> {
        let (mut cells, mut row_bytes) = (vec![Cell::default()], 0);
        let (mut state, mut text) = (State::Start, Vec::new());
        loop {
            self.last_line = self.lines.line();
            if !self.lines.append(&mut text)? {
                break;
            }
            let end = text.iter().rposition(|byte| !b"\r\n".contains(byte)).map_or(0, |at| at + 1);
            let (mut body, end) = text.split_at(end);
            self.has_line_end = !end.is_empty();
            if state == State::Start {
                // Files that were joined have a mark at the start of each part.
                body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
                if let Some(cells) = self.plain_cells(body) {
                    return Ok(Some(cells));
                }
            }
            for &byte in body {
                state =
                    self.step(state, byte, &mut cells).map_err(|why| ReadError::bad(line, why))?;
            }
            if state != State::Quoted {
                for cell in cells.iter_mut().filter(|cell| self.dialect.trim && !cell.is_quoted) {
                    while cell.text.pop_if(|byte| *byte == b' ').is_some() {}
                }
                return Ok(Some(cells));
            }
            cells.last_mut().expect("a row has a cell").text.extend_from_slice(end);
            row_bytes += text.len();
            if row_bytes > RECORD_BYTES_MAX {
                break;
            }
            text.clear();
        }
        if state == State::Quoted {
            return Err(ReadError::bad(
                line,
                "a quote is not closed; close it, or use --quoting no",
            ));
        }
        Ok(None)
    }

    fn step(&self, state: State, byte: u8, cells: &mut Vec<Cell>) -> Result<State, BadRecord> {
        let last = cells.len() - 1;
        Ok(match (state, byte) {
            (State::Quoted, b'"') => State::Quote,
            (State::Quoted, _) | (State::Quote, b'"') => {
                cells[last].text.push(byte);
                State::Quoted
            }
            _ if byte == self.dialect.separator => {
                if cells.len() == COLUMNS_MAX {
                    return Err(BadRecord::TooWide { whole: "row", parts: "cells" });
                }
                cells.push(Cell::default());
                State::Start
            }
            (State::Start, b' ') if self.dialect.trim => {
                cells[last].was_padded = true;
                State::Start
            }
            (State::Start, b'"') if self.dialect.quoting => {
                cells[last].is_quoted = true;
                State::Quoted
            }
            (State::Start | State::Unquoted, _) => {
                cells[last].text.push(byte);
                State::Unquoted
            }
            (State::Quote | State::Closed, b' ') => State::Closed,
            (State::Quote | State::Closed, _) => {
                return Err(BadRecord::invalid(
                    "text follows the closing quote of a cell; write a quote inside a cell twice, or use --quoting no",
                ));
            }
        })
    }
}
