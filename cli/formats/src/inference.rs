//! Chooses the types of a table's columns from their cells.
//!
//! Invariants: a column gets a type only if every cell fits it; a mark is taken to separate thousands only if a cell of
//! the same column proves it; a choice that the file leaves open is reported with its column; memory is limited.

use super::cell::{ColumnType, Numeral, has_bare_exponent, is_among, is_amount, is_missing};
use super::columns::{Columns, list};
use super::rows::Row;
use super::spellings::{Fractions, Spellings};
use super::{ReadError, excerpt};

/// The result of [`infer_types`](super::infer_types).
#[derive(Debug, Default)]
pub struct InferredTypes {
    /// One for each column.
    pub types: Vec<ColumnType>,
    /// The choices and their reasons, as lines for people.
    pub report: Vec<String>,
}

/// The line and the beginning of the first cell of some kind.
type Example = Option<(u64, String)>;

/// What the cells of one column have shown. Empty ones show nothing.
#[derive(Clone, Default)]
struct Evidence {
    /// The cells that are not missing, and how many of them are booleans and numbers.
    values: u64,
    booleans: u64,
    numbers: u64,
    /// Numbers with a currency or a unit, which do not count as `numbers`.
    amounts: u64,
    has_other_than_null: bool,
    missing: Example,
    id: Example,
    no_number: Example,
    /// Numbers only with a decimal point, only with a decimal comma, and with both but of different sizes.
    needs_point: Example,
    needs_comma: Example,
    ambiguous: Example,
    has_point: bool,
    has_comma: bool,
    /// A number like `12E3`.
    code: Example,
    /// A number that an earlier cell has in another spelling, with a decimal point and with a decimal comma.
    respelled: [Example; 2],
    /// The number from which on `fractions` allow that.
    may_be_respelled: Example,
    fractions: Fractions,
}

impl Evidence {
    fn add(&mut self, line: u64, text: &str, column: usize, spellings: &mut Spellings) {
        let note = |example: &mut Example| {
            example.get_or_insert_with(|| (line, excerpt(text.as_bytes())));
        };
        self.has_other_than_null |= !is_among(text, &["null"]);
        if is_missing(text) {
            note(&mut self.missing);
            return;
        }
        self.values += 1;
        self.booleans += u64::from(is_among(text, &["true", "false"]));
        let readings = ['.', ','].map(|mark| Numeral::parse(text, mark));
        match &readings {
            [None, None] => {
                self.amounts += u64::from(is_amount(text));
                return note(&mut self.no_number);
            }
            [Some(_), None] => note(&mut self.needs_point),
            [None, Some(_)] => note(&mut self.needs_comma),
            [Some(one), Some(other)] if one.json != other.json => note(&mut self.ambiguous),
            [Some(_), Some(_)] => {}
        }
        if readings.iter().flatten().any(|it| it.may_be_id) {
            note(&mut self.id);
        }
        if has_bare_exponent(text) {
            note(&mut self.code);
        }
        for (mark, reading) in readings.iter().enumerate() {
            if reading.as_ref().is_some_and(|it| spellings.add((column, mark), it, text)) {
                note(&mut self.respelled[mark]);
            }
        }
        if readings.iter().flatten().next().is_some_and(|it| self.fractions.add(it)) {
            note(&mut self.may_be_respelled);
        }
        self.numbers += 1;
        self.has_point |= text.contains('.');
        self.has_comma |= text.contains(',');
    }

    fn is_numeric(&self) -> bool {
        let is_mixed = self.needs_point.is_some() && self.needs_comma.is_some();
        self.numbers > 0 && self.no_number.is_none() && self.id.is_none() && !is_mixed
    }

    /// The error is a cell with two meanings.
    fn choose(&self, file: Notation) -> Result<ColumnType, &(u64, String)> {
        if !self.is_numeric() {
            return Ok(match self.values {
                0 if !self.has_other_than_null => ColumnType::Null,
                1.. if self.booleans == self.values => ColumnType::Boolean,
                _ => ColumnType::Text,
            });
        }
        let may_use_commas = file.has_commas || (file.separator == b';' && !file.has_points);
        match (&self.needs_point, &self.needs_comma, &self.ambiguous) {
            (Some(_), ..) | (None, None, None) => Ok(ColumnType::Number),
            // `192.168.100.200` may be an address, and `1,2` beside `1.5` a list.
            (_, Some(cell), _) if !self.has_comma && !file.has_commas => Err(cell),
            (_, Some(cell), _) if file.has_points && file.separator != b';' => Err(cell),
            (_, Some(_), _) => Ok(ColumnType::DecimalComma),
            _ if !self.has_comma && !may_use_commas => Ok(ColumnType::Number),
            _ if !self.has_point && file.has_commas && !file.has_points => {
                Ok(ColumnType::DecimalComma)
            }
            (.., Some(cell)) => Err(cell),
        }
    }

    /// What the user may not expect of the choice.
    fn remark(&self, name: &str, chosen: ColumnType) -> Option<String> {
        let (example, consequence) = match chosen {
            ColumnType::Text if 2 * (self.numbers + self.amounts) < self.values => return None,
            ColumnType::Text if self.amounts > 0 => (
                &self.no_number,
                "is no number, so the column is text, which queries neither add nor sort by size; remove \
                 currencies and units from the cells",
            ),
            ColumnType::Text if self.no_number.is_some() => {
                (&self.no_number, "is no number, so the column is text")
            }
            ColumnType::Text if self.id.is_some() => {
                (&self.id, "may be an id, so the column is text; --type overrides this")
            }
            ColumnType::Text => {
                (&self.needs_comma, "has a decimal comma and others a point, so the column is text")
            }
            _ => (&self.missing, "is read as null"),
        };
        let (line, cell) = example.as_ref()?;
        Some(format!("line {line}: `{cell}` in `{name}` {consequence}"))
    }

    /// Names a cell of a column of numbers that may mean something else.
    fn doubt(
        &self,
        name: &str,
        chosen: ColumnType,
        file: Notation,
        knows_all: bool,
    ) -> Option<String> {
        let respelled = match chosen {
            ColumnType::Number => &self.respelled[0],
            ColumnType::DecimalComma => &self.respelled[1],
            _ => return None,
        };
        let is_point_open = chosen == ColumnType::Number && !file.has_points;
        let ((line, cell), doubt, other) = match (&self.ambiguous, respelled, &self.code) {
            (Some(cell), ..) if is_point_open => (
                cell,
                "is read with a decimal point; if the point separates thousands",
                "decimal-comma",
            ),
            (_, Some(cell), _) => (
                cell,
                "equals an earlier number that is written differently; if these are codes",
                "text",
            ),
            (.., Some(cell)) => {
                (cell, "is read as a number with an exponent; if it is a code", "text")
            }
            _ => (
                self.may_be_respelled.as_ref().filter(|_| !knows_all)?,
                "is one of numbers that may differ only in zeros at their end; if these are codes",
                "text",
            ),
        };
        Some(format!("line {line}: `{cell}` in `{name}` {doubt}, give --type '{name}={other}'"))
    }
}

/// The decimal marks that some column of a file surely has.
#[derive(Clone, Copy)]
struct Notation {
    separator: u8,
    has_points: bool,
    has_commas: bool,
}

/// The evidence of the columns that have no type yet.
pub struct Inference {
    evidence: Vec<Evidence>,
    spellings: Spellings,
}

impl Inference {
    pub fn new(columns: &Columns) -> Self {
        let evidence = vec![Evidence::default(); columns.fields().count()];
        Self { evidence, spellings: Spellings::default() }
    }

    pub fn add(&mut self, row: &Row, columns: &Columns) {
        let cells = self.evidence.iter_mut().zip(&row.cells).zip(columns.fields());
        for (column, ((evidence, cell), (_, given))) in cells.enumerate() {
            let text = std::str::from_utf8(&cell.text).unwrap_or_default().trim();
            if given.is_none() && !text.is_empty() {
                evidence.add(row.line, text, column, &mut self.spellings);
            }
        }
    }

    /// Names the columns whose numbers are stored as text.
    pub fn advice(&self, columns: &Columns) -> Option<String> {
        let numeric = columns.fields().zip(&self.evidence).filter(|it| it.1.is_numeric());
        let names = list(numeric.map(|((name, _), _)| name.as_bytes()));
        (!names.is_empty()).then(|| {
            format!("the numbers in {names} are stored as text; for queries that compare or add them, import with --infer-types")
        })
    }

    pub fn choose(&self, columns: &Columns, separator: u8) -> Result<InferredTypes, ReadError> {
        let numeric = || self.evidence.iter().filter(|it| it.is_numeric());
        let file = Notation {
            separator,
            has_points: numeric().any(|it| it.needs_point.is_some()),
            has_commas: numeric().any(|it| it.needs_comma.is_some() && it.has_comma),
        };
        let (mut inferred, mut choices) = (InferredTypes::default(), Vec::new());
        for (column, ((name, given), evidence)) in columns.fields().zip(&self.evidence).enumerate()
        {
            let name = excerpt(name.as_bytes());
            let chosen = given.map_or_else(|| evidence.choose(file), Ok).map_err(|(line, cell)| {
                let why = format!(
                    "`{cell}` in `{name}` is ambiguous; give --type '{name}=number' for numbers like 1,234.5, \
                     '{name}=decimal-comma' for those like 1.234,5, or '{name}=text'"
                );
                ReadError::bad(*line, why)
            })?;
            inferred.types.push(chosen);
            inferred.report.extend(evidence.remark(&name, chosen));
            inferred.report.extend(evidence.doubt(&name, chosen, file, !self.spellings.is_full()));
            // Separators at the end of every line make no column.
            if column < columns.width() || chosen != ColumnType::Null {
                choices.push(format!("{name}={}", chosen.name()));
            }
        }
        if !choices.is_empty() {
            inferred.report.insert(0, format!("types: {}", choices.join(", ")));
        }
        Ok(inferred)
    }
}
