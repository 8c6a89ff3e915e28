//! The rows of a query's result as CSV or TSV.
//!
//! Invariants: no text begins like a formula, also if a spreadsheet splits the line at another separator; numbers are
//! unchanged; no control character but tabs and line ends is written; [`restore`] undoes what the marks of a row name.

use super::formula::{begins_formula, is_negative_number, is_number};
use super::rows::Cell;
use super::{BadRecord, MapToVec as _, escape, escape_except, excerpt, tsv};
use rangedb_types::text::is_control;

/// The column in which `export` says how it changed the other cells: words like `key:base64` and `value:apostrophe`.
/// The result of a query names its columns by their numbers.
pub const MARKS: &str = "rangedb-escapes";
/// The places after which a marked cell has an added apostrophe, if it has any there.
const BREAKS: [char; 4] = [',', ';', '\t', '\n'];

/// The format of a result for spreadsheets and other programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum SheetFormat {
    /// Commas, and quotes where they are needed
    Csv,
    /// Tabs, and the escapes of `range`
    Tsv,
}

/// A row without its marks, and these.
pub struct SheetRow {
    pub line: String,
    /// Words like `2:apostrophe`, which name a column and how its cell was changed. Usually empty.
    pub marks: String,
}

impl SheetFormat {
    /// True if a name is changed in the header, which then needs the column of marks.
    pub fn changes_names(self, names: &[String]) -> bool {
        names.iter().any(|name| self.has_formula(name))
    }

    /// The line with the names of the columns. `has_marks`: the rows end with their marks.
    pub fn header(self, names: &[String], has_marks: bool) -> String {
        let cell = |name: &String| match has_marks {
            true => self.written(&self.with_apostrophes(name)).0,
            false => self.written(name).0,
        };
        let mut cells = names.iter().map_to_vec(cell);
        cells.extend(has_marks.then(|| MARKS.to_owned()));
        self.line(cells)
    }

    /// The row for the JSON texts of its cells.
    pub fn row(self, cells: &[String]) -> SheetRow {
        let mut marks = Vec::new();
        let cells = (1..).zip(cells).map_to_vec(|(column, json): (usize, _)| {
            let mut text = match serde_json::from_str::<Option<String>>(json) {
                Ok(Some(text)) => text,
                Ok(None) => return String::new(),
                Err(_) if json.starts_with(['{', '[', '"']) => json.clone(),
                Err(_) => return json.clone(),
            };
            if self.has_formula(&text) {
                marks.push(format!("{column}:apostrophe"));
                text = self.with_apostrophes(&text);
            }
            let (cell, has_escapes) = self.written(&text);
            marks.extend(has_escapes.then(|| format!("{column}:escapes")));
            cell
        });
        let line = self.line(cells);
        SheetRow { line, marks: marks.join(" ") }
    }

    /// What precedes the marks of a row.
    pub const fn separator(self) -> &'static str {
        match self {
            Self::Csv => ",",
            Self::Tsv => "\t",
        }
    }

    fn line(self, cells: Vec<String>) -> String {
        // Readers skip an empty line.
        if self == Self::Csv && cells == [""] {
            return "\"\"".to_owned();
        }
        cells.join(self.separator())
    }

    /// The cell for a text, and whether it has escapes that the format does not imply.
    fn written(self, text: &str) -> (String, bool) {
        if self == Self::Tsv {
            return (escape(text.as_bytes()), false);
        }
        let is_hidden = |it: char| is_control(it) && it != '\t' && it != '\n';
        let has_escapes = text.split("\r\n").any(|line| line.contains(is_hidden));
        let text = match has_escapes {
            true => escape_except(text.as_bytes(), &['\t', '\n']),
            false => text.to_owned(),
        };
        let needs_quotes = text.is_empty()
            || text.trim() != text
            || text.starts_with('#')
            || text.contains([',', ';', '"', '\t', '\n']);
        (
            if needs_quotes { format!("\"{}\"", text.replace('"', "\"\"")) } else { text },
            has_escapes,
        )
    }

    /// The parts of a text between [`BREAKS`], each with whether a spreadsheet may begin a formula there.
    fn parts(self, text: &str) -> impl Iterator<Item = (&str, bool)> {
        // Quotes protect the commas of CSV, and escapes the tabs and line ends of TSV.
        let splits: &[char] = if self == Self::Csv { &[';', '\t', '\n'] } else { &[';', ','] };
        let mut before: Option<&str> = None;
        text.split_inclusive(BREAKS).map(move |part| {
            let is_formula = match before.replace(part) {
                None => part.starts_with(['\t', '\r', '\n']) || begins_formula(part),
                Some(before) => {
                    let is_whole = part.ends_with(splits) || !part.ends_with(BREAKS);
                    let is_harmless = is_whole && is_negative_number(part);
                    before.ends_with(splits) && begins_formula(part) && !is_harmless
                }
            };
            (part, is_formula)
        })
    }

    fn has_formula(self, text: &str) -> bool {
        !is_number(text) && self.parts(text).any(|(_, is_formula)| is_formula)
    }

    /// Puts an apostrophe before each formula, and before each apostrophe that [`without_apostrophes`] would remove.
    fn with_apostrophes(self, text: &str) -> String {
        let mut safe = String::with_capacity(text.len() + 1);
        for (part, is_formula) in self.parts(text) {
            safe.extend((is_formula || part.starts_with('\'')).then_some('\''));
            safe.push_str(part);
        }
        safe
    }
}

pub fn without_apostrophes(text: &str) -> String {
    text.split_inclusive(BREAKS).map(|part| part.strip_prefix('\'').unwrap_or(part)).collect()
}

/// Undoes the changes that [`SheetRow::marks`] names.
pub fn restore(cells: &mut [Cell], marks: &str) -> Result<(), BadRecord> {
    for mark in marks.split_whitespace().rev() {
        let (column, change) = mark.split_once(':').unwrap_or_default();
        let at = column.parse::<usize>().ok().and_then(|number| number.checked_sub(1));
        match (at.and_then(|at| cells.get_mut(at)), change) {
            (Some(cell), "escapes") => cell.text = tsv::unescape(&cell.text)?.into(),
            (Some(cell), "apostrophe") => {
                cell.text = without_apostrophes(str::from_utf8(&cell.text)?).into_bytes();
            }
            _ => {
                let word = excerpt(mark.as_bytes());
                return Err(BadRecord::Invalid(format!("unknown word `{word}` in {MARKS}")));
            }
        }
    }
    Ok(())
}
