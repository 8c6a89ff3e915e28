//! The tiers of storage nodes (`docs/internals/cold-data.md`).

use serde::{Deserialize, Serialize};
use std::fmt;

/// The kind of data that a storage node is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Tier {
    #[default]
    Hot,
    /// Data that is rarely used, on large and slow disks.
    Cold,
}

impl Tier {
    pub const ALL: [Self; 2] = [Self::Hot, Self::Cold];

    /// The name in settings, statuses and metrics.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Hot => "hot",
            Self::Cold => "cold",
        }
    }

    pub const fn is_hot(&self) -> bool {
        matches!(self, Self::Hot)
    }
}

impl fmt::Display for Tier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.label())
    }
}
