//! Chooses the types of a table's columns from their cells, and finds the rows that sum up others.
//!
//! Invariants: a choice that the file leaves open is refused with its column; memory is limited.

use super::amount::Amount;
use super::cell::{ColumnType, Numeral};
use super::columns::Columns;
use super::evidence::{DECIMAL_MARKS, Doubt, Evidence, Notation};
use super::options::Inferred;
use super::rows::Row;
use super::spellings::Spellings;
use super::{ReadError, excerpt};

/// Further rows of totals are not recognised by their sums. Each takes eight bytes.
const TOTALS_MAX: usize = 1_000_000;
/// The relative error of a sum of doubles.
const SUM_ERROR: f64 = 1e-9;

/// The evidence of all columns.
pub struct Inference {
    evidence: Vec<Evidence>,
    spellings: Spellings,
    total_lines: Vec<u64>,
    /// The number of rows since the last row of totals, and of all.
    rows: [u64; 2],
}

fn texts(row: &Row) -> impl Iterator<Item = &str> {
    row.cells.iter().map(|cell| std::str::from_utf8(&cell.text).unwrap_or_default().trim())
}

impl Inference {
    pub fn new(columns: &Columns) -> Self {
        let evidence = vec![Evidence::default(); columns.fields().count()];
        Self { evidence, spellings: Spellings::default(), total_lines: Vec::new(), rows: [0; 2] }
    }

    pub fn add(&mut self, row: &Row) {
        self.rows = self.rows.map(|count| count + 1);
        for (column, (evidence, text)) in self.evidence.iter_mut().zip(texts(row)).enumerate() {
            if !text.is_empty() {
                evidence.add(row.line, text, column, &mut self.spellings);
            }
        }
    }

    /// Records the row as totals if each of its numbers is the sum of at least `rows_min` rows: of all rows so far, or of
    /// those since the last totals.
    pub fn add_if_totals(&mut self, row: &Row, rows_min: u64) -> bool {
        let mut matches = self.rows.map(|count| count >= rows_min);
        let mut has_sum = false;
        for (evidence, text) in self.evidence.iter().zip(texts(row)) {
            let Some(amount) = Amount::of(text) else { continue };
            let readings = DECIMAL_MARKS.map(|mark| Numeral::parse(&amount.number, mark));
            if readings.iter().all(Option::is_none) {
                continue;
            }
            has_sum |= readings.iter().flatten().any(|it| it.size != 0.0);
            for (is_match, sums) in matches.iter_mut().zip([evidence.section_sums, evidence.sums]) {
                let mut pairs = readings.iter().zip(sums);
                *is_match &= pairs.any(|(it, sum)| it.as_ref().is_some_and(|it| is_sum(it, sum)));
            }
        }
        let is_totals = has_sum && matches.contains(&true) && self.total_lines.len() < TOTALS_MAX;
        if is_totals {
            self.total_lines.push(row.line);
            self.rows[0] = 0;
            for evidence in &mut self.evidence {
                evidence.section_sums = [0.0; 2];
            }
        }
        is_totals
    }

    pub fn choose(&self, columns: &Columns, separator: u8) -> Result<Inferred, ReadError> {
        let has = |mark: usize| self.evidence.iter().any(|it| it.notation()[mark]);
        let file = Notation { separator, has_points: has(0), has_commas: has(1) };
        let total_lines = self.total_lines.clone();
        let (mut inferred, mut choices) = (Inferred { total_lines, ..Inferred::default() }, vec![]);
        for (column, ((name, given), evidence)) in columns.fields().zip(&self.evidence).enumerate()
        {
            let name = excerpt(name.as_bytes());
            let chosen = match (given, evidence.odd_unit()) {
                (Some(ColumnType::Number | ColumnType::DecimalComma), Some(cell)) => {
                    let why = "differs from other cells in its unit";
                    Err(Doubt { cell, why, may_be_numbers: false })
                }
                (Some(given), _) => Ok(given),
                (None, _) => evidence.choose(file, !self.spellings.is_full()),
            };
            let chosen = chosen.map_err(|doubt| refusal(&name, &doubt))?;
            inferred.types.push(chosen);
            if let Some(((line, cell), why)) = evidence.reason(chosen).filter(|_| given.is_none()) {
                inferred.report.push(format!("line {line}: `{cell}` in `{name}` {why}"));
            }
            // Separators at the end of every line make no column.
            if columns.is_field(column) && (column < columns.width() || chosen != ColumnType::Null)
            {
                let unit = evidence.unit().filter(|_| chosen != ColumnType::Text);
                let unit = unit.map(|unit| format!(" in {unit}")).unwrap_or_default();
                choices.push(format!("{name}={chosen}{unit}"));
            }
        }
        if !choices.is_empty() {
            inferred.report.insert(0, format!("types: {}", choices.join(", ")));
        }
        Ok(inferred)
    }
}

/// True if `sum` rounds to the number.
fn is_sum(numeral: &Numeral, sum: f64) -> bool {
    let digits = numeral.json.split_once('.').map_or(0, |(_, fraction)| fraction.len());
    let rounding = 0.5 / 10_f64.powi(i32::try_from(digits).unwrap_or(i32::MAX));
    (numeral.size - sum).abs() <= rounding + SUM_ERROR * sum.abs()
}

fn refusal(name: &str, doubt: &Doubt<'_>) -> ReadError {
    let Doubt { cell: (line, cell), why, may_be_numbers } = doubt;
    let remedy = if *may_be_numbers {
        format!(
            "give --type '{name}=number' for numbers like 1,234.5, '{name}=decimal-comma' for those like 1.234,5, \
             or '{name}=text'"
        )
    } else {
        format!("mend the cell, or give --type '{name}=text'")
    };
    ReadError::bad(*line, format!("`{cell}` in `{name}` {why}; {remedy}"))
}
