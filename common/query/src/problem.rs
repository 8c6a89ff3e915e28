//! Takes a value as a number or as text, and says what is wrong with one that does not fit.

use crate::limits::JSON_DEPTH_MAX;
use crate::number::Number;
use crate::value::Value;
use std::borrow::Cow;

/// What is wrong with a value. Types have the names of `typeof`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Problem {
    /// It is a field of a value that only begins like JSON.
    InvalidJson,
    Compared {
        found: &'static str,
        other: &'static str,
    },
    /// It is an array, of which an element is compared with another type.
    Element {
        found: &'static str,
        other: &'static str,
    },
    WrongType {
        found: &'static str,
        wanted: &'static str,
    },
    /// It is text, and `CAST` needs a number.
    NoNumber,
    TooManyDigits,
    /// `date_trunc` cannot read it.
    NoTime,
    /// It is a number, and `split_part` has no such part.
    NoPosition,
}

impl Problem {
    /// A sentence with the remedy. `name` stands for the value, and `operand` for it in SQL.
    pub fn explain(self, name: &str, operand: &str) -> String {
        let select = |wanted: &str| format!("select the rows by typeof({operand}) = '{wanted}'");
        let convert = |to: &str| format!("convert it by CAST({operand} AS {to})");
        match self {
            Self::InvalidJson => format!(
                "the value begins like JSON but is invalid, so {name} cannot be read; look for single quotes, a missing \
                 end, text that is not UTF-8, or more than {JSON_DEPTH_MAX} levels, or skip such rows by \
                 typeof(_value) != 'text'"
            ),
            Self::Compared { found, other } => {
                let remedy = match (found, other) {
                    ("text", "number") => convert("REAL") + ", test it for equality with text",
                    ("array", _) => format!("search it by `value IN {operand}`"),
                    ("object", _) => "name one of its fields".to_owned(),
                    (_, "text") => format!(
                        "give the other value as a {found}, without quotes (on the command line by --param-json)"
                    ),
                    _ => format!("compare it with a value of the type {found}"),
                };
                let select = select(other);
                format!(
                    "{name} has the type {found}, and is compared with {other}; {remedy}, or {select}"
                )
            }
            Self::Element { found, other } => format!(
                "{name} has an element of the type {found}, and is searched for {other}; search it for the type of its \
                 elements, or leave out the row"
            ),
            Self::WrongType { found, wanted } => {
                let conversion = match (found, wanted) {
                    ("text" | "boolean", "number") => convert("REAL") + " or TRY_CAST, or ",
                    (_, "text") => convert("TEXT") + ", or ",
                    _ => String::new(),
                };
                format!(
                    "{name} has the type {found}, and is used as {wanted}; {conversion}{}",
                    select(wanted)
                )
            }
            Self::NoNumber => format!(
                "{name} is text that is not a plain number such as -1250.5; mend it, or write TRY_CAST, which gives NULL for it"
            ),
            Self::TooManyDigits => format!(
                "{name} has more digits than DECIMAL holds; CAST(CAST({operand} AS REAL) AS DECIMAL) rounds it"
            ),
            Self::NoTime => format!(
                "{name} is not a valid date or time of ISO 8601, such as 2026-03-09 or 2026-03-09T14:30:00+01:00; mend it, or \
                 leave out the row by another condition"
            ),
            Self::NoPosition => {
                format!(
                    "{name} is the position in split_part(), and must be a whole number other than 0"
                )
            }
        }
    }
}

pub const fn string(bytes: Vec<u8>) -> Value<'static> {
    Value::String(Cow::Owned(bytes))
}

pub fn number(value: &Value<'_>) -> Result<Number, Problem> {
    match value {
        Value::Number(number) => Ok(*number),
        _ => Err(Problem::WrongType { found: value.type_name(), wanted: "number" }),
    }
}

/// A string, or the digits of a number.
pub fn text<'a>(value: &'a Value<'_>) -> Result<Cow<'a, [u8]>, Problem> {
    let digits = match value {
        Value::String(bytes) => return Ok(Cow::Borrowed(&bytes[..])),
        Value::Number(Number::Float(float)) => float_text(*float),
        Value::Number(integer) => Some(integer.to_string()),
        _ => None,
    };
    let problem = Problem::WrongType { found: value.type_name(), wanted: "text" };
    digits.map(|it| Cow::Owned(it.into_bytes())).ok_or(problem)
}

/// At most 15 significant digits, so that `0.1 + 0.2` is `0.3`.
fn float_text(float: f64) -> Option<String> {
    let rounded = format!("{float:.14e}");
    let (mantissa, exponent) = rounded.split_once('e')?;
    Some(match exponent.parse::<i32>().ok()? {
        -4..15 => format!("{:?}", rounded.parse::<f64>().ok()?),
        exponent => format!("{:?}e{exponent:+03}", mantissa.parse::<f64>().ok()?),
    })
}
