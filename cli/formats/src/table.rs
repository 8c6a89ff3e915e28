//! Reads the records of CSV, and of TSV that is not literal.
//!
//! Invariant: a row that contradicts the layout is refused, never read in another way.

use super::columns::Columns;
use super::extra_rows::{self, Label};
use super::inference::Inference;
use super::layout::{self, Layout, separator_name};
use super::options::{ExtraRows, Inferred};
use super::rows::{Cell, Row, Rows};
use super::tab_dialect::{
    AMBIGUOUS_BACKSLASH, AMBIGUOUS_QUOTE, Backslashes, END_OF_COPY, NULL, may_be_quoted,
};
use super::{BadRecord, Format, Lines, Parsed, ReadError, ReadOptions, Record, RowCounts, tsv};

pub struct Table {
    rows: Rows,
    layout: Layout,
    options: ReadOptions,
    records: u64,
    /// The line after the last row.
    next_line: u64,
    /// True if the last row was skipped as totals.
    follows_totals: bool,
    /// The fewest cells of a row so far.
    cells_min: usize,
    /// Only in the first pass over rows that become JSON.
    inference: Option<Inference>,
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
        counts.extra_rows = u64::from(layout.has_units);
        counts.header = layout.columns.shown_header();
        lines.skip(layout.data_line - lines.line())?;
        let infers = options.stores_rows() && options.inferred.is_none();
        Ok(Self {
            rows: Rows::new(lines, layout.dialect),
            options: options.clone(),
            records: 0,
            next_line: layout.data_line,
            follows_totals: false,
            cells_min: layout.columns.width(),
            inference: infers.then(|| Inference::new(&layout.columns)),
            layout,
        })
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
            (*backslashes == Backslashes::Copy, "the escapes of COPY"),
        ];
        parts.extend(traits.into_iter().filter(|it| it.0).map(|it| it.1.to_owned()));
        parts.push(columns.form());
        parts.join(", ")
    }

    pub const fn columns(&self) -> &Columns {
        &self.layout.columns
    }

    pub const fn infers_types(&self) -> bool {
        self.inference.is_some()
    }

    /// What the rows so far have shown. `None` unless this is a first pass.
    pub fn inferred(&self) -> Result<Option<Inferred>, ReadError> {
        let Layout { columns, dialect, .. } = &self.layout;
        self.inference.as_ref().map(|it| it.choose(columns, dialect.separator)).transpose()
    }

    pub fn next_record(&mut self, counts: &mut RowCounts) -> Parsed {
        loop {
            let row = self.rows.next_row()?;
            counts.empty_rows = self.rows.blank_rows;
            let Some(row) = row else { return Ok(None) };
            let (line, is_short) = (row.line, row.cells.len() < self.layout.columns.width());
            match self.record(row).map_err(|why| ReadError::bad(line, why))? {
                Some(record) => {
                    counts.short_rows += u64::from(is_short && self.options.stores_rows());
                    return Ok(Some((line, record)));
                }
                None => counts.extra_rows += 1,
            }
        }
    }

    /// `None` for a row that is no record.
    fn record(&mut self, mut row: Row) -> Result<Option<Record>, BadRecord> {
        let is_set_off = std::mem::replace(&mut self.next_line, row.next_line) < row.line;
        if self.is_comment(&row, is_set_off)? {
            return Ok(None);
        }
        self.check_form(&row)?;
        let columns = &self.layout.columns;
        for (_, cell) in row.cells.iter_mut().enumerate().filter(|(at, _)| columns.is_used(*at)) {
            self.decode(cell)?;
        }
        columns.restore(&mut row)?;
        self.follows_totals = self.options.stores_rows() && self.is_totals(&row)?;
        if self.follows_totals {
            return Ok(None);
        }
        if let Some(inference) = &mut self.inference {
            inference.add(&row);
        }
        self.records += 1;
        self.layout.columns.record(&row, self.options.rows_before + self.records).map(Some)
    }

    fn is_comment(&self, row: &Row, is_set_off: bool) -> Result<bool, BadRecord> {
        let Layout { dialect, columns, .. } = &self.layout;
        let is_tsv = dialect.separator == b'\t';
        if is_tsv && row.cells.len() == 1 && row.cells[0].text == END_OF_COPY {
            return Ok(true);
        }
        // The keys that `range` and `export` write may begin with anything.
        let has_any_keys = columns.is_exported() || (is_tsv && !self.options.selects_columns());
        let is_comment =
            !has_any_keys && columns.width() > 1 && extra_rows::is_comment(row, is_set_off);
        if is_comment { self.is_skipped("a comment") } else { Ok(false) }
    }

    fn is_totals(&mut self, row: &Row) -> Result<bool, BadRecord> {
        let label = extra_rows::label_of(row);
        if label == Label::Record || self.options.extra_rows == Some(ExtraRows::Keep) {
            return Ok(false);
        }
        if label == Label::Statistic {
            return Ok(self.follows_totals && self.is_skipped("a part of the totals")?);
        }
        let has_sums = match (&mut self.inference, &self.options.inferred) {
            (Some(inference), _) => {
                inference.add_if_totals(row, if label == Label::Totals { 1 } else { 2 })
            }
            (None, found) => {
                found.as_ref().is_some_and(|it| it.total_lines.binary_search(&row.line).is_ok())
            }
        };
        if label == Label::Missing {
            return Ok(has_sums && self.is_skipped("totals without a label")?);
        }
        if has_sums || label == Label::MaybeTotals {
            return Ok(has_sums);
        }
        self.is_skipped("totals, but its numbers are not the sums of the rows above")
    }

    /// Lets the user decide about a row that may be no record.
    fn is_skipped(&self, what: &str) -> Result<bool, BadRecord> {
        let choice = self.options.extra_rows.ok_or_else(|| {
            BadRecord::Invalid(format!(
                "the row looks like {what}; give --extra-rows skip, or --extra-rows keep if it is a record"
            ))
        })?;
        Ok(choice == ExtraRows::Skip)
    }

    fn check_form(&mut self, row: &Row) -> Result<(), BadRecord> {
        let Layout { dialect, columns, is_quoting_undecided, .. } = &self.layout;
        if self.options.header.is_none() && columns.repeats_header(row) {
            return Err(BadRecord::invalid(
                "the header is repeated; remove it, or use --header yes if this is a record",
            ));
        }
        if row.cells.len() == 1 && !self.options.stores_rows() {
            return Err(BadRecord::MissingSeparator(separator_name(dialect.separator)));
        }
        if *is_quoting_undecided && row.cells.iter().any(may_be_quoted) {
            return Err(BadRecord::invalid(AMBIGUOUS_QUOTE));
        }
        let is_cut_off = !self.rows.has_line_end && row.cells.len() < self.cells_min;
        if is_cut_off && !self.options.allow_incomplete {
            return Err(BadRecord::invalid(
                "the last row lacks cells and a line end, so the file seems cut off; get the whole file, or give \
                 --allow-incomplete",
            ));
        }
        self.cells_min = self.cells_min.min(row.cells.len());
        Ok(())
    }

    /// Replaces a cell as it is written by what it means.
    fn decode(&self, cell: &mut Cell) -> Result<(), BadRecord> {
        let (options, Layout { dialect, backslashes, .. }) = (&self.options, &self.layout);
        if layout::needs_utf_8(options) {
            std::str::from_utf8(&cell.text)?;
        }
        let is_tsv = dialect.separator == b'\t';
        if options.stores_rows() && options.trim.is_none() && !is_tsv && !cell.is_quoted {
            let trimmed = cell.text.trim_ascii();
            if trimmed.len() < cell.text.len() {
                cell.text = trimmed.to_vec();
            }
        }
        let is_copy = *backslashes == Backslashes::Copy;
        let has_nulls = is_copy || (is_tsv && options.stores_rows());
        if has_nulls && cell.text == NULL {
            cell.text.clear();
            return Ok(());
        }
        cell.is_never_null = is_copy;
        if *backslashes == Backslashes::Text || !cell.text.contains(&b'\\') {
            return Ok(());
        }
        let unescape = if is_copy { tsv::unescape_copy } else { tsv::unescape };
        match (backslashes, unescape(&cell.text)) {
            (Backslashes::Undecided, Ok(_)) => Err(BadRecord::invalid(AMBIGUOUS_BACKSLASH)),
            (Backslashes::Undecided, Err(_)) => Ok(()),
            (_, Ok(bytes)) => {
                cell.text = bytes.into();
                Ok(())
            }
            (_, Err(why)) => Err(BadRecord::Invalid(format!("{why}, or --escapes no"))),
        }
    }
}
