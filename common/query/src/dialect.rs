//! The rules by which a query and the values are read.

use rangedb_types::FeatureLevel;

/// A gateway and the nodes parse the same text, so they must agree on its meaning. The gateway chooses it by the active
/// feature level, and names it in each request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dialect {
    /// That of 0.4.0, for a cluster whose upgrade is not finalised. A [misfit](crate::misfit) is `NULL`, `NaN` is not
    /// JSON, `CAST` reads the start of a text, `DECIMAL` is a double, and only A to Z have a case.
    Fifth,
    #[default]
    Sixth,
}

impl Dialect {
    pub const ALL: [Self; 2] = [Self::Fifth, Self::Sixth];

    pub fn of(level: FeatureLevel) -> Self {
        if level >= FeatureLevel::SIXTH { Self::Sixth } else { Self::Fifth }
    }

    /// The level with which it begins.
    pub const fn level(self) -> FeatureLevel {
        match self {
            Self::Fifth => FeatureLevel::FIFTH,
            Self::Sixth => FeatureLevel::SIXTH,
        }
    }
}
