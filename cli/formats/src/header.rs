//! Finds a header whose names are not known, because the columns are selected by their numbers.
//!
//! Names are told from data by comparing a row with those below it. Invariants: a row that is skipped is a comment, or
//! lacks names that the table needs; a row becomes the header only if something shows that it is no record.

use super::amount::is_unit;
use super::columns::list;
use super::rows::{Cell, Row};
use super::{MapToVec as _, ReadError, ReadOptions, names};

/// Cells that stand for a missing value, in lower case.
const MISSING: [&str; 8] = ["-", "?", "na", "n/a", "nan", "none", "null", "unknown"];
/// So many digits are rare in a name, and usual in generated ids.
const ID_DIGITS_MIN: usize = 5;

/// What a cell or a row looks like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Look {
    Names,
    Data,
    Unknown,
}

/// The first rows of a table.
pub struct Head<'a> {
    rows: &'a [Row],
    options: &'a ReadOptions,
    /// The number of columns that most rows fill.
    width: usize,
}

impl<'a> Head<'a> {
    pub fn new(rows: &'a [Row], options: &'a ReadOptions) -> Self {
        let widths = rows.iter().filter(|it| !it.is_comment()).map_to_vec(Row::width);
        let count = |width: &usize| (widths.iter().filter(|it| *it == width).count(), *width);
        Self { rows, options, width: widths.iter().copied().max_by_key(count).unwrap_or(0) }
    }

    /// The number of comments, titles and rows of group names at the start.
    pub fn preamble(&self) -> usize {
        let body = self.body();
        (0..body).find(|at| self.is_header_with_gaps(*at, body)).unwrap_or(body)
    }

    /// The first row that does not have the form of a title.
    fn body(&self) -> usize {
        let last = self.rows.len().saturating_sub(1);
        (0..last).take_while(|at| self.has_form_of_title(*at)).count()
    }

    /// Tells a header like `name,qty,` from a title that a spreadsheet has padded with separators.
    fn is_header_with_gaps(&self, at: usize, body: usize) -> bool {
        let row = &self.rows[at];
        let filled = row.filled().count();
        let is_remark =
            row.is_comment() && (row.is_prose() || filled == 1 || row.width() >= self.width);
        if row.cells.len() < self.width || is_remark {
            return false;
        }
        let is_set_off = self.is_set_off(at, body);
        if self.options.header == Some(true) {
            return filled > 1 || !(is_set_off || self.looks_like_names(body));
        }
        let is_above_records = match self.look(body) {
            Look::Data => !self.names_years(body),
            Look::Unknown => filled > 1 && (names::has_common(row) || !self.has_common(body)),
            Look::Names => false,
        };
        is_above_records && !is_set_off && 2 * filled >= self.width
    }

    fn has_form_of_title(&self, at: usize) -> bool {
        let (row, next) = (&self.rows[at], &self.rows[at + 1]);
        if row.is_comment() {
            return row.width() < self.width || next.is_prose() || self.is_wide_comment(at);
        }
        let is_record = row.filled().count() > 1 && self.look(at) == Look::Data;
        if row.width() < self.width {
            // A header that lacks only one name is a mistake, which the first record shows.
            let has_gaps = row.filled().count() < row.cells.len();
            let is_title = row.width() == 1 || has_gaps || self.look(at + 1) == Look::Names;
            return row.next_line < next.line || (is_title && !is_record);
        }
        !is_record && has_groups(row) && !has_groups(next) && self.looks_like_names(at + 1)
    }

    /// Tells `# Exported: May 1, noon` from headers like `# id,name` and `#,name`.
    fn is_wide_comment(&self, at: usize) -> bool {
        let (row, next) = (&self.rows[at], &self.rows[at + 1]);
        let is_remark = row.cells[0].text.windows(2).any(|pair| pair == b": ");
        let has_other_width = row.width() != self.width && row.cells.len() != next.cells.len();
        ((is_remark || has_other_width) && self.look(at + 1) != Look::Data)
            || (row.is_prose() && self.looks_like_names(at + 1))
    }

    /// The supposed title above the header, if both may as well be rows of one column whose values contain the
    /// separator. Bars are more usual in such lists than between columns, so with them an empty line proves nothing.
    pub fn title_or_only_column(&self, header: usize, separator: u8) -> Option<&Row> {
        let is_unsplit = |row: &Row| row.cells.len() == 1 && !row.is_comment();
        let title = self.rows[..header].iter().rposition(is_unsplit)?;
        let is_named = names::has_common(&self.rows[header]);
        let is_list = !is_named && names::has_only_common(&self.rows[title]);
        let has_header =
            self.look(header) == Look::Names || (!self.has_lone_words() && self.is_header(header));
        let is_table = separator == b'\t'
            || self.options.selects_later_column()
            || (separator != b'|' && self.is_set_off(title, header))
            || self.rows[header].cells.iter().any(|cell| cell.is_quoted)
            || (has_header && !is_list);
        (!is_table).then_some(&self.rows[title])
    }

    /// True if several rows are a single word. A list has such rows, whereas a table has at most one, as its title.
    fn has_lone_words(&self) -> bool {
        let is_word =
            |text: &[u8]| !text.contains(&b' ') && !text.iter().all(u8::is_ascii_punctuation);
        let unsplit = self.rows.iter().filter(|row| row.cells.len() == 1 && !row.is_comment());
        unsplit.filter(|row| is_word(&row.cells[0].text)).count() > 1
    }

    /// True if there is an empty line between two rows.
    fn is_set_off(&self, upper: usize, lower: usize) -> bool {
        self.rows[upper..=lower].windows(2).any(|it| it[0].next_line < it[1].line)
    }

    /// Refuses the row that is about to become the header if it may be something else.
    pub fn check(&self, at: usize) -> Result<(), ReadError> {
        let (row, shown, body) = (&self.rows[at], self.shown(at), self.body());
        let is_place_open = self.options.skip_lines.is_none();
        let why = if is_place_open && at < body && self.looks_like_names(body) {
            format!(
                "{shown} may be the header or a title; use --skip-lines {} if it is a title, or --skip-lines {} if not",
                self.rows[body].line - 1,
                row.line - 1
            )
        } else if self.options.header.is_some() {
            return Ok(());
        } else if self.is_surely_record(at) || !self.is_header(at) {
            // Alone, `--header yes` could make a title above this row the header.
            let skip = if at > 0 {
                format!(", with --skip-lines {}", row.line - 1)
            } else {
                String::new()
            };
            format!(
                "the table needs a header, but {shown} looks like a record; use --header no if it is one, or \
                 --header yes if these are the names{skip}"
            )
        } else if is_place_open && self.may_be_lower_header(at) {
            format!(
                "both {shown} and the next row, {}, may be the header; use --skip-lines {} for the second, \
                 or --header yes if the second is a record",
                self.shown(at + 1),
                self.rows[at + 1].line - 1
            )
        } else {
            return Ok(());
        };
        Err(ReadError::bad(row.line, why))
    }

    /// True if something shows that a row has names.
    fn is_header(&self, at: usize) -> bool {
        let row = &self.rows[at];
        let has_more_names = self.count(at, Look::Names) > self.count(at, Look::Data);
        match self.look(at) {
            _ if row.cells.iter().any(|cell| cell.text.starts_with(b"{")) => false,
            _ if self.names_years(at) || is_numbered(row) || names::has_only_common(row) => true,
            Look::Names => has_more_names || names::has_common(row),
            Look::Data => false,
            Look::Unknown => names::stands_out(row, &self.rows[at + 1..]),
        }
    }

    /// True if a row can hardly be a record. One word above numbers may be a key like `root`.
    pub fn is_surely_header(&self, at: usize) -> bool {
        self.has_common(at) || self.count(at, Look::Names) > 1 || self.names_years(at)
    }

    fn has_common(&self, at: usize) -> bool {
        self.rows.get(at).is_some_and(names::has_common)
    }

    /// True if the row below a header may be the real one.
    fn may_be_lower_header(&self, header: usize) -> bool {
        let (row, at) = (&self.rows[header], header + 1);
        let is_more_usual = self.look(at) == Look::Unknown
            && self.rows.get(at).is_some_and(names::has_only_common)
            && (has_groups(row) || !names::has_common(row));
        self.is_second_row_of_names(at) || is_more_usual
    }

    /// True if a row below the header has names too.
    pub fn is_second_row_of_names(&self, at: usize) -> bool {
        let has_named_key = self.look_of_key(at) == Look::Names;
        self.looks_like_names(at)
            && !self.has_only_units(at)
            && ((has_named_key && self.count(at, Look::Names) > 1) || self.has_common(at))
    }

    /// True for a row with nothing but dashes, and units above numbers.
    pub fn has_only_units(&self, at: usize) -> bool {
        let is_unit_or_gap = |(cell, look): (&Cell, Look)| {
            let text = String::from_utf8_lossy(&cell.text);
            let text = text.trim_matches([' ', '(', ')', '[', ']']);
            text.bytes().all(|byte| byte == b'-') || (look == Look::Names && is_unit(text))
        };
        at + 1 < self.rows.len()
            && self.rows[at].cells.len() > 1
            && self.rows[at].cells.iter().zip(self.looks(at)).all(is_unit_or_gap)
    }

    /// True if the first row of keys and values may be their header. Names have no path like `app/name`.
    pub fn may_name_pairs(&self) -> bool {
        let Some(row) = self.rows.first() else { return false };
        let has_path = row.cells[0].text.iter().any(|byte| b"/:.".contains(byte));
        (self.looks_like_names(0) && !has_path) || (row.width() > 1 && names::has_only_common(row))
    }

    /// True if all that looks like data in a row is a series of years, above columns that have other numbers. Two numbers
    /// are a series only if they follow each other.
    fn names_years(&self, at: usize) -> bool {
        let year = |row: &Row, column: usize| {
            let text = str::from_utf8(text_of(row.cells.get(column)?)?).ok()?;
            text.parse::<i32>().ok().filter(|it| text.len() == 4 && (1900..2100).contains(it))
        };
        let (row, below) = (&self.rows[at], &self.rows[at + 1..]);
        let named_year = |column: usize| {
            let years_below = below.iter().filter_map(|it| year(it, column)).count();
            year(row, column).filter(|_| 2 * years_below < below.len())
        };
        let data = self.looks(at).enumerate().filter(|(_, look)| *look == Look::Data);
        let years: Option<Vec<_>> = data.map(|(column, _)| named_year(column)).collect();
        match years.as_deref() {
            None | Some([]) => false,
            Some([_]) => names::has_common(row),
            Some([one, other]) => one.abs_diff(*other) == 1,
            Some(years) => years.is_sorted() || years.iter().rev().is_sorted(),
        }
    }

    /// True if the key is of the same series as one below it, and no cell looks like a name.
    fn is_surely_record(&self, at: usize) -> bool {
        let mut keys = self.rows[at..].iter().map(|row| text_of(row.cells.get(self.key_column())?));
        let Some(key) = keys.next().flatten() else { return false };
        !is_numbered(&self.rows[at])
            && self.look_of_key(at) == Look::Data
            && self.count(at, Look::Names) == 0
            && keys.flatten().any(|other| is_same_series(key, other))
    }

    /// True if a row has only text where those below it have numbers or ids.
    pub fn looks_like_names(&self, at: usize) -> bool {
        self.look(at) == Look::Names && self.count(at, Look::Data) == 0
    }

    pub fn shown(&self, at: usize) -> String {
        list(self.rows[at].cells.iter().map(|cell| &cell.text[..]))
    }

    /// The key decides, because names like `2026` are usual in other columns.
    fn look(&self, at: usize) -> Look {
        match (self.look_of_key(at), self.count(at, Look::Names), self.count(at, Look::Data)) {
            (Look::Unknown, 0, 0) => Look::Unknown,
            (Look::Unknown, names, data) if names > data => Look::Names,
            (Look::Unknown, ..) => Look::Data,
            (look, ..) => look,
        }
    }

    fn look_of_key(&self, at: usize) -> Look {
        self.looks(at).nth(self.key_column()).unwrap_or(Look::Unknown)
    }

    fn key_column(&self) -> usize {
        self.options.key_column_number().unwrap_or(1).saturating_sub(1)
    }

    fn count(&self, at: usize, look: Look) -> usize {
        self.looks(at).filter(|it| *it == look).count()
    }

    fn looks(&self, at: usize) -> impl Iterator<Item = Look> {
        let (row, below) = match self.rows.get(at..) {
            Some([row, below @ ..]) => (&row.cells[..], below),
            _ => (&[][..], &[][..]),
        };
        // Files that were joined repeat their header.
        let repeats = |it: &Row| it.cells.iter().map(text_of).eq(row.iter().map(text_of));
        let below: Vec<_> = below.iter().filter(|it| !it.is_comment() && !repeats(it)).collect();
        row.iter().enumerate().map(move |(column, cell)| {
            let others: Vec<_> =
                below.iter().filter_map(|row| text_of(row.cells.get(column)?)).collect();
            text_of(cell).map_or(Look::Unknown, |text| look_of_cell(text, &others))
        })
    }
}

/// pandas numbers the columns that have no names.
fn is_numbered(row: &Row) -> bool {
    let mut cells = row.cells.iter().enumerate();
    row.cells.len() > 1 && cells.all(|(number, cell)| cell.text == number.to_string().as_bytes())
}

/// True if cells are blank or repeated, as spreadsheets save merged ones. The first may be blank above an index.
pub fn has_groups(row: &Row) -> bool {
    let cells = &row.cells[..row.width()];
    cells.windows(2).any(|pair| pair[1].is_blank() || pair[0].text == pair[1].text)
}

/// `None` for a missing value.
fn text_of(cell: &Cell) -> Option<&[u8]> {
    let text = cell.text.trim_ascii();
    let is_missing = MISSING.iter().any(|it| text.eq_ignore_ascii_case(it.as_bytes()));
    (!text.is_empty() && !is_missing).then_some(text)
}

fn look_of_cell(text: &[u8], below: &[&[u8]]) -> Look {
    let most = |is: fn(&[u8]) -> bool| 2 * below.iter().filter(|it| is(it)).count() > below.len();
    let is_alike = |other: &&[u8]| shape(other) == shape(text) || (is_id(other) && is_id(text));
    if is_number(text) || (is_coded(text) && below.iter().any(is_alike)) {
        Look::Data
    } else if most(is_number) || (most(is_coded) && !is_coded(text)) {
        Look::Names
    } else if below.contains(&text) {
        Look::Data
    } else {
        Look::Unknown
    }
}

/// True for `user/1` and `user/2`, but not for `column1` and `user2`.
fn is_same_series(one: &[u8], other: &[u8]) -> bool {
    let both = |is: fn(&[u8]) -> bool| is(one) && is(other);
    let is_stem = |byte: &&u8| !byte.is_ascii_digit();
    both(is_number)
        || both(is_id)
        || both(|text| text.contains(&b'@'))
        || (both(is_coded) && one.iter().filter(is_stem).eq(other.iter().filter(is_stem)))
}

fn is_id(text: &[u8]) -> bool {
    text.iter().filter(|it| it.is_ascii_digit()).count() >= ID_DIGITS_MIN
}

/// Also true for dates, times and amounts.
fn is_number(text: &[u8]) -> bool {
    text.iter().any(u8::is_ascii_digit)
        && text.iter().all(|byte| byte.is_ascii_digit() || b"+-.,:/%$ ".contains(byte))
}

/// True for ids and addresses.
fn is_coded(text: &[u8]) -> bool {
    text.iter().any(|byte| byte.is_ascii_digit() || *byte == b'@')
}

/// `user/17` becomes `a/9`.
fn shape(text: &[u8]) -> Vec<u8> {
    let class = |byte: &u8| match byte {
        b'0'..=b'9' => b'9',
        _ if byte.is_ascii_alphabetic() || !byte.is_ascii() => b'a',
        _ => *byte,
    };
    let mut shape = text.iter().map_to_vec(class);
    shape.dedup();
    shape
}
