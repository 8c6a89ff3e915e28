//! Counts the rows of a file that did not become complete records, for the summary of an import.
//!
//! Invariant: each row of a table is a record, or is in exactly one of the counts of rows that are not imported.

use serde::Serialize;
use std::fmt;

/// The rows that are not imported, by their reason, and those that lack cells.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RowCounts {
    /// Lines that `--skip-lines` has skipped.
    pub skipped_lines: u64,
    /// Lines above the header, and one like `sep=;`.
    pub title_lines: u64,
    /// 0 or 1.
    pub header_rows: u64,
    /// Rows in which no cell has content.
    pub empty_rows: u64,
    /// Rows of units, totals and comments.
    pub extra_rows: u64,
    /// Rows with fewer cells than the table has columns. They are imported.
    pub short_rows: u64,
    /// The first names of the header, for people.
    #[serde(skip)]
    pub(super) header: String,
}

impl fmt::Display for RowCounts {
    /// The end of a summary. It is empty if every row became a complete record.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counted = |count: u64, what: &str| match count {
            0 => None,
            1 => Some(format!("1 {what}")),
            _ => Some(format!("{count} {what}s")),
        };
        if let Some(rows) = counted(self.short_rows, "short row") {
            write!(formatter, "; {rows} filled with null")?;
        }
        let reasons = [
            counted(self.skipped_lines, "line").map(|lines| lines + " of --skip-lines"),
            counted(self.title_lines, "title line"),
            counted(self.header_rows, "header").map(|it| format!("{it} ({})", self.header)),
            counted(self.empty_rows, "empty row"),
            counted(self.extra_rows, "row").map(|rows| rows + " of units, totals or comments"),
        ];
        let reasons: Vec<_> = reasons.into_iter().flatten().collect();
        if reasons.is_empty() {
            return Ok(());
        }
        write!(formatter, "; not imported: {}", reasons.join(", "))
    }
}
