//! Reads a cell as a number, a boolean or null.
//!
//! Invariant: a number keeps its digits. It is rewritten as text, and never passes through a double.

use super::amount::Amount;
use super::object::push_string;
use super::{BadRecord, excerpt};

/// What programs write for a missing number or boolean. In a column of text they are text: `NA` is also Namibia.
const MISSING: [&str; 16] = [
    "null", "na", "n/a", "n.a.", "nan", "none", "\\n", "-", "?", "#n/a", "#div/0!", "#value!",
    "#ref!", "#num!", "#name?", "#null!",
];
/// JSON has no number for these, so they become null, but only in a column whose type the user has given.
const INFINITE: [&str; 4] = ["inf", "-inf", "infinity", "-infinity"];
/// Besides the point and the comma, these may separate thousands.
const GROUP_MARKS: [char; 5] = [' ', '\u{a0}', '\u{202f}', '\'', '’'];
/// Programs that read JSON into doubles round larger whole numbers.
const EXACT_MAX: u64 = 1 << 53;
/// With so many digits after a plus, a cell may be a telephone number.
const TELEPHONE_DIGITS_MIN: usize = 7;

/// The type of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum ColumnType {
    #[value(alias = "string")]
    Text,
    /// Like `1234.5` or `1,234.5`.
    Number,
    /// Like `1234,5` or `1.234,5`.
    DecimalComma,
    #[value(alias = "bool")]
    Boolean,
    /// Only inferred: every cell is empty or `null`.
    #[value(skip)]
    Null,
}

impl ColumnType {
    /// Appends the cell as JSON.
    pub(super) fn push_json(self, cell: &str, json: &mut Vec<u8>) -> Result<(), BadRecord> {
        let text = cell.trim();
        let number = |mark| Some(Numeral::parse(&Amount::of(text)?.number, mark)?.json);
        let (found, expected) = match self {
            Self::Text if !text.is_empty() => {
                push_string(json, cell);
                return Ok(());
            }
            _ if text.is_empty() || is_missing(text) => (Some("null".to_owned()), "null"),
            Self::Number => (number('.'), "a number like 1234.5"),
            Self::DecimalComma => (number(','), "a number like 1234,5"),
            Self::Boolean => (boolean(text).map(|it| it.to_string()), "a boolean"),
            Self::Text | Self::Null => (None, "null"),
        };
        let wrong = || BadRecord::CellType { expected, found: excerpt(text.as_bytes()) };
        json.extend_from_slice(found.ok_or_else(wrong)?.as_bytes());
        Ok(())
    }
}

pub fn is_missing(text: &str) -> bool {
    !text.ends_with(|it: char| it.is_ascii_digit())
        && (is_among(text, &MISSING) || is_infinite(text))
}

pub fn is_infinite(text: &str) -> bool {
    is_among(text, &INFINITE)
}

pub fn is_among(text: &str, words: &[&str]) -> bool {
    words.iter().any(|word| text.eq_ignore_ascii_case(word))
}

fn boolean(text: &str) -> Option<bool> {
    let is_true = is_among(text, &["true", "t", "yes", "y", "on", "1"]);
    (is_true || is_among(text, &["false", "f", "no", "n", "off", "0"])).then_some(is_true)
}

/// A number as people write it.
pub struct Numeral {
    pub json: String,
    /// The nearest double.
    pub size: f64,
    /// It may be a postal code, a telephone number or a long id.
    pub may_be_id: bool,
}

impl Numeral {
    /// `decimal_mark` is a point or a comma. The other one may separate thousands.
    pub fn parse(text: &str, decimal_mark: char) -> Option<Self> {
        let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
        let (mantissa, exponent) =
            unsigned.split_at(unsigned.find(['e', 'E']).unwrap_or(unsigned.len()));
        let (whole, point, fraction) = match mantissa.split_once(decimal_mark) {
            Some((whole, fraction)) if is_digits(fraction) => {
                (if whole.is_empty() { "0" } else { whole }, ".", fraction)
            }
            Some(_) => return None,
            None => (mantissa, "", ""),
        };
        if !(is_digits(whole) || (exponent.is_empty() && is_grouped(whole))) {
            return None;
        }
        let digits: String = whole.chars().filter(char::is_ascii_digit).collect();
        let significant = &digits[digits.find(|it| it != '0').unwrap_or(digits.len() - 1)..];
        let sign = if text.starts_with('-') { "-" } else { "" };
        let json = [sign, significant, point, fraction, exponent].concat();
        let is_long = !digits.parse::<u64>().is_ok_and(|number| number <= EXACT_MAX);
        let is_telephone = digits.len() >= TELEPHONE_DIGITS_MIN && text.starts_with('+');
        let may_be_id = significant != digits || (fraction.is_empty() && (is_long || is_telephone));
        // This also checks the exponent.
        let size = json.parse().ok().filter(|size: &f64| size.is_finite())?;
        Some(Self { json, size, may_be_id })
    }
}

/// True for `12E3`, which is also a code. Programs write an exponent with a sign, or after a fraction.
pub fn has_bare_exponent(text: &str) -> bool {
    text.split_once(['e', 'E']).is_some_and(|(before, after)| is_digits(before) && is_digits(after))
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// True for `1,234,567`, with any one mark.
fn is_grouped(whole: &str) -> bool {
    let is_mark = |it: &char| matches!(it, '.' | ',') || GROUP_MARKS.contains(it);
    let Some(mark) = whole.chars().find(is_mark) else { return false };
    let mut groups = whole.split(mark);
    groups.next().is_some_and(|it| is_digits(it) && it.len() <= 3 && !it.starts_with('0'))
        && groups.all(|it| is_digits(it) && it.len() == 3)
}
