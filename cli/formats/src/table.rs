//! Reads the records of CSV, and of TSV that is not literal.
//!
//! Invariant: a row that contradicts the layout is refused, never read in another way.

use super::cell::is_among;
use super::inference::{Inference, InferredTypes};
use super::layout::{self, AMBIGUOUS_BACKSLASH, Backslashes, Layout, separator_name};
use super::rows::{Cell, Row, Rows};
use super::{
    BadRecord, Format, Lines, Notes, Parsed, ReadError, ReadOptions, Record, RowCounts, excerpt,
    tsv,
};

/// Without `--infer-types`, numbers are looked for in this many rows.
const ADVICE_ROWS_MAX: u64 = 1000;
/// The first cell of a row with which a spreadsheet sums up the others.
const TOTALS: [&str; 5] = ["total", "totals", "subtotal", "grand total", "sum"];

pub struct Table {
    rows: Rows,
    layout: Layout,
    options: ReadOptions,
    rows_read: u64,
    inference: Inference,
}

impl Table {
    pub fn open(
        mut lines: Lines,
        format: Option<Format>,
        options: &ReadOptions,
        counts: &mut RowCounts,
    ) -> Result<Self, ReadError> {
        let first_line = lines.line();
        let layout = layout::detect(&mut lines, format, options)?;
        counts.title_lines = layout.header_line.unwrap_or(layout.data_line) - first_line;
        counts.header_rows = u64::from(layout.header_line.is_some());
        counts.header = layout.columns.shown_header();
        lines.skip(layout.data_line - lines.line())?;
        let rows = Rows::new(lines, layout.dialect);
        let inference = Inference::new(&layout.columns);
        Ok(Self { rows, layout, options: options.clone(), rows_read: 0, inference })
    }

    pub fn form(&self) -> String {
        let Layout { dialect, backslashes, columns, header_line, .. } = &self.layout;
        let mut parts = vec![match dialect.separator {
            b'\t' => "TSV".to_owned(),
            other => format!("CSV with the separator {}", separator_name(other)),
        }];
        parts.push(match header_line {
            None => "no header".to_owned(),
            Some(1) => "a header".to_owned(),
            Some(line) => format!("a header in line {line} (the lines above are skipped)"),
        });
        let traits = [
            (dialect.quoting && dialect.separator == b'\t', "quoted cells"),
            (dialect.trim, "spaces around cells removed"),
            (*backslashes == Backslashes::Escapes, "backslash escapes"),
        ];
        parts.extend(traits.into_iter().filter(|it| it.0).map(|it| it.1.to_owned()));
        parts.push(columns.form());
        parts.join(", ")
    }

    pub fn doubts(&self) -> &[String] {
        &self.layout.doubts
    }

    /// The types that fit the rows so far.
    pub fn inferred_types(&self) -> Result<InferredTypes, ReadError> {
        self.inference.choose(&self.layout.columns, self.layout.dialect.separator)
    }

    pub fn advice(&self) -> Option<String> {
        self.inference.advice(&self.layout.columns)
    }

    pub fn next_record(&mut self, notes: &mut Notes, counts: &mut RowCounts) -> Parsed {
        let row = self.rows.next_row()?;
        counts.empty_rows = self.rows.blank_rows;
        let Some(row) = row else { return Ok(None) };
        self.rows_read += 1;
        if self.options.infer_types || self.rows_read <= ADVICE_ROWS_MAX {
            self.inference.add(&row, &self.layout.columns);
        }
        self.add_notes(&row, notes);
        let (line, cells, width) = (row.line, row.cells.len(), row.width());
        let record = self.record(row).map_err(|why| ReadError::bad(line, why))?;
        let columns = &self.layout.columns;
        let name = |at: usize| excerpt(columns.name(at).as_bytes());
        if self.options.stores_rows() && cells < columns.width() {
            counts.short_rows += 1;
            notes.add_described(line, "short row", || {
                format!("the row ends before `{}`, and its missing cells are null", name(cells))
            });
        }
        if width > columns.width() {
            notes.add_described(line, "long row", || {
                format!(
                    "a cell has no name in the header, and is stored as `{}`; does a value contain the separator?",
                    name(width - 1)
                )
            });
        }
        Ok(Some((line, record)))
    }

    fn record(&self, mut row: Row) -> Result<Record, BadRecord> {
        let Layout { dialect, backslashes, columns, .. } = &self.layout;
        if self.options.header.is_none() && columns.repeats_header(&row) {
            return Err(BadRecord::invalid(
                "the header is repeated; remove it, or use --header yes if this is a record",
            ));
        }
        if row.is_comment() && row.cells.len() == 1 && columns.width() > 1 {
            return Err(BadRecord::invalid(
                "this looks like a comment; only those above a header are skipped",
            ));
        }
        if row.cells.len() == 1 && !self.options.stores_rows() {
            return Err(BadRecord::MissingSeparator(separator_name(dialect.separator)));
        }
        for (_, cell) in row.cells.iter_mut().enumerate().filter(|(at, _)| columns.is_used(*at)) {
            if layout::needs_utf_8(&self.options) {
                std::str::from_utf8(&cell.text)?;
            }
            if *backslashes == Backslashes::Text || !cell.text.contains(&b'\\') {
                continue;
            }
            match (backslashes, tsv::unescape(&cell.text)) {
                (Backslashes::Escapes, Ok(bytes)) => cell.text = bytes.into(),
                (Backslashes::Escapes, Err(why)) => {
                    return Err(BadRecord::Invalid(format!("{why}, or --escapes no")));
                }
                (_, Ok(_)) => return Err(BadRecord::invalid(AMBIGUOUS_BACKSLASH)),
                (_, Err(_)) => {}
            }
        }
        columns.record(&row, self.rows_read)
    }

    /// Notes what is stored as it is written, but may not be meant so.
    fn add_notes(&self, row: &Row, notes: &mut Notes) {
        let (options, Layout { dialect, columns, header_line, .. }) = (&self.options, &self.layout);
        let is_detected = options.header.is_none() && options.skip_lines.is_none();
        if self.rows_read == 1 && is_detected && header_line.is_none() && row.width() == 1 {
            notes.add(row.line, "a key with an empty value; if it is a title, use --skip-lines");
        }
        if row.is_prose() && !columns.is_exported() {
            notes.add(
                row.line,
                "a row that begins with `# ` is imported; remove it if it is a comment",
            );
        }
        let label = row.filled().next().filter(|_| options.stores_rows());
        if label.is_some_and(|cell| is_among(String::from_utf8_lossy(&cell.text).trim(), &TOTALS)) {
            notes.add(
                row.line,
                "a row of totals is imported, and counts in sums; remove it if it is no record",
            );
        }
        let has = |is_odd: fn(&Cell) -> bool| {
            row.cells.iter().enumerate().any(|(at, cell)| columns.is_used(at) && is_odd(cell))
        };
        let is_padded = |cell: &Cell| {
            !cell.is_quoted && (cell.text.starts_with(b" ") || cell.text.ends_with(b" "))
        };
        if options.trim.is_none() && !columns.is_exported() && has(is_padded) {
            notes.add(row.line, "spaces around a cell are kept; --trim yes removes them");
        }
        let is_enclosed = |cell: &Cell| matches!(cell.text[..], [b'"', .., b'"']);
        if options.quoting.is_none() && !dialect.quoting && has(is_enclosed) {
            notes.add(row.line, "quotes around a cell are kept; --quoting yes removes them");
        }
    }
}
