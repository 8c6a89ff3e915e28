//! Recognises rows of a table that are no records by their first cell: totals and comments.

use super::amount::Amount;
use super::cell::is_among;
use super::rows::Row;

/// The words with which a spreadsheet labels a row of sums.
const TOTALS: [&str; 12] = [
    "total",
    "totals",
    "subtotal",
    "sum",
    "summe",
    "gesamt",
    "insgesamt",
    "totale",
    "totaal",
    "Итого",
    "合计",
    "合計",
];

/// The labels of further figures below a row of sums.
const STATISTICS: [&str; 8] =
    ["average", "avg", "mean", "median", "min", "max", "count", "mittelwert"];

/// What the first filled cell says about a row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Label {
    Record,
    /// `Total`, beside a number.
    Totals,
    /// `Total sales` or `Total Recall`, which only the numbers tell apart.
    MaybeTotals,
    /// An empty cell, and then only numbers.
    Missing,
    /// `Average`, which is a record unless it follows totals.
    Statistic,
}

pub fn label_of(row: &Row) -> Label {
    let mut texts = row.filled().map(|cell| str::from_utf8(&cell.text).unwrap_or_default());
    let label = texts.next().unwrap_or_default().trim_matches([' ', ':']);
    let is_amount = |text: &str| Amount::of(text.trim()).is_some();
    if row.cells[0].is_blank() && is_amount(label) {
        return if texts.all(is_amount) { Label::Missing } else { Label::Record };
    }
    if is_among(label, &STATISTICS) {
        return Label::Statistic;
    }
    let mut words = label.split(' ');
    let has_word =
        [words.next(), words.next_back()].iter().flatten().any(|it| is_among(it, &TOTALS));
    if !has_word || !texts.any(is_amount) {
        return Label::Record;
    }
    match is_among(label, &TOTALS) || is_among(label, &["grand total"]) {
        true => Label::Totals,
        false => Label::MaybeTotals,
    }
}

/// True for `# checked` in a table with several columns, for psql's `(2 rows)`, and for `Source: our shop` below an empty row.
pub fn is_comment(row: &Row, is_set_off: bool) -> bool {
    let first = &row.cells[0];
    let is_footnote = || row.width() == 1 && first.text.windows(2).any(|pair| pair == b": ");
    let is_count = || {
        let text = first.text.strip_prefix(b"(").unwrap_or_default();
        row.cells.len() == 1 && (text.ends_with(b" rows)") || text == b"1 row)")
    };
    (!first.is_quoted && (row.is_prose() || (row.is_comment() && row.cells.len() == 1)))
        || is_count()
        || (is_set_off && is_footnote())
}
