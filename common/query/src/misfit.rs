//! A *misfit* is a value that does not fit its use, such as text that is compared with a number.
//!
//! Invariant: a misfit is an error only if the outcome depends on it. So the order of conditions does not matter, and a
//! row that one condition excludes is no error, whether or not an index has spared the query that row.

use crate::error::ResultError;
use crate::expression::{Expression, Source};
use crate::limits::JSON_DEPTH_MAX;
use crate::query::{Query, Shape};
use rangedb_types::text::{excerpt, printable, shortened};

/// Longer keys and names lose their middle in a message.
const SHOWN_BYTES_MAX: usize = 120;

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
}

#[derive(Clone, Copy, Debug)]
pub struct Misfit<'a> {
    pub of: &'a Expression,
    pub problem: Problem,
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
        }
    }
}

impl Query {
    /// How a message names the value of an expression, and how its advice writes it.
    pub(crate) fn names_of(&self, expression: &Expression) -> (String, String) {
        let (source, is_direct) = match (expression.source(), self.first_source(expression)) {
            (direct, Some(source)) => (source, direct.is_some()),
            (_, None) => return ("a computed value".to_owned(), "…".to_owned()),
        };
        let name = match source {
            Source::Key => "_key".to_owned(),
            Source::Version => "_version".to_owned(),
            Source::Field(field) => shown(self.fields.paths()[field].to_string().as_bytes()),
        };
        if is_direct {
            (format!("`{name}`"), name)
        } else {
            (format!("a value computed from `{name}`"), "…".to_owned())
        }
    }

    fn first_source(&self, expression: &Expression) -> Option<Source> {
        if let (Expression::Slot(slot), Shape::Groups { by, aggregates, .. }) =
            (expression, &self.shape)
        {
            return self.first_source(aggregates.iter().map(|it| &it.of).chain(by).nth(*slot)?);
        }
        let of_operands = || expression.operands().iter().find_map(|it| self.first_source(it));
        expression.source().or_else(of_operands)
    }
}

/// A key or a name, for a message.
pub fn shown(bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok(text) => printable(&shortened(text, SHOWN_BYTES_MAX)).into_owned(),
        Err(_) => excerpt(bytes),
    }
}

/// Why a row or a group is not evaluated to its end.
pub enum Stop<'a> {
    Misfit(Misfit<'a>),
    RowTooLarge,
}

impl<'a> From<Misfit<'a>> for Stop<'a> {
    fn from(misfit: Misfit<'a>) -> Self {
        Self::Misfit(misfit)
    }
}

impl Stop<'_> {
    /// `key` is that of the row; a group has none.
    pub fn into_error(self, query: &Query, key: Option<&[u8]>) -> ResultError {
        let Self::Misfit(Misfit { of, problem }) = self else { return ResultError::RowTooLarge };
        let (name, operand) = query.names_of(of);
        let place = key.map_or_else(String::new, |key| format!("at the key `{}`, ", shown(key)));
        ResultError::Data(place + &problem.explain(&name, &operand))
    }
}

/// In this order, `AND` is the minimum.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    False,
    Unknown,
    True,
}

/// The outcomes that a condition can have, whatever its misfits should have been.
#[derive(Clone, Copy)]
pub struct Truth<'a> {
    least: Outcome,
    most: Outcome,
    /// Present if and only if `least` and `most` differ.
    misfit: Option<Misfit<'a>>,
}

impl<'a> Truth<'a> {
    /// `None` is unknown.
    pub const fn of(holds: Result<Option<bool>, Misfit<'a>>) -> Self {
        let outcome = match holds {
            Ok(Some(true)) => Outcome::True,
            Ok(Some(false)) => Outcome::False,
            Ok(None) => Outcome::Unknown,
            Err(misfit) => {
                return Self { least: Outcome::False, most: Outcome::True, misfit: Some(misfit) };
            }
        };
        Self { least: outcome, most: outcome, misfit: None }
    }

    pub fn all(conditions: impl Iterator<Item = Self>) -> Self {
        let mut all = Self::of(Ok(Some(true)));
        for next in conditions {
            let (least, most) = (all.least.min(next.least), all.most.min(next.most));
            all = Self { least, most, misfit: all.misfit.or(next.misfit).filter(|_| least < most) };
            if most == Outcome::False {
                break;
            }
        }
        all
    }

    pub fn any(conditions: impl Iterator<Item = Self>) -> Self {
        Self::all(conditions.map(Self::negated)).negated()
    }

    pub fn negated(self) -> Self {
        let opposite = |outcome| match outcome {
            Outcome::False => Outcome::True,
            Outcome::Unknown => Outcome::Unknown,
            Outcome::True => Outcome::False,
        };
        Self { least: opposite(self.most), most: opposite(self.least), misfit: self.misfit }
    }

    /// For `WHERE`, `HAVING` and `WHEN`, which treat unknown as false.
    pub fn is_true(self) -> Result<bool, Misfit<'a>> {
        match self.misfit {
            Some(misfit) if self.most == Outcome::True => Err(misfit),
            _ => Ok(self.least == Outcome::True),
        }
    }

    /// `None` is unknown.
    pub fn value(self) -> Result<Option<bool>, Misfit<'a>> {
        let holds = (self.least != Outcome::Unknown).then_some(self.least == Outcome::True);
        self.misfit.map_or(Ok(holds), Err)
    }
}
