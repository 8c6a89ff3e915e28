//! A *misfit* is a value that does not fit its use, such as text that is compared with a number.
//!
//! Invariant: a misfit is an error only if the outcome depends on it. So the order of conditions does not matter, and a
//! row that one condition excludes is no error, whether or not an index has spared the query that row.

use crate::expression::Expression;
use crate::problem::Problem;

#[derive(Clone, Copy, Debug)]
pub struct Misfit<'a> {
    pub of: &'a Expression,
    pub problem: Problem,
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
