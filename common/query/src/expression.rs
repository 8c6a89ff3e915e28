//! Expressions. Conditions are those with the values `TRUE`, `FALSE` and `NULL`, which is the unknown of SQL's
//! three-valued logic.

use crate::like::Pattern;
use crate::scalar::Scalar;
use crate::value::Value;
use std::cmp::Ordering;
use std::slice;

/// Something that each row has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Key,
    Version,
    /// By its position in the fields of the query.
    Field(usize),
}

/// The outcomes for which a comparison is true: `<=` is `less` and `equal`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Comparison {
    pub less: bool,
    pub equal: bool,
    pub greater: bool,
}

impl Comparison {
    pub const EQUAL: Self = Self { less: false, equal: true, greater: false };
    pub const AT_LEAST: Self = Self { less: false, equal: true, greater: true };
    pub const AT_MOST: Self = Self::AT_LEAST.mirrored();

    /// The comparison with its operands exchanged.
    pub const fn mirrored(self) -> Self {
        Self { less: self.greater, equal: self.equal, greater: self.less }
    }

    pub const fn accepts(self, outcome: Ordering) -> bool {
        match outcome {
            Ordering::Less => self.less,
            Ordering::Equal => self.equal,
            Ordering::Greater => self.greater,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Expression {
    Source(Source),
    Constant(Value<'static>),
    /// By its position among the values of a group: those of its aggregates, and then those of `GROUP BY`.
    Slot(usize),
    Call(Scalar, Vec<Self>),
    Coalesce(Vec<Self>),
    /// Each condition followed by its result, and last the result of `ELSE`.
    Case(Vec<Self>),
    /// Flat, so a long chain is not deep. True if it is empty.
    And(Vec<Self>),
    Or(Vec<Self>),
    Not(Box<Self>),
    Compare(Comparison, Box<[Self; 2]>),
    /// The `=` of `nullif`, for which values of different types are no misfit: `nullif(5, 'n/a')` is 5.
    IsSame(Box<[Self; 2]>),
    /// The values are sorted by [`Value::order`].
    In(Box<Self>, Vec<Value<'static>>),
    /// A value, and the array in which it is sought.
    InArray(Box<[Self; 2]>),
    IsNull(Box<Self>),
    Like(Box<Self>, Pattern),
}

impl Expression {
    /// The condition of a clause that is left out.
    pub const ALWAYS: Self = Self::And(Vec::new());

    pub const fn source(&self) -> Option<Source> {
        if let Self::Source(source) = self { Some(*source) } else { None }
    }

    pub fn operands(&self) -> &[Self] {
        match self {
            Self::Source(_) | Self::Constant(_) | Self::Slot(_) => &[],
            Self::Call(_, all)
            | Self::Coalesce(all)
            | Self::Case(all)
            | Self::And(all)
            | Self::Or(all) => all,
            Self::Compare(_, pair) | Self::IsSame(pair) | Self::InArray(pair) => &pair[..],
            Self::Not(one) | Self::In(one, _) | Self::IsNull(one) | Self::Like(one, _) => {
                slice::from_ref(&**one)
            }
        }
    }

    pub fn operands_mut(&mut self) -> &mut [Self] {
        match self {
            Self::Source(_) | Self::Constant(_) | Self::Slot(_) => &mut [],
            Self::Call(_, all)
            | Self::Coalesce(all)
            | Self::Case(all)
            | Self::And(all)
            | Self::Or(all) => all,
            Self::Compare(_, pair) | Self::IsSame(pair) | Self::InArray(pair) => &mut pair[..],
            Self::Not(one) | Self::In(one, _) | Self::IsNull(one) | Self::Like(one, _) => {
                slice::from_mut(&mut **one)
            }
        }
    }

    /// The operands that can become the value of `CASE` or `coalesce`, except for `NULL`.
    pub fn alternatives(&self) -> impl Iterator<Item = &Self> {
        let (all, step) = match self {
            Self::Coalesce(all) => (&all[..], 1),
            Self::Case(all) => (&all[..], 2),
            _ => (&[][..], 1),
        };
        let results = all.chunks(step).filter_map(<[Self]>::last);
        results.filter(|it| !matches!(it, Self::Constant(Value::Null)))
    }
}
