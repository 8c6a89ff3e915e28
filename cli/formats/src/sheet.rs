//! The rows of a query's result as CSV or TSV.
//!
//! Invariants: no text begins like a formula, also if a spreadsheet splits the line at another separator; numbers are
//! unchanged; no control character but tabs and line ends is written.

use super::formula::{begins_formula, is_negative_number};
use super::{escape, escape_except};

/// The format of a result for spreadsheets and other programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum SheetFormat {
    /// Commas, and quotes where they are needed
    Csv,
    /// Tabs, and the escapes of `range`
    Tsv,
}

impl SheetFormat {
    /// The line with the names of the columns.
    pub fn header(self, names: &[String]) -> String {
        self.line(names.iter().map(|name| self.text_cell(name)))
    }

    /// The line for the JSON texts of a row.
    pub fn row(self, cells: &[String]) -> String {
        self.line(cells.iter().map(|json| match serde_json::from_str::<Option<String>>(json) {
            Ok(Some(text)) => self.text_cell(&text),
            Ok(None) => String::new(),
            Err(_) if json.starts_with(['{', '[', '"']) => self.text_cell(json),
            Err(_) => json.clone(),
        }))
    }

    fn line(self, cells: impl Iterator<Item = String>) -> String {
        let cells: Vec<_> = cells.collect();
        match self {
            // Readers skip an empty line.
            Self::Csv if cells == [""] => "\"\"".to_owned(),
            Self::Csv => cells.join(","),
            Self::Tsv => cells.join("\t"),
        }
    }

    fn text_cell(self, text: &str) -> String {
        if self == Self::Tsv {
            return without_formulas(&escape(text.as_bytes()), &[';', ',']);
        }
        let lines = text.split("\r\n").map(|it| escape_except(it.as_bytes(), &['\\', '\t', '\n']));
        let text = without_formulas(&lines.collect::<Vec<_>>().join("\r\n"), &[';', '\t', '\n']);
        if text.is_empty() || text.trim() != text || text.contains([',', ';', '"', '\t', '\n']) {
            return format!("\"{}\"", text.replace('"', "\"\""));
        }
        text
    }
}

/// Puts an apostrophe wherever a formula could begin: at the start, and after each of `separators`.
fn without_formulas(text: &str, separators: &[char]) -> String {
    let mut safe = String::with_capacity(text.len());
    for part in text.split_inclusive(separators) {
        let is_harmless = !safe.is_empty() && is_negative_number(part);
        let begins_with_break = safe.is_empty() && part.starts_with(['\t', '\r', '\n']);
        if begins_with_break || (begins_formula(part) && !is_harmless) {
            safe.push('\'');
        }
        safe.push_str(part);
    }
    safe
}
