//! Detects the layout of a table from its first MiB.
//!
//! Invariants: an option is never overruled; a sample with two plausible readings is refused with the option that
//! decides; a single bad row does not change the layout, so it is reported when it is reached.

use super::columns::{self, Columns};
use super::header::{Head, has_groups};
use super::lines::NOT_UTF_8;
use super::options::ExtraRows;
use super::rows::{Cell, Dialect, Row, Rows};
use super::tab_dialect::{self, BackslashEvidence, Backslashes};
use super::{Charset, Format, Lines, MapToVec as _, ReadError, ReadOptions, SAMPLE_BYTES, excerpt};

/// The separators that are detected. A tab comes first, because it wins a tie.
const SEPARATORS: [u8; 4] = *b"\t,;|";
/// A header is looked for in this many rows.
const HEAD_ROWS_MAX: usize = 32;
/// A row is compared with those below it among this many rows.
const COMPARED_ROWS_MAX: usize = 100;
/// Separators are counted in this many rows.
const COUNTED_ROWS_MAX: usize = 1000;

pub struct Layout {
    pub dialect: Dialect,
    pub backslashes: Backslashes,
    pub columns: Columns,
    pub header_line: Option<u64>,
    /// The line from which on rows are records.
    pub data_line: u64,
    /// A row of units lies between the header and that line.
    pub has_units: bool,
    /// No cell of the sample shows whether quotes are text, so a later one that may be quoted is refused.
    pub is_quoting_undecided: bool,
}

/// The beginning of a table, and what is known about it.
struct Sample<'a> {
    lines: &'a Lines,
    text: Vec<u8>,
    /// The file goes on after `text`.
    is_partial: bool,
    format: Option<Format>,
    is_separator_given: bool,
    options: &'a ReadOptions,
}

/// Detects the layout. Consumes only a line like `sep=;`, with which a file tells Excel its separator.
pub fn detect(
    lines: &mut Lines,
    format: Option<Format>,
    options: &ReadOptions,
) -> Result<Layout, ReadError> {
    let mut separator = options.separator;
    if options.format == Some(Format::Tsv) {
        separator = separator.or(Some(b'\t'));
    } else if let [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', named, b'\r' | b'\n'] =
        *lines.peek(6)?
        && (SEPARATORS.contains(&named) || b": ".contains(&named))
    {
        separator = separator.or(Some(named));
        lines.skip(1)?;
    }
    let head = lines.peek(SAMPLE_BYTES)?;
    let (text, is_partial) = (whole_lines(head), head.len() == SAMPLE_BYTES);
    let sample = Sample {
        lines,
        text,
        is_partial,
        format,
        is_separator_given: separator.is_some(),
        options,
    };
    sample.check_encoding()?;
    let separators = separator.map_or_else(|| sample.separators(), |separator| vec![separator]);
    let (dialect, header) = match sample.find_header(&separators)? {
        Some((dialect, header)) => (dialect, Some(header)),
        None => (sample.dialect(sample.choose_separator(&separators)?), None),
    };
    sample.layout(dialect, header)
}

/// Removes a line that the end of the sample cuts off. If it is the only one, closes its last quote instead.
fn whole_lines(sample: &[u8]) -> Vec<u8> {
    if sample.len() < SAMPLE_BYTES {
        return sample.to_vec();
    }
    let end = sample.iter().rposition(|byte| b"\r\n".contains(byte)).map_or(0, |at| at + 1);
    if !sample[..end].trim_ascii().is_empty() {
        return sample[..end].to_vec();
    }
    // The last character may be cut off, too.
    let end = sample.iter().rposition(|byte| byte & 0xc0 != 0x80).unwrap_or(sample.len());
    let mut text = sample[..end].to_vec();
    let quotes = text.iter().filter(|&&byte| byte == b'"').count();
    text.extend((quotes % 2 == 1).then_some(b'"'));
    text
}

impl Sample<'_> {
    fn check_encoding(&self) -> Result<(), ReadError> {
        match std::str::from_utf8(&self.text) {
            Err(error) if error.error_len().is_some() && needs_utf_8(self.options) => {
                let mut valid = self.lines.replay(&self.text[..error.valid_up_to()]);
                valid.skip(u64::MAX)?;
                Err(ReadError::bad(valid.line(), NOT_UTF_8))
            }
            _ => Ok(()),
        }
    }

    /// The valid rows in a dialect.
    fn rows(&self, dialect: Dialect) -> impl Iterator<Item = Row> + use<> {
        let mut rows = Rows::new(self.lines.replay(&self.text), dialect);
        std::iter::from_fn(move || {
            loop {
                if let Ok(row) = rows.next_row() {
                    return row;
                }
            }
        })
    }

    fn rows_and_errors(
        &self,
        dialect: Dialect,
    ) -> impl Iterator<Item = Result<Row, ReadError>> + use<> {
        let mut rows = Rows::new(self.lines.replay(&self.text), dialect);
        std::iter::from_fn(move || rows.next_row().transpose())
    }

    /// True if the rules of TSV apply rather than those of CSV.
    fn is_tsv(&self, separator: u8) -> bool {
        separator == b'\t' && self.format != Some(Format::Csv)
    }

    /// The dialect in which a separator is tried.
    fn dialect(&self, separator: u8) -> Dialect {
        let quoting = self.options.quoting.unwrap_or(!self.is_tsv(separator));
        Dialect { separator, quoting, trim: self.options.trim.unwrap_or(separator != b'\t') }
    }

    fn separators(&self) -> Vec<u8> {
        let first = self.rows(self.dialect(b'\t')).next();
        if self.format == Some(Format::Tsv) && first.is_some_and(|row| row.cells.len() > 1) {
            return vec![b'\t'];
        }
        let found: Vec<_> = SEPARATORS.into_iter().filter(|it| self.text.contains(it)).collect();
        let usual = if self.format == Some(Format::Csv) { b',' } else { b'\t' };
        if found.is_empty() { vec![usual] } else { found }
    }

    /// Finds the first row that names the columns, in any dialect.
    fn find_header(&self, separators: &[u8]) -> Result<Option<(Dialect, Row)>, ReadError> {
        let options = self.options;
        let is_literal = options.format == Some(Format::Tsv) && !options.selects_columns();
        if !options.header.unwrap_or(!is_literal) {
            return Ok(None);
        }
        let mut dialects = separators.iter().map_to_vec(|&it| self.dialect(it));
        if options.quoting.is_none() && !dialects[0].quoting {
            dialects.push(Dialect { quoting: true, ..dialects[0] });
        }
        let searched = if options.skip_lines.is_some() { 1 } else { HEAD_ROWS_MAX };
        let is_header = |row: &Row| {
            columns::is_header(row, options) && row.filled().all(|it| !it.text.contains(&b'\t'))
        };
        let found = dialects.into_iter().filter_map(|dialect| {
            Some((dialect, self.rows(dialect).take(searched).find(is_header)?))
        });
        let Some((dialect, header)) = found.min_by_key(|(_, row)| row.line) else {
            return Ok(None);
        };
        let above: Vec<_> = self.rows(dialect).take_while(|row| row.line < header.line).collect();
        let is_title = |row: &Row| row.filled().count() == 1 || row.is_comment();
        let is_set_off = above.last().is_none_or(|row| row.next_line < header.line);
        let is_below_title = is_set_off || above.iter().all(is_title);
        let count_above = |width: fn(&Row) -> usize| {
            above.iter().filter(|it| !it.is_comment() && width(it) >= header.width()).count()
        };
        let may_have_other_header =
            options.header.is_some() && count_above(|it| it.cells.len()) > 0;
        let is_below_records = !is_below_title || count_above(Row::width) > usize::from(is_set_off);
        if (is_below_records || may_have_other_header)
            && columns::has_other_key_column(&header, options)
        {
            return Ok(None);
        }
        let is_certain = !columns::selected_names(options).is_empty()
            || (options.header.is_some() && !may_have_other_header);
        if is_certain || is_below_title {
            return Ok(Some((dialect, header)));
        }
        let why = format!(
            "this looks like a header, but the lines above it look like records; use --skip-lines {} \
             if they are a title, or {}",
            header.line - 1,
            if options.header.is_some() {
                "--skip-lines 0 if line 1 is the header"
            } else {
                "--header no"
            }
        );
        Err(ReadError::bad(header.line, why))
    }

    /// Chooses the separator that splits the most rows, and of those the one that leaves no quotes inside cells.
    fn choose_separator(&self, separators: &[u8]) -> Result<u8, ReadError> {
        let has_records = self.rows(self.dialect(b'\t')).any(|row| !row.is_prose());
        let is_counted = move |row: &Row| row.cells.len() > 1 && !(has_records && row.is_prose());
        let score = |separator| {
            let dialect = Dialect { quoting: true, ..self.dialect(separator) };
            let split = |dialect| self.rows(dialect).take(COUNTED_ROWS_MAX).filter(is_counted);
            let is_clean = |cell: &Cell| cell.is_quoted || !cell.text.contains(&b'"');
            let clean = split(dialect).filter(|row| row.cells.iter().all(is_clean)).count();
            (split(self.dialect(separator)).count(), clean)
        };
        if let [only] = *separators {
            return Ok(only);
        }
        let scores = separators.iter().map_to_vec(|&it| (score(it), it));
        let best = scores.iter().map(|it| it.0).max().unwrap_or_default();
        let tied = scores.iter().filter(|it| it.0 == best).map_to_vec(|it| it.1);
        match tied[..] {
            [one, other, ..] if one != b'\t' && best.0 > 0 => Err(ReadError::Form(format!(
                "the separator is ambiguous: both `{}` and `{}` split the rows; give --separator",
                char::from(one),
                char::from(other)
            ))),
            _ => Ok(tied[0]),
        }
    }

    fn layout(&self, mut dialect: Dialect, header: Option<Row>) -> Result<Layout, ReadError> {
        let options = self.options;
        let mut start = header.as_ref().map_or(self.lines.line(), |header| header.line);
        let quoting = self.quoting(dialect, header.as_ref())?;
        dialect.quoting = quoting.unwrap_or(false);
        let needs_header = options.stores_rows() || !columns::selected_names(options).is_empty();
        let has_header = header.is_some() || options.header.unwrap_or(needs_header);
        if has_header && header.is_none() && columns::selected_names(options).is_empty() {
            start = self.find_unnamed_header(dialect)?.unwrap_or(start);
        }
        let mut rows = self.rows(dialect).skip_while(|row| row.line < start).peekable();
        let Some(first) = rows.next() else { return self.layout_without_rows(dialect, start) };
        let mut widest = None;
        if has_header {
            let is_named = header.is_some_and(|it| !columns::has_other_key_column(&it, options));
            self.check_titles(dialect, &first, is_named)?;
        } else if options.stores_rows() {
            widest = self.rows(dialect).max_by_key(|row| row.cells.len());
        } else {
            self.check_no_title(dialect, &first, rows.peek())?;
        }
        let columns = Columns::find(widest.as_ref().unwrap_or(&first), has_header, options);
        let columns = columns.map_err(|why| ReadError::bad(first.line, why))?;
        let header_line = has_header.then_some(first.line);
        let data_line = if has_header { first.next_line } else { start };
        let units = self.row_of_units(dialect, data_line).filter(|_| has_header);
        let (has_units, data_line) = (units.is_some(), units.map_or(data_line, |it| it.next_line));
        let padded = rows.take(if has_header { 0 } else { usize::MAX });
        dialect.trim = options.trim.unwrap_or_else(|| is_padded([first].into_iter().chain(padded)));
        let backslashes = self.backslashes(dialect, &columns, has_header, data_line)?;
        self.check_first_record(dialect, data_line, has_header)?;
        let is_quoting_undecided = quoting.is_none();
        Ok(Layout {
            dialect,
            backslashes,
            columns,
            header_line,
            data_line,
            has_units,
            is_quoting_undecided,
        })
    }

    /// The row that begins in `line`, if it has the units of the columns.
    fn row_of_units(&self, dialect: Dialect, line: u64) -> Option<Row> {
        if !self.options.stores_rows() || self.options.extra_rows == Some(ExtraRows::Keep) {
            return None;
        }
        let rows = self.head(dialect, line);
        let has_units = Head::new(&rows, self.options).has_only_units(0);
        rows.into_iter().next().filter(|row| has_units && row.line == line)
    }

    /// The table is empty, or its first row is invalid or longer than the sample.
    fn layout_without_rows(&self, mut dialect: Dialect, start: u64) -> Result<Layout, ReadError> {
        let first = Row { line: start, next_line: start, cells: Vec::new() };
        let columns = Columns::find(&first, false, self.options).or_else(|why| {
            match self.rows_and_errors(dialect).next() {
                None => Ok(Columns::default()),
                Some(row) => Err(row.err().unwrap_or_else(|| ReadError::bad(start, why))),
            }
        })?;
        dialect.trim = self.options.trim.unwrap_or(false);
        let backslashes = self.backslashes(dialect, &columns, false, start)?;
        Ok(Layout {
            dialect,
            backslashes,
            columns,
            header_line: None,
            data_line: start,
            has_units: false,
            is_quoting_undecided: false,
        })
    }

    /// Refuses a row above the header that may belong to the table. `is_named`: the header has the names of the columns
    /// that the import needs.
    fn check_titles(
        &self,
        dialect: Dialect,
        header: &Row,
        is_named: bool,
    ) -> Result<(), ReadError> {
        let below = self.head(dialect, header.line);
        let is_sure = is_named || Head::new(&below, self.options).is_surely_header(0);
        let may_belong = |row: &Row| {
            let has_number = row.filled().any(|cell| cell.text.iter().all(u8::is_ascii_digit));
            let is_whole = row.width() >= header.width() && (!has_groups(row) || has_number);
            let is_apart = row.is_comment() || row.next_line < header.line;
            let has_all_cells = row.cells.len() >= header.width() && row.filled().count() > 1;
            has_all_cells && !is_apart && (is_whole || !is_sure)
        };
        for row in self.rows_and_errors(dialect) {
            let (line, shown) = match row {
                Ok(row) if row.line >= header.line => break,
                Ok(row) if !may_belong(&row) => continue,
                Ok(row) => (row.line, columns::list(row.cells.iter().map(|it| &it.text[..]))),
                Err(ReadError::Bad { line, .. })
                    if is_named || self.options.skip_lines.is_none() =>
                {
                    (line, "an invalid row".to_owned())
                }
                Err(error) => return Err(error),
            };
            let why = format!(
                "{shown} may be a title or a part of the table; use --skip-lines {} if line {} is the header, or \
                 --skip-lines {} if the table begins here",
                header.line - 1,
                header.line,
                line - 1
            );
            return Err(ReadError::bad(line, why));
        }
        Ok(())
    }

    /// The rows that are compared with each other, from a line on.
    fn head(&self, dialect: Dialect, line: u64) -> Vec<Row> {
        self.rows(dialect).skip_while(|row| row.line < line).take(COMPARED_ROWS_MAX).collect()
    }

    /// The line of a header that has none of the names that are looked for. `None` if there is no row.
    fn find_unnamed_header(&self, dialect: Dialect) -> Result<Option<u64>, ReadError> {
        let rows = self.head(dialect, 0);
        let head = Head::new(&rows, self.options);
        let at = if self.options.skip_lines.is_some() { 0 } else { head.preamble() };
        let Some(row) = rows.get(at) else { return Ok(None) };
        if !self.is_separator_given
            && let Some(title) = head.title_or_only_column(at, dialect.separator)
        {
            let why = format!(
                "`{}` looks like a title, but may be a row of one column whose values contain `{}`; use --separator \
                 tab for one column, or --skip-lines {} if {} is the header",
                excerpt(&title.cells[0].text),
                char::from(dialect.separator),
                row.line - 1,
                head.shown(at)
            );
            return Err(ReadError::bad(title.line, why));
        }
        head.check(at)?;
        Ok(Some(row.line))
    }

    /// Refuses a first record that may be a header, or a second row of one. Files as `export` and `range` write them
    /// are left out: their rows need not be alike.
    fn check_first_record(
        &self,
        dialect: Dialect,
        data_line: u64,
        has_header: bool,
    ) -> Result<(), ReadError> {
        let options = self.options;
        let is_free = !options.selects_columns() && (has_header || self.is_tsv(dialect.separator));
        if is_free || options.header.is_some() {
            return Ok(());
        }
        let rows = self.head(dialect, data_line);
        let head = Head::new(&rows, options);
        let advice = match has_header {
            true if head.is_second_row_of_names(0) => {
                "may be a part of the header; remove it, or use --header yes if it is a record"
            }
            false if head.may_name_pairs() => {
                "may be a header; use --header yes, or --header no if it is a record"
            }
            _ => return Ok(()),
        };
        Err(ReadError::bad(rows[0].line, format!("{} {advice}", head.shown(0))))
    }

    /// Whether quotes enclose cells; `None` if the sample does not show it. `header` was read in `dialect`.
    fn quoting(&self, dialect: Dialect, header: Option<&Row>) -> Result<Option<bool>, ReadError> {
        let options = self.options;
        let is_literal = options.format == Some(Format::Tsv) && !options.selects_columns();
        if dialect.quoting
            || options.quoting.is_some()
            || is_literal
            || !self.is_tsv(dialect.separator)
        {
            return Ok(Some(dialect.quoting));
        }
        let (quoted, literal) = (Dialect { quoting: true, ..dialect }, self.rows(dialect));
        if !(header.is_some() || options.selects_columns() || options.header == Some(true)) {
            return tab_dialect::quoting_of_pairs(self.rows(quoted), literal).map(Some);
        }
        if !self.text.contains(&b'"') {
            return Ok(None);
        }
        let mut rows = self.rows_and_errors(quoted).peekable();
        // The end of the sample may lie inside a quoted cell.
        let whole = std::iter::from_fn(|| {
            rows.next().filter(|row| row.is_ok() || !self.is_partial || rows.peek().is_some())
        });
        tab_dialect::quoting_of_table(whole, literal)
    }

    /// Without a header, a title cannot be told from a damaged record, so it is neither skipped nor stored.
    fn check_no_title(
        &self,
        dialect: Dialect,
        first: &Row,
        second: Option<&Row>,
    ) -> Result<(), ReadError> {
        let options = self.options;
        let shown = excerpt(&first.cells[0].text);
        let rows = self.head(dialect, first.line);
        let preamble = Head::new(&rows, options).preamble();
        if first.cells.len() == 1
            && preamble > 0
            && (first.is_comment() || options.selects_columns())
        {
            let why = format!(
                "`{shown}` is no record; use --skip-lines {} if the records begin in line {}, or --header yes if \
                 that line names the columns",
                rows[preamble].line - 1,
                rows[preamble].line
            );
            return Err(ReadError::bad(first.line, why));
        }
        if first.cells.len() == 1 {
            let why = format!(
                "there is no {} between key and value in `{shown}`; use --skip-lines for a title, \
                 --separator for another separator, or --format for another format",
                separator_name(dialect.separator)
            );
            return Err(ReadError::bad(first.line, why));
        }
        let is_decided = options.header.is_some() || options.skip_lines.is_some();
        let Some(second) = second.filter(|_| !is_decided && options.format != Some(Format::Tsv))
        else {
            return Ok(());
        };
        let has_space = |row: &Row| row.cells[0].text.contains(&b' ');
        let is_set_off = first.next_line < second.line;
        let has_capital = |row: &Row| row.cells[0].text.first().is_some_and(u8::is_ascii_uppercase);
        let is_prose = (has_space(first) && !has_space(second))
            || (has_capital(first) && !has_capital(second));
        let is_title = match first.width() {
            1 => is_set_off || (is_prose && second.width() > 1),
            _ => is_set_off && is_prose,
        };
        if is_title || first.is_prose() {
            let why = format!(
                "`{shown}` may be a title or a key; use --skip-lines {} or --header no",
                second.line - 1
            );
            return Err(ReadError::bad(first.line, why));
        }
        Ok(())
    }

    fn backslashes(
        &self,
        dialect: Dialect,
        columns: &Columns,
        has_header: bool,
        data_line: u64,
    ) -> Result<Backslashes, ReadError> {
        let options = self.options;
        if !options.escapes.unwrap_or(self.is_tsv(dialect.separator)) {
            return Ok(Backslashes::Text);
        }
        let mut evidence = BackslashEvidence::default();
        if self.text.contains(&b'\\') {
            for row in self.rows(dialect).skip_while(|row| row.line < data_line) {
                for (at, cell) in row.cells.iter().enumerate() {
                    if columns.is_used(at) {
                        evidence.add(row.line, &cell.text);
                    }
                }
            }
        }
        let is_result = columns.is_exported() && options.stores_rows();
        let is_literal = options.format == Some(Format::Tsv) && !dialect.quoting;
        if options.escapes.is_some() || is_literal || is_result {
            return Ok(evidence.escapes());
        }
        evidence.choose(has_header || dialect.quoting)
    }
}

/// True if a space follows every separator, except before a quote.
fn is_padded(rows: impl Iterator<Item = Row>) -> bool {
    let mut found = false;
    for row in rows {
        for cell in row.cells.iter().skip(1).filter(|it| !it.is_blank()) {
            if !cell.was_padded && !cell.is_quoted {
                return false;
            }
            found |= cell.was_padded;
        }
    }
    found
}

/// True unless the user has asked for the bytes as they are.
pub fn needs_utf_8(options: &ReadOptions) -> bool {
    options.encoding != Some(Charset::Binary)
}

pub fn separator_name(separator: u8) -> String {
    match separator {
        b'\t' => "tab".to_owned(),
        b',' => "comma".to_owned(),
        b';' => "semicolon".to_owned(),
        other => format!("`{}`", excerpt(&[other])),
    }
}
