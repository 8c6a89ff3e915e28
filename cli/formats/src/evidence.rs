//! What the cells of one column show about its type.
//!
//! Invariants: a column gets a type only if every cell fits it; a column with two readings gets none.

use super::amount::{Amount, is_currency};
use super::cell::{ColumnType, Numeral, has_bare_exponent, is_among, is_infinite, is_missing};
use super::excerpt;
use super::spellings::{Fractions, Spellings};

/// The decimal marks. Arrays with two members have one for each.
pub const DECIMAL_MARKS: [char; 2] = ['.', ','];
/// A column with a word in at most one of so many cells may be numbers with a mistake. With more it has codes.
const CELLS_PER_STRAY: u64 = 50;

const AMBIGUOUS: &str = "is ambiguous";
const STRAY: &str = "is no number, unlike the other cells";
const MIXED_MARKS: &str = "has a decimal comma, and other cells have a point";

/// The line and the beginning of a cell.
pub type Example = (u64, String);

/// A cell that leaves the type of its column open.
pub struct Doubt<'a> {
    pub cell: &'a Example,
    pub why: &'static str,
    /// `--type` can make numbers of the column as it is.
    pub may_be_numbers: bool,
}

/// The decimal marks that some column of a file surely has.
#[derive(Clone, Copy)]
pub struct Notation {
    pub separator: u8,
    pub has_points: bool,
    pub has_commas: bool,
}

/// Empty cells show nothing. Each example is the first cell of its kind.
#[derive(Clone, Default)]
pub struct Evidence {
    /// The cells that are not missing; how many of them are booleans and numbers, and how many numbers have no unit.
    values: u64,
    booleans: u64,
    numbers: u64,
    bare_numbers: u64,
    has_other_than_null: bool,
    missing: Option<Example>,
    infinite: Option<Example>,
    id: Option<Example>,
    no_number: Option<Example>,
    /// Numbers only with a decimal point, only with a decimal comma, and with both but of different sizes.
    needs_point: Option<Example>,
    needs_comma: Option<Example>,
    ambiguous: Option<Example>,
    has_point: bool,
    has_comma: bool,
    /// A number like `12E3`.
    code: Option<Example>,
    /// A number like `612 345 678`, and how many there are.
    telephone: Option<Example>,
    telephones: u64,
    /// The first currency or unit, and a number with another one.
    unit: Option<(String, Example)>,
    other_unit: Option<Example>,
    /// A number like `(5)` or `5-`, and whether one of them has several digits.
    negated: Option<Example>,
    has_long_negated: bool,
    negated_numbers: u64,
    /// A number that an earlier cell has with other digits, and one for which `fractions` allow that.
    respelled: [Option<Example>; 2],
    may_be_respelled: [Option<Example>; 2],
    fractions: [Fractions; 2],
    /// Of all numbers, and of those since the last row of totals.
    pub sums: [f64; 2],
    pub section_sums: [f64; 2],
}

fn note(example: &mut Option<Example>, line: u64, text: &str) {
    example.get_or_insert_with(|| (line, excerpt(text.as_bytes())));
}

impl Evidence {
    pub fn add(&mut self, line: u64, text: &str, column: usize, spellings: &mut Spellings) {
        self.has_other_than_null |= !is_among(text, &["null"]);
        if is_missing(text) {
            if is_infinite(text) {
                note(&mut self.infinite, line, text);
            }
            return note(&mut self.missing, line, text);
        }
        self.values += 1;
        self.booleans += u64::from(is_among(text, &["true", "false"]));
        let Some(amount) = Amount::of(text) else { return note(&mut self.no_number, line, text) };
        let (has_point, has_comma) = (amount.number.contains('.'), amount.number.contains(','));
        let has_mark = has_point || has_comma;
        let point = Numeral::parse(&amount.number, '.');
        let comma = has_mark.then(|| Numeral::parse(&amount.number, ',')).flatten();
        let readings = [point.as_ref(), if has_mark { comma.as_ref() } else { point.as_ref() }];
        match readings {
            [None, None] => return note(&mut self.no_number, line, text),
            [Some(_), None] => note(&mut self.needs_point, line, text),
            [None, Some(_)] => note(&mut self.needs_comma, line, text),
            [Some(_), Some(_)] if has_mark => note(&mut self.ambiguous, line, text),
            [Some(_), Some(_)] => {}
        }
        self.numbers += 1;
        self.has_point |= has_point;
        self.has_comma |= has_comma;
        if has_bare_exponent(text) {
            note(&mut self.code, line, text);
        }
        if !has_mark && amount.number.len() >= "612 345 678".len() && amount.number.contains(' ') {
            note(&mut self.telephone, line, text);
            self.telephones += 1;
        }
        self.add_affixes(line, text, amount);
        for (mark, numeral) in readings.into_iter().enumerate() {
            let Some(numeral) = numeral else { continue };
            self.sums[mark] += numeral.size;
            self.section_sums[mark] += numeral.size;
            if numeral.may_be_id {
                note(&mut self.id, line, text);
            }
            if self.fractions[mark].add(numeral) {
                note(&mut self.may_be_respelled[mark], line, text);
            }
            let is_sought = !spellings.is_full() || self.may_be_respelled[mark].is_some();
            if is_sought && spellings.add(2 * column + mark, numeral) {
                note(&mut self.respelled[mark], line, text);
            }
        }
    }

    fn add_affixes(&mut self, line: u64, text: &str, amount: Amount<'_>) {
        if amount.is_negated {
            note(&mut self.negated, line, text);
            self.negated_numbers += 1;
            self.has_long_negated |= amount.number.len() > "-9".len();
        }
        match &self.unit {
            _ if amount.unit.is_empty() => self.bare_numbers += 1,
            None => self.unit = Some((amount.unit, (line, excerpt(text.as_bytes())))),
            Some((unit, _)) if *unit == amount.unit => {}
            Some(_) => note(&mut self.other_unit, line, text),
        }
    }

    /// The currency or unit of the numbers.
    pub fn unit(&self) -> Option<&str> {
        self.unit.as_ref().map(|(unit, _)| unit.as_str())
    }

    /// A number that cannot be compared with the others. Spreadsheets leave the currency out in some cells.
    pub fn odd_unit(&self) -> Option<&Example> {
        let beside_bare =
            self.unit.as_ref().filter(|it| self.bare_numbers > 0 && !is_currency(&it.0));
        self.other_unit.as_ref().or(beside_bare.map(|it| &it.1))
    }

    fn has_only_numbers(&self) -> bool {
        self.numbers > 0
            && self.no_number.is_none()
            && self.id.is_none()
            && self.odd_unit().is_none()
    }

    /// Whether the column proves that the file has decimal points, and decimal commas.
    pub fn notation(&self) -> [bool; 2] {
        let marks = [self.needs_point.is_some(), self.needs_comma.is_some()];
        let is_proof = self.has_only_numbers() && marks != [true, true];
        [
            is_proof && marks[0] && self.respelled[0].is_none(),
            is_proof && marks[1] && self.respelled[1].is_none() && self.has_comma,
        ]
    }

    /// `knows_all`: the spellings of all numbers were compared.
    pub fn choose(&self, file: Notation, knows_all: bool) -> Result<ColumnType, Doubt<'_>> {
        if !self.has_only_numbers() {
            return self.choose_other();
        }
        if let (Some(_), Some(cell)) = (&self.needs_point, &self.needs_comma) {
            return Err(Doubt { cell, why: MIXED_MARKS, may_be_numbers: false });
        }
        let doubt = |cell, why| Doubt { cell, why, may_be_numbers: true };
        let chosen = self.choose_mark(file).map_err(|cell| doubt(cell, AMBIGUOUS))?;
        let mark = usize::from(chosen == ColumnType::DecimalComma);
        if self.respelled[mark].is_some() {
            return Ok(ColumnType::Text);
        }
        // `(212)` may be an area code, and `2-` a grade.
        let is_amount = self.has_point
            || self.has_comma
            || self.unit.is_some()
            || (self.has_long_negated && self.negated_numbers < self.numbers);
        let doubts = [
            (self.infinite.as_ref(), "is no number of JSON, and is null in a column of numbers"),
            (self.code.as_ref(), "may be a code, or a number with an exponent"),
            (
                self.telephone.as_ref().filter(|_| self.telephones == self.numbers),
                "may be a telephone number",
            ),
            (self.negated.as_ref().filter(|_| !is_amount), "may be text, or a negative number"),
            (
                self.may_be_respelled[mark].as_ref().filter(|_| !knows_all),
                "may be a code that differs from another only in its final zeros",
            ),
        ];
        let first = doubts.into_iter().find_map(|(cell, why)| Some(doubt(cell?, why)));
        first.map_or(Ok(chosen), Err)
    }

    fn choose_other(&self) -> Result<ColumnType, Doubt<'_>> {
        let numbers = if self.odd_unit().is_some() { self.bare_numbers } else { self.numbers };
        let others = self.values - numbers;
        let has_codes = self.id.is_some() || self.respelled.iter().any(Option::is_some);
        let is_rare = others < numbers && others <= (self.values / CELLS_PER_STRAY).max(1);
        let with_unit = self.unit.as_ref().map(|it| &it.1);
        match self.no_number.as_ref().or(with_unit) {
            Some(cell) if is_rare && !has_codes => {
                Err(Doubt { cell, why: STRAY, may_be_numbers: false })
            }
            _ if self.values == 0 && !self.has_other_than_null => Ok(ColumnType::Null),
            _ if self.values > 0 && self.booleans == self.values => Ok(ColumnType::Boolean),
            _ => Ok(ColumnType::Text),
        }
    }

    /// The error is a cell with two meanings.
    fn choose_mark(&self, file: Notation) -> Result<ColumnType, &Example> {
        match (&self.needs_point, &self.needs_comma, &self.ambiguous) {
            (Some(_), ..) | (None, None, None) => Ok(ColumnType::Number),
            // `192.168.100.200` may be an address, and `1,2` beside `1.5` a list.
            (_, Some(cell), _) if !self.has_comma && !file.has_commas => Err(cell),
            (_, Some(cell), _) if file.has_points && file.separator != b';' => Err(cell),
            (_, Some(_), _) => Ok(ColumnType::DecimalComma),
            _ if file.separator == b',' && !self.has_comma => Ok(ColumnType::Number),
            _ if file.has_points && !file.has_commas => Ok(ColumnType::Number),
            _ if file.has_commas && !file.has_points => Ok(ColumnType::DecimalComma),
            (.., Some(cell)) => Err(cell),
        }
    }

    /// The cell that explains a choice which the user may not expect, and the explanation.
    pub fn reason(&self, chosen: ColumnType) -> Option<(&Example, &'static str)> {
        if chosen != ColumnType::Text {
            return Some((self.missing.as_ref()?, "is read as null"));
        }
        let reasons = [
            (self.no_number.as_ref(), "is no number, so the column is text"),
            (self.id.as_ref(), "may be an id, so the column is text"),
            (self.odd_unit(), "differs from other cells in its unit, so the column is text"),
            (
                self.respelled.iter().flatten().next(),
                "is an earlier number with other digits, so the column is text",
            ),
        ];
        let first = reasons.into_iter().find_map(|(cell, why)| Some((cell?, why)));
        first.filter(|_| 2 * self.numbers >= self.values)
    }
}
