//! Detects the layout of a table from its first MiB.
//!
//! Invariants: an option is never overruled; a sample with two plausible readings is refused with the option that
//! decides; a single bad row does not change the layout, so it is reported when it is reached.

use super::columns::{self, Columns};
use super::header::Head;
use super::lines::NOT_UTF_8;
use super::rows::{Cell, Dialect, Row, Rows};
use super::{Charset, Format, Lines, ReadError, ReadOptions, SAMPLE_BYTES, excerpt, tsv};

/// The separators that are detected. A tab comes first, because it wins a tie.
const SEPARATORS: [u8; 4] = [b'\t', b',', b';', b'|'];
/// A header is looked for in this many rows.
const HEAD_ROWS_MAX: usize = 32;
/// A row is compared with those below it among this many rows.
const COMPARED_ROWS_MAX: usize = 100;
/// Separators are counted in this many rows.
const COUNTED_ROWS_MAX: usize = 1000;

/// The error for [`Backslashes::Undecided`].
pub const AMBIGUOUS_BACKSLASH: &str = "a backslash may begin an escape like \\t, or be text as in C:\\temp; \
                                       use --escapes yes or --escapes no";

/// What a backslash in a cell means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backslashes {
    Escapes,
    Text,
    /// The sample has none. A cell that is valid in both readings is refused.
    Undecided,
}

pub struct Layout {
    pub dialect: Dialect,
    pub backslashes: Backslashes,
    pub columns: Columns,
    pub header_line: Option<u64>,
    /// The line from which on rows are records.
    pub data_line: u64,
    /// What the user should check, each with its line.
    pub doubts: Vec<String>,
}

/// The beginning of a table, and what is known about it.
struct Sample<'a> {
    lines: &'a Lines,
    text: Vec<u8>,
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
    let text = whole_lines(lines.peek(SAMPLE_BYTES)?);
    let sample = Sample { lines, text, format, is_separator_given: separator.is_some(), options };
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
        self.rows_and_errors(dialect).flatten()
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
        let mut dialects: Vec<_> = separators.iter().map(|&it| self.dialect(it)).collect();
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
        let scores: Vec<_> = separators.iter().map(|&it| (score(it), it)).collect();
        let best = scores.iter().map(|it| it.0).max().unwrap_or_default();
        let tied: Vec<_> = scores.iter().filter(|it| it.0 == best).map(|it| it.1).collect();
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
        if self.is_tsv(dialect.separator) && options.quoting.is_none() {
            let is_literal = options.format == Some(Format::Tsv);
            dialect.quoting = !is_literal && self.is_all_quoted(dialect, header.as_ref())?;
        }
        let needs_header = options.stores_rows() || !columns::selected_names(options).is_empty();
        let has_header = header.is_some() || options.header.unwrap_or(needs_header);
        let mut doubts = Vec::new();
        if has_header && header.is_none() && columns::selected_names(options).is_empty() {
            start = self.find_unnamed_header(dialect, &mut doubts)?.unwrap_or(start);
        }
        let mut rows = self.rows(dialect).skip_while(|row| row.line < start).peekable();
        let Some(first) = rows.next() else { return self.layout_without_rows(dialect, start) };
        let mut widest = None;
        if has_header {
            let is_named = header.is_some_and(|it| !columns::has_other_key_column(&it, options));
            doubts.extend(self.doubt_titles(dialect, &first, is_named)?);
        } else if options.stores_rows() {
            widest = self.rows(dialect).max_by_key(|row| row.cells.len());
        } else {
            self.check_no_title(dialect, &first, rows.peek())?;
        }
        let columns = Columns::find(widest.as_ref().unwrap_or(&first), has_header, options);
        let columns = columns.map_err(|why| ReadError::bad(first.line, why))?;
        doubts.extend(columns.renamed().map(|text| format!("line {}: {text}", first.line)));
        let (header_line, data_line) =
            if has_header { (Some(first.line), first.next_line) } else { (None, start) };
        let padded = rows.take(if has_header { 0 } else { usize::MAX });
        dialect.trim = options.trim.unwrap_or_else(|| is_padded([first].into_iter().chain(padded)));
        let backslashes = self.backslashes(dialect, &columns, has_header, data_line)?;
        doubts.extend(self.doubt_first_record(dialect, data_line, has_header));
        Ok(Layout { dialect, backslashes, columns, header_line, data_line, doubts })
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
        let doubts = Vec::new();
        Ok(Layout { dialect, backslashes, columns, header_line: None, data_line: start, doubts })
    }

    /// Names the first row above the header that may belong to the table. `is_named`: the header has the names of the
    /// columns that the import needs.
    fn doubt_titles(
        &self,
        dialect: Dialect,
        header: &Row,
        is_named: bool,
    ) -> Result<Option<String>, ReadError> {
        let is_sure = is_named
            || Head::new(&self.head(dialect, header.line), self.options).looks_like_names(0);
        let may_belong = |row: &Row| {
            let has_several = row.filled().count() > 1;
            let is_plain_title =
                if row.is_comment() { is_sure || !has_several } else { is_sure && !has_several };
            row.cells.len() >= header.width() && !is_plain_title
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
            return Ok(Some(format!(
                "line {line}: {shown} is skipped as a title, and line {} is taken as the header; use --skip-lines {} \
                 if the table begins in line {line}, or --skip-lines {} to confirm",
                header.line,
                line - 1,
                header.line - 1
            )));
        }
        Ok(None)
    }

    /// The rows that are compared with each other, from a line on.
    fn head(&self, dialect: Dialect, line: u64) -> Vec<Row> {
        self.rows(dialect).skip_while(|row| row.line < line).take(COMPARED_ROWS_MAX).collect()
    }

    /// The line of a header that has none of the names that are looked for. `None` if there is no row.
    fn find_unnamed_header(
        &self,
        dialect: Dialect,
        doubts: &mut Vec<String>,
    ) -> Result<Option<u64>, ReadError> {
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
            if head.has_lone_words() {
                return Err(ReadError::bad(title.line, why));
            }
            doubts.push(format!("line {}: {why}", title.line));
        }
        doubts.extend(head.check(at)?.map(|doubt| format!("line {}: {doubt}", row.line)));
        Ok(Some(row.line))
    }

    /// Names a first record that may be a header, or a second row of one. Files as `export` and `range` write them
    /// are left out: their rows need not be alike.
    fn doubt_first_record(
        &self,
        dialect: Dialect,
        data_line: u64,
        has_header: bool,
    ) -> Option<String> {
        let options = self.options;
        let rows = self.head(dialect, data_line);
        let (head, line) = (Head::new(&rows, options), rows.first()?.line);
        let is_free = !options.selects_columns() && (has_header || self.is_tsv(dialect.separator));
        (options.header.is_none() && !is_free && head.looks_like_names(0)).then(|| {
            let advice = if has_header {
                "remove it if it is a part of the header"
            } else {
                "use --header yes if it is the header"
            };
            format!("line {line}: {} is imported as a record; {advice}", head.shown(0))
        })
    }

    /// True if every cell of a TSV file is quoted. `header` was read in `dialect`.
    fn is_all_quoted(&self, dialect: Dialect, header: Option<&Row>) -> Result<bool, ReadError> {
        let start = header.map_or(0, |header| header.next_line);
        let rows =
            |quoting| self.rows(Dialect { quoting, ..dialect }).skip_while(|it| it.line < start);
        let is_quoted = |row: &Row| row.filled().all(|cell| cell.is_quoted);
        let mut split = rows(true).filter(|row| row.cells.len() > 1).peekable();
        let has_records = split.peek().is_some();
        let are_quoted = split.all(|row| is_quoted(&row));
        let ambiguous = |line, what: &str| {
            let why =
                format!("{what}, but not every cell is quoted; use --quoting yes or --quoting no");
            Err(ReadError::bad(line, why))
        };
        match header {
            Some(header) if !has_records => return Ok(is_quoted(header)),
            Some(header) if is_quoted(header) != are_quoted || dialect.quoting != are_quoted => {
                return ambiguous(header.line, "the header or the records are quoted");
            }
            _ if has_records && are_quoted => return Ok(true),
            _ => {}
        }
        // A spreadsheet quotes only the cells that need it, such as those with a line break.
        let is_open = |cell: &Cell| {
            cell.text.starts_with(b"\"")
                && cell.text.iter().filter(|&&it| it == b'"').count() % 2 == 1
        };
        let mut open_in = None;
        for row in rows(false) {
            if let (Some(line), 1) = (open_in, row.cells.len()) {
                return ambiguous(line, "a quoted cell seems to continue in the next line");
            }
            open_in = row.cells.iter().any(is_open).then_some(row.line);
        }
        Ok(false)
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

    /// `range` prints escapes, and neither a header nor quotes. Spreadsheets write these, and no escapes.
    fn backslashes(
        &self,
        dialect: Dialect,
        columns: &Columns,
        has_header: bool,
        data_line: u64,
    ) -> Result<Backslashes, ReadError> {
        let is_literal = self.options.format == Some(Format::Tsv);
        match self.options.escapes {
            Some(true) => return Ok(Backslashes::Escapes),
            None if is_literal => return Ok(Backslashes::Escapes),
            None if self.is_tsv(dialect.separator) => {}
            _ => return Ok(Backslashes::Text),
        }
        let (mut valid_in, mut invalid_in) = (None, None);
        let rows = self.text.contains(&b'\\').then(|| self.rows(dialect)).into_iter().flatten();
        for row in rows.skip_while(|row| row.line < data_line) {
            let used = row.cells.iter().enumerate().filter(|&(at, _)| columns.is_used(at));
            for (_, cell) in used.filter(|(_, cell)| cell.text.contains(&b'\\')) {
                let is_valid = tsv::unescape(&cell.text).is_ok();
                let first = if is_valid { &mut valid_in } else { &mut invalid_in };
                first.get_or_insert(row.line);
            }
        }
        match (has_header || dialect.quoting, valid_in, invalid_in) {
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

/// True if a space follows every separator, except before a quote.
fn is_padded(rows: impl Iterator<Item = Row>) -> bool {
    let mut found = false;
    for cell in rows.flat_map(|row| row.cells.into_iter().skip(1)).filter(|it| !it.is_blank()) {
        if !cell.was_padded && !cell.is_quoted {
            return false;
        }
        found |= cell.was_padded;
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
