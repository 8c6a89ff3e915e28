//! The rows of a query as aligned lines. Invariant: memory does not depend on the number of rows, so the first ones
//! determine the widths. A longer cell shifts the rest of its line, and is never cut.

use crate::support::output::escape;
use rangedb_cli_formats::MapToVec as _;
use rangedb_types::text::printable_json;
use unicode_width::UnicodeWidthStr as _;

/// The rows that are kept back to determine the widths.
const SAMPLE_ROWS_MAX: usize = 1000;
const SAMPLE_BYTES_MAX: usize = 1 << 20;
/// Cells are padded up to this width.
const WIDTH_MAX: usize = 60;
const NULL: &str = "NULL";

struct Column {
    width: usize,
    /// Whether all cells of the sample that are not null are numbers; `None` if there are none.
    is_numeric: Option<bool>,
}

pub struct Table {
    columns: Vec<Column>,
    /// The names and the first rows; empty once they were returned.
    sample: Vec<Vec<String>>,
    sample_bytes: usize,
}

impl Table {
    pub fn new(names: &[String]) -> Self {
        let names = names.iter().map_to_vec(|name| escape(name.as_bytes()));
        let column =
            |name: &String| Column { width: name.width().min(WIDTH_MAX), is_numeric: None };
        Self { columns: names.iter().map_to_vec(column), sample: vec![names], sample_bytes: 0 }
    }

    /// Takes the JSON texts of a row, and returns the lines that are complete.
    pub fn add(&mut self, cells: &[String]) -> Vec<String> {
        let texts = cells.iter().map_to_vec(|json| text_of(json));
        if self.sample.is_empty() {
            return vec![self.line(&texts)];
        }
        for ((column, json), text) in self.columns.iter_mut().zip(cells).zip(&texts) {
            column.width = column.width.max(text.width().min(WIDTH_MAX));
            if json != "null" {
                let is_number = matches!(json.as_bytes().first(), Some(b'-' | b'0'..=b'9'));
                column.is_numeric = Some(is_number && column.is_numeric != Some(false));
            }
            self.sample_bytes += text.len();
        }
        self.sample.push(texts);
        let is_full = self.sample.len() > SAMPLE_ROWS_MAX || self.sample_bytes > SAMPLE_BYTES_MAX;
        if is_full { self.finish() } else { Vec::new() }
    }

    /// Returns the lines that were kept back.
    pub fn finish(&mut self) -> Vec<String> {
        std::mem::take(&mut self.sample).iter().map_to_vec(|texts| self.line(texts))
    }

    fn line(&self, texts: &[String]) -> String {
        let mut line = String::new();
        // Blanks are written only before a cell, so that the line does not end with them.
        let mut blanks = 0;
        for (column, text) in self.columns.iter().zip(texts) {
            let padding = column.width.saturating_sub(text.width());
            let (before, after) =
                if column.is_numeric == Some(true) { (padding, 0) } else { (0, padding) };
            line.extend(std::iter::repeat_n(' ', blanks + before));
            line.push_str(text);
            blanks = after + 2;
        }
        line
    }
}

/// Strings lose their quotes, and everything else stays JSON.
fn text_of(json: &str) -> String {
    match serde_json::from_str::<Option<String>>(json) {
        Ok(Some(text)) => escape(text.as_bytes()),
        Ok(None) => NULL.to_owned(),
        Err(_) => printable_json(json).into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strings(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    #[test]
    fn cells_are_aligned_exact_and_without_control_characters() {
        let mut table = Table::new(&strings(&["name", "n", "rest"]));
        for row in [
            [r#""名前\n""#, "18446744073709551617", "[\"\u{9b}\"]"],
            [r#""\u001b""#, "null", "true"],
        ] {
            assert!(table.add(&strings(&row)).is_empty());
        }
        let expected = [
            "name                       n  rest",
            r#"名前\n  18446744073709551617  ["\u009b"]"#,
            r"\x1b                    NULL  true",
        ];
        assert_eq!(table.finish(), expected);
    }

    #[test]
    fn a_long_result_is_not_kept_and_a_long_cell_does_not_widen_the_others() {
        let mut table = Table::new(&strings(&["a", "b"]));
        let long = format!("\"{}\"", "x".repeat(SAMPLE_BYTES_MAX + 1));
        let lines = table.add(&strings(&[&long, "1"]));
        assert_eq!((lines[0].len(), lines[1].len()), (WIDTH_MAX + 3, SAMPLE_BYTES_MAX + 4));
        assert_eq!(table.add(&strings(&["2", "3"]))[0].len(), WIDTH_MAX + 3);
        assert!(table.finish().is_empty());
    }
}
